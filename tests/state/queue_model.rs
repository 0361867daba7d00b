//! A naive model of the job queues: plain lists that are scanned in full.

use blixard::engine::state::queue::dispatch::{
    AGING_INTERVAL_MS, FIT_TEST_COST, FIT_TESTS_MAX, PopResult, QUEUES_MAX, QueueKey, SchedulingClass,
};
use blixard::engine::state::queue::settings::{QueueChanges, QueueSettings};
use std::collections::BTreeMap;

#[derive(Debug, Clone)]
struct Job {
    job: u64,
    user: String,
    class: SchedulingClass,
    turn: (u64, u64),
    skipped: bool,
}

#[derive(Debug, Clone, Default)]
struct Queue {
    settings: QueueSettings,
    jobs: Vec<Job>,
    running: Vec<(u64, String)>,
    pass: u64,
    ready: bool,
    /// The queue would be ready if there were more capacity.
    needs_capacity: bool,
    /// The rate limiter's tokens in thousandths, and when they were counted.
    tokens: (u64, u64),
    scanned_until: Option<(u64, u64)>,
    cost: u64,
    resume: Option<((u64, u64), u64)>,
    is_resumed: bool,
    round: (u64, u64),
    /// The queue used up a pass without starting a job, and yields to the others.
    yields: bool,
}

/// The budget of one scheduling pass, in moves.
const PASS_BUDGET: u64 = FIT_TESTS_MAX * FIT_TEST_COST;

impl Queue {
    fn may_run(&self, user: &str) -> bool {
        let running = self.running.iter().filter(|(_, owner)| owner == user).count() as u64;
        self.settings.per_user_max.is_none_or(|max| running < max)
    }

    /// The position of the first skipped job of a class.
    fn first_skipped(&self, class: SchedulingClass) -> Option<(u64, u64)> {
        self.jobs.iter().filter(|job| job.skipped && job.class == class).map(|job| job.turn).min()
    }

    /// The index of the next job to examine.
    fn next(&self) -> Option<usize> {
        let first = |job: &Job| self.first_skipped(job.class) == Some(job.turn) && Some(job.turn) > self.scanned_until;
        let is_candidate = |job: &Job| if job.skipped { first(job) } else { self.may_run(&job.user) };
        (0..self.jobs.len()).filter(|at| is_candidate(&self.jobs[*at])).min_by_key(|at| self.jobs[*at].turn)
    }

    fn tokens_at(&self, now_ms: u64) -> u64 {
        let per_second = self.settings.per_second.unwrap();
        (self.tokens.0 + per_second * (now_ms - self.tokens.1)).min(per_second * 1_000)
    }

    /// Returns (has a job to examine, would have one with more capacity).
    fn readiness(&self, capacity_epoch: u64, now_ms: u64) -> (bool, bool) {
        let full = self.settings.running_max.is_some_and(|max| self.running.len() as u64 >= max);
        let skipped = self.jobs.iter().any(|job| job.skipped);
        let has_candidate = self.next().is_some() || (capacity_epoch != self.round.0 && skipped);
        let free = self.settings.per_second.is_none() || self.tokens_at(now_ms) >= 1_000;
        let open = !self.settings.paused && !full;
        (open && has_candidate && free, open && !has_candidate && skipped)
    }
}

#[derive(Debug, Clone, Default)]
pub struct Model {
    queues: BTreeMap<String, Queue>,
    virtual_time: u64,
    arrivals: u64,
    capacity_epoch: u64,
    now_ms: u64,
}

impl Model {
    /// Updates which queues are ready. A queue that becomes ready catches up to the virtual time, unless it was waiting
    /// for capacity.
    fn update_readiness(&mut self) {
        let (capacity_epoch, now_ms, virtual_time) = (self.capacity_epoch, self.now_ms, self.virtual_time);
        for queue in self.queues.values_mut() {
            let (ready, needs_capacity) = queue.readiness(capacity_epoch, now_ms);
            if ready && !queue.ready && !queue.needs_capacity {
                queue.pass = queue.pass.max(virtual_time);
            }
            (queue.ready, queue.needs_capacity, queue.yields) = (ready, needs_capacity, queue.yields && ready);
        }
    }

    pub fn push(&mut self, job: u64, place: QueueKey<'_>, priority: u8) {
        let QueueKey { queue, user, class } = place;
        assert!(self.queues.len() <= QUEUES_MAX);
        self.arrivals += 1;
        let turn = (self.now_ms + u64::from(9 - priority) * AGING_INTERVAL_MS, self.arrivals);
        let job = Job { job, user: user.to_owned(), class, turn, skipped: false };
        self.queues.entry(queue.to_owned()).or_default().jobs.push(job);
        self.update_readiness();
    }

    /// Removes a waiting job and returns its queue and user.
    pub fn remove(&mut self, job: u64) -> (String, String) {
        let (name, queue) = self.queues.iter_mut().find(|(_, q)| q.jobs.iter().any(|w| w.job == job)).unwrap();
        let removed = queue.jobs.remove(queue.jobs.iter().position(|waiting| waiting.job == job).unwrap());
        let owner = (name.clone(), removed.user);
        self.update_readiness();
        owner
    }

    pub fn ended(&mut self, job: u64) {
        self.queues.values_mut().for_each(|queue| queue.running.retain(|(running, _)| *running != job));
        self.capacity_grew();
    }

