//! Queues as one would write them without thought of cost: lists that are gone through from end to end.

use blixard::engine::state::queue::dispatch::{LEVEL_MS, LOOKED_AT_MAX, MOVES_A_LOOK, Next, Place, QUEUES_MAX, Wishes};
use blixard::engine::state::queue::settings::{QueueChanges, Settings};
use std::collections::BTreeMap;

#[derive(Debug, Clone)]
struct Job {
    job: u64,
    user: String,
    wishes: Wishes,
    turn: (u64, u64),
    passed: bool,
}

#[derive(Debug, Clone, Default)]
struct Queue {
    settings: Settings,
    jobs: Vec<Job>,
    running: Vec<(u64, String)>,
    pass: u64,
    ready: bool,
    /// It would be, with more room.
    roomless: bool,
    /// Free starts in thousandths, and when.
    free: (u64, u64),
    looked_until: Option<(u64, u64)>,
    cost: u64,
    resume: Option<((u64, u64), u64)>,
    is_resumed: bool,
    round: (u64, u64),
    /// It has used up a go in vain, and lets the others go first.
    vain: bool,
}

/// What one go may cost, in moves.
const GO: u64 = LOOKED_AT_MAX * MOVES_A_LOOK;

impl Queue {
    fn may_run(&self, user: &str) -> bool {
        let running = self.running.iter().filter(|(_, whose)| whose == user).count() as u64;
        self.settings.per_user_max.is_none_or(|most| running < most)
    }

    /// The first that was passed over, of a kind.
    fn first_passed(&self, wishes: Wishes) -> Option<(u64, u64)> {
        self.jobs.iter().filter(|job| job.passed && job.wishes == wishes).map(|job| job.turn).min()
    }

    /// Who is looked at next, by place in the list.
    fn next(&self) -> Option<usize> {
        let first = |job: &Job| self.first_passed(job.wishes) == Some(job.turn) && Some(job.turn) > self.looked_until;
        let waits = |job: &Job| if job.passed { first(job) } else { self.may_run(&job.user) };
        (0..self.jobs.len()).filter(|at| waits(&self.jobs[*at])).min_by_key(|at| self.jobs[*at].turn)
    }

    fn free_at(&self, now_ms: u64) -> u64 {
        let per_second = self.settings.per_second.unwrap();
        (self.free.0 + per_second * (now_ms - self.free.1)).min(per_second * 1_000)
    }

    /// Has it something to look at, and would it with more room?
    fn looks(&self, grown: u64, now_ms: u64) -> (bool, bool) {
        let full = self.settings.running_max.is_some_and(|most| self.running.len() as u64 >= most);
        let passed = self.jobs.iter().any(|job| job.passed);
        let some = self.next().is_some() || (grown != self.round.0 && passed);
        let free = self.settings.per_second.is_none() || self.free_at(now_ms) >= 1_000;
        let open = !self.settings.paused && !full;
        (open && some && free, open && !some && passed)
    }
}

/// All queues.
#[derive(Debug, Clone, Default)]
pub struct Model {
    queues: BTreeMap<String, Queue>,
    virtual_time: u64,
    arrivals: u64,
    grown: u64,
    now_ms: u64,
}

impl Model {
    /// Brings up to date which queues are ready; one that comes back begins where the others are, unless it waited for room.
    fn settle(&mut self) {
        let (grown, now_ms, virtual_time) = (self.grown, self.now_ms, self.virtual_time);
        for queue in self.queues.values_mut() {
            let (ready, roomless) = queue.looks(grown, now_ms);
            if ready && !queue.ready && !queue.roomless {
                queue.pass = queue.pass.max(virtual_time);
            }
            (queue.ready, queue.roomless, queue.vain) = (ready, roomless, queue.vain && ready);
        }
    }

    pub fn push(&mut self, job: u64, place: Place<'_>, priority: u8) {
        let Place { queue, user, wishes } = place;
        assert!(self.queues.len() <= QUEUES_MAX);
        self.arrivals += 1;
        let turn = (self.now_ms + u64::from(9 - priority) * LEVEL_MS, self.arrivals);
        let job = Job { job, user: user.to_owned(), wishes, turn, passed: false };
        self.queues.entry(queue.to_owned()).or_default().jobs.push(job);
        self.settle();
    }

    /// Gives its queue and its user.
    pub fn remove(&mut self, job: u64) -> (String, String) {
        let (name, queue) = self.queues.iter_mut().find(|(_, q)| q.jobs.iter().any(|w| w.job == job)).unwrap();
        let removed = queue.jobs.remove(queue.jobs.iter().position(|waiting| waiting.job == job).unwrap());
        let whose = (name.clone(), removed.user);
        self.settle();
        whose
    }

    pub fn ended(&mut self, job: u64) {
        self.queues.values_mut().for_each(|queue| queue.running.retain(|(running, _)| *running != job));
        self.room_grew();
    }

    pub fn room_grew(&mut self) {
        self.grown += 1;
        self.settle();
    }

    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
    }

    pub fn set(&mut self, name: &str, changes: &QueueChanges) {
        let now_ms = self.now_ms;
        let queue = self.queues.entry(name.to_owned()).or_default();
        let settings = queue.settings.with(changes);
        if queue.settings.per_second.is_some() && settings.per_second.is_some() {
            queue.free = (queue.free_at(now_ms), now_ms);
        }
        queue.settings = settings;
        self.settle();
    }

    pub fn pause(&mut self, name: &str, paused: bool) {
        self.set(name, &QueueChanges::default());
        self.queues.get_mut(name).unwrap().settings.paused = paused;
        self.settle();
    }

    /// What begins next; `asked` gets the jobs that were looked at.
    pub fn pop(&mut self, fits: impl Fn(u64) -> bool, asked: &mut Vec<u64>) -> Next {
        self.settle();
        if self.queues.values().all(|queue| !queue.ready) {
            let idle = |queue: &&Queue| {
                queue.settings == Settings::default() && queue.jobs.is_empty() && queue.running.is_empty()
            };
            let last = self.queues.values().filter(idle).map(|queue| queue.pass).max();
            self.virtual_time = self.virtual_time.max(last.unwrap_or(0));
        }
        let mut cost = 0;
        loop {
            if self.queues.values().all(|queue| queue.vain || !queue.ready) {
                self.queues.values_mut().for_each(|queue| queue.vain = false);
            }
            let turns = self.queues.iter().filter(|(_, queue)| queue.ready && !queue.vain);
            let Some(name) = turns.min_by_key(|(name, queue)| (queue.pass, *name)).map(|(name, _)| name.clone()) else {
                return Next::Wait(None);
            };
            let (pass, newest, now_ms) = (self.queues[&name].pass, (self.grown, self.arrivals), self.now_ms);
            let queue = self.queues.get_mut(&name).unwrap();
            let found = Model::look(queue, newest, &mut cost, &fits, asked);
            queue.vain = true;
            if let Some(Job { job, user, .. }) = &found {
                queue.running.push((*job, user.clone()));
                let (round, virtual_time) = (1_u64 << 24, self.virtual_time.max(pass));
                queue.pass += round.div_ceil(queue.settings.weight);
                if queue.pass / round > pass / round {
                    queue.pass = queue.pass.max(virtual_time.next_multiple_of(round));
                }
                if queue.settings.per_second.is_some() {
                    queue.free = (queue.free_at(now_ms) - 1_000, now_ms);
                }
                for (other, queue) in &mut self.queues {
                    if std::mem::take(&mut queue.vain) && *other != name {
                        queue.resume = queue.resume.or(queue.looked_until.map(|here| (here, newest.0)));
                    }
                }
                self.settle();
                self.virtual_time = virtual_time;
                return Next::Job(*job);
            }
            self.settle();
            if cost >= GO {
                return Next::Again;
            }
        }
    }

    fn look(
        queue: &mut Queue,
        newest: (u64, u64),
        cost: &mut u64,
        fits: &impl Fn(u64) -> bool,
        asked: &mut Vec<u64>,
    ) -> Option<Job> {
        if queue.round.0 != newest.0 {
            if let Some((here, _)) = queue.resume.filter(|(_, since)| *since != newest.0) {
                (queue.looked_until, queue.cost, queue.resume, queue.is_resumed) = (Some(here), GO, None, true);
            } else if queue.resume.is_none() && queue.cost < GO {
                (queue.looked_until, queue.cost, queue.round, queue.is_resumed) = (None, 0, newest, false);
            }
        }
        while *cost < GO {
            let next = queue.next();
            if queue.round.0 != newest.0 && next.is_none_or(|at| queue.jobs[at].turn.1 > queue.round.1) {
                (queue.looked_until, queue.cost, queue.round, queue.is_resumed) = (None, 0, newest, false);
                continue;
            }
            let at = next?;
            let Job { job, user, wishes, turn, passed } = queue.jobs[at].clone();
            let is_known = !passed && queue.first_passed(wishes).is_some_and(|first| Some(first) <= queue.looked_until);
            let costs = if is_known || !queue.may_run(&user) { 1 } else { MOVES_A_LOOK };
            *cost += costs;
            queue.cost += costs;
            if !queue.may_run(&user) {
                queue.jobs[at].passed = false;
                continue;
            }
            if !is_known {
                asked.push(job);
                if fits(job) {
                    if std::mem::take(&mut queue.is_resumed) {
                        queue.cost = 0;
                    }
                    return Some(queue.jobs.remove(at));
                }
            }
            queue.jobs[at].passed = true;
            queue.looked_until = queue.looked_until.max(Some(turn));
        }
        None
    }

    /// Waiting, running, and running of this user.
    pub fn counts(&self, queue: &str, user: &str) -> (u64, u64, u64) {
        let Some(queue) = self.queues.get(queue) else { return (0, 0, 0) };
        let of_user = queue.running.iter().filter(|(_, whose)| whose == user).count();
        (queue.jobs.len() as u64, queue.running.len() as u64, of_user as u64)
    }

    pub fn waiting(&self) -> Vec<u64> {
        self.queues.values().flat_map(|queue| queue.jobs.iter().map(|job| job.job)).collect()
    }

    pub fn running(&self) -> Vec<u64> {
        self.queues.values().flat_map(|queue| queue.running.iter().map(|(job, _)| *job)).collect()
    }
}