    pub fn capacity_grew(&mut self) {
        self.capacity_epoch += 1;
        self.update_readiness();
    }

    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
    }

    pub fn set(&mut self, name: &str, changes: &QueueChanges) {
        let now_ms = self.now_ms;
        let queue = self.queues.entry(name.to_owned()).or_default();
        let settings = queue.settings.with_changes(changes);
        if queue.settings.per_second.is_some() && settings.per_second.is_some() {
            queue.tokens = (queue.tokens_at(now_ms), now_ms);
        }
        queue.settings = settings;
        self.update_readiness();
    }

    pub fn pause(&mut self, name: &str, paused: bool) {
        self.set(name, &QueueChanges::default());
        self.queues.get_mut(name).unwrap().settings.paused = paused;
        self.update_readiness();
    }

    /// Selects the next job to start. The examined jobs are appended to `examined`.
    pub fn pop(&mut self, fits: impl Fn(u64) -> bool, examined: &mut Vec<u64>) -> PopResult {
        self.update_readiness();
        if self.queues.values().all(|queue| !queue.ready) {
            let idle = |queue: &&Queue| {
                queue.settings == QueueSettings::default() && queue.jobs.is_empty() && queue.running.is_empty()
            };
            let last = self.queues.values().filter(idle).map(|queue| queue.pass).max();
            self.virtual_time = self.virtual_time.max(last.unwrap_or(0));
        }
        let mut cost = 0;
        loop {
            if self.queues.values().all(|queue| queue.yields || !queue.ready) {
                self.queues.values_mut().for_each(|queue| queue.yields = false);
            }
            let turns = self.queues.iter().filter(|(_, queue)| queue.ready && !queue.yields);
            let Some(name) = turns.min_by_key(|(name, queue)| (queue.pass, *name)).map(|(name, _)| name.clone()) else {
                return PopResult::Wait(None);
            };
            let (pass, newest, now_ms) = (self.queues[&name].pass, (self.capacity_epoch, self.arrivals), self.now_ms);
            let queue = self.queues.get_mut(&name).unwrap();
            let found = Model::scan(queue, newest, &mut cost, &fits, examined);
            queue.yields = true;
            if let Some(Job { job, user, .. }) = &found {
                queue.running.push((*job, user.clone()));
                let (round, virtual_time) = (1_u64 << 24, self.virtual_time.max(pass));
                queue.pass += round.div_ceil(queue.settings.weight);
                if queue.pass / round > pass / round {
                    queue.pass = queue.pass.max(virtual_time.next_multiple_of(round));
                }
                if queue.settings.per_second.is_some() {
                    queue.tokens = (queue.tokens_at(now_ms) - 1_000, now_ms);
                }
                for (other, queue) in &mut self.queues {
                    if std::mem::take(&mut queue.yields) && *other != name {
                        queue.resume = queue.resume.or(queue.scanned_until.map(|here| (here, newest.0)));
                    }
                }
                self.update_readiness();
                self.virtual_time = virtual_time;
                return PopResult::Job(*job);
            }
            self.update_readiness();
            if cost >= PASS_BUDGET {
                return PopResult::Again;
            }
        }
    }

    fn scan(
        queue: &mut Queue,
        newest: (u64, u64),
        cost: &mut u64,
        fits: &impl Fn(u64) -> bool,
        examined: &mut Vec<u64>,
    ) -> Option<Job> {
        if queue.round.0 != newest.0 {
            if let Some((here, _)) = queue.resume.filter(|(_, since)| *since != newest.0) {
                (queue.scanned_until, queue.cost, queue.resume, queue.is_resumed) =
                    (Some(here), PASS_BUDGET, None, true);
            } else if queue.resume.is_none() && queue.cost < PASS_BUDGET {
                (queue.scanned_until, queue.cost, queue.round, queue.is_resumed) = (None, 0, newest, false);
            }
        }
        while *cost < PASS_BUDGET {
            let next = queue.next();
            if queue.round.0 != newest.0 && next.is_none_or(|at| queue.jobs[at].turn.1 > queue.round.1) {
                (queue.scanned_until, queue.cost, queue.round, queue.is_resumed) = (None, 0, newest, false);
                continue;
            }
            let at = next?;
            let Job { job, user, class, turn, skipped } = queue.jobs[at].clone();
            let is_known =
                !skipped && queue.first_skipped(class).is_some_and(|first| Some(first) <= queue.scanned_until);
            let costs = if is_known || !queue.may_run(&user) { 1 } else { FIT_TEST_COST };
            *cost += costs;
            queue.cost += costs;
            if !queue.may_run(&user) {
                queue.jobs[at].skipped = false;
                continue;
            }
            if !is_known {
                examined.push(job);
                if fits(job) {
                    if std::mem::take(&mut queue.is_resumed) {
                        queue.cost = 0;
                    }
                    return Some(queue.jobs.remove(at));
                }
            }
            queue.jobs[at].skipped = true;
            queue.scanned_until = queue.scanned_until.max(Some(turn));
        }
        None
    }

    /// Returns (waiting, running, running for this user).
    pub fn counts(&self, queue: &str, user: &str) -> (u64, u64, u64) {
        let Some(queue) = self.queues.get(queue) else { return (0, 0, 0) };
        let of_user = queue.running.iter().filter(|(_, owner)| owner == user).count();
        (queue.jobs.len() as u64, queue.running.len() as u64, of_user as u64)
    }

    pub fn waiting(&self) -> Vec<u64> {
        self.queues.values().flat_map(|queue| queue.jobs.iter().map(|job| job.job)).collect()
    }

    pub fn running(&self) -> Vec<u64> {
        self.queues.values().flat_map(|queue| queue.running.iter().map(|(job, _)| *job)).collect()
    }
}
