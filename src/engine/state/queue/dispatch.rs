//! Which job begins next: the jobs that wait, in all queues, and those that run.
//!
//! Between queues in which jobs wait the starts are shared by weight: start-time fair queueing (Goyal, Vin and Cheng, 1996;
//! the strides are those of Waldspurger and Weihl, 1995) over integers. Each queue has a pass; the least is next, and a start
//! adds [`STRIDE`] / weight to it. A queue that comes back after it had nothing, or was at its limits, begins where the others
//! are: what it did not use is not saved up. One whose jobs wait for room stays where it is, however much others begin elsewhere:
//! so queues that wait for the same room take turns. It has the starts of one [`STRIDE`] from there, and is then where the others
//! are. Within a queue: [`super::queue`].
//!
//! A value as all state: a clone costs nothing, and each operation is O(log n) in the jobs, users and queues, but for
//! [`Ready::set`] (users of a queue), [`Ready::room_grew`] (queues in which all were passed over) and [`Ready::pop`]
//! ([`LOOKED_AT_MAX`] jobs at most). A queue that has used up such a go, and begun nothing, lets the others go first until one of them begins
//! a job. Time is the cluster's, in milliseconds, and comes with each call.

use super::settings::{QueueChanges, Settings};
use super::{Candidate, Look, Queue, Readiness, Round, Turn, holds, turn};
pub use super::{LEVEL_MS, LOOKED_AT_MAX, MOVES_A_LOOK, Wishes};
use crate::engine::state::route::DEFAULT_QUEUE;
use crate::text::kv::KeyValues;
use crate::text::{Refusal, attrs::shown};
use crate::util::mutants::{Mutant, planted};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most queues that are set or in use.
pub const QUEUES_MAX: usize = 1_000;
/// What each user may have waiting in a queue that is full: so great a part of its `waiting-max`.
const OWN_SHARE: u64 = 100;
/// What a start adds to the pass of a queue of weight 1. Divided by the largest weight it is still exact to 6 in 100,000.
const STRIDE: u64 = 1 << 24;

/// The pass of a queue after a start, where the one that was next last has come to `virtual_time`.
fn after_start(pass: u64, weight: u64, virtual_time: u64) -> u64 {
    let next = pass.saturating_add(STRIDE.div_ceil(weight.max(1)));
    let is_over = next / STRIDE > pass / STRIDE;
    if is_over { next.max(virtual_time.div_ceil(STRIDE).saturating_mul(STRIDE)) } else { next }
}

/// Where a job waits. Nothing of it is kept for each job, of which there may be a million: who takes one out says it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place<'p> {
    /// The queue.
    pub queue: &'p str,
    /// Whose it is.
    pub user: &'p str,
    /// What it wants.
    pub wishes: Wishes,
}

/// A job that runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Running {
    queue: Arc<str>,
    user: Arc<str>,
}

/// What [`Ready::pop`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// This job begins: it counts as running.
    Job(u64),
    /// Nothing yet: there is more to look at than one go may. Pop again, with the next entry at the latest.
    Again,
    /// Nothing: before something changes, or this time comes (milliseconds; None: whatever the time).
    Wait(Option<u64>),
}

/// All queues.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    queues: OrdMap<Arc<str>, Queue>,
    waiting: OrdMap<u64, Turn>,
    running: OrdMap<u64, Running>,
    /// Those with something to look at, by pass.
    turns: OrdSet<(u64, Arc<str>)>,
    /// Of these, those that have used up a go since a job was last begun, and found none.
    vain: OrdSet<Arc<str>>,
    /// Those that have, when their time comes.
    timed: OrdSet<(u64, Arc<str>)>,
    /// Those that have, when there is more room.
    roomless: OrdSet<Arc<str>>,
    /// Those that could be forgotten, by pass: once the others have come as far.
    idle: OrdSet<(u64, Arc<str>)>,
    /// The pass of the queue that was next last.
    virtual_time: u64,
    /// Counts what was pushed.
    arrivals: u64,
    /// Counts how often there was more room.
    round: u64,
}

impl Ready {
    /// How many wait in all queues.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// How many run of all queues.
    pub fn running(&self) -> usize {
        self.running.len()
    }

    /// Does this job wait?
    pub fn is_waiting(&self, job: u64) -> bool {
        self.waiting.contains_key(&job)
    }

    /// Does this job run?
    pub fn is_running(&self, job: u64) -> bool {
        self.running.contains_key(&job)
    }

    /// The names of the queues that are set or in use, in order.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        self.queues.keys().map(|name| &**name)
    }

    /// What is set of a queue; of one that is not known: the defaults.
    pub fn settings(&self, queue: &str) -> Settings {
        self.queues.get(queue).map(|queue| *queue.settings()).unwrap_or_default()
    }

    /// How many wait in a queue, and how many of its jobs run.
    pub fn counts(&self, queue: &str) -> (u64, u64) {
        self.queues.get(queue).map_or((0, 0), |queue| (queue.waiting(), queue.running()))
    }

    /// How many of a user's jobs run of a queue.
    pub fn running_of(&self, queue: &str, user: &str) -> u64 {
        self.queues.get(queue).map_or(0, |queue| queue.running_of(user))
    }

    /// What is said of a queue, in `key value` lines.
    pub fn status(&self, queue: &str) -> KeyValues {
        let ((waiting, running), settings) = (self.counts(queue), self.settings(queue));
        KeyValues::new()
            .line("state", if settings.paused { "paused" } else { "open" })
            .line("waiting", waiting)
            .line("running", running)
            .maybe("running-max", settings.running_max)
            .maybe("per-user-max", settings.per_user_max)
            .maybe("per-second", settings.per_second)
            .line("weight", settings.weight)
            .line("waiting-max", settings.waiting_max)
            .maybe("allow-isolation", settings.allowed)
    }

    /// May so many more of a user's be asked to wait in this queue? Asked when jobs are made; one that was taken then is pushed whatever has
    /// happened since.
    ///
    /// Nobody fills a queue for all: a hundredth of its places each user has anyway.
    ///
    /// # Errors
    /// ENOSPC.
    pub fn room(&self, queue: &str, user: &str, more: u64) -> Result<(), Refusal> {
        let (waiting, _) = self.counts(queue);
        let most = self.settings(queue).waiting_max;
        let own = self.queues.get(queue).map_or(0, |queue| queue.waiting_of(user));
        let is_full = waiting.saturating_add(more) > most && own.saturating_add(more) > most / OWN_SHARE;
        if is_full && !planted(Mutant::QueueFull) {
            let queue = shown(queue);
            let sentence =
                format!("no capacity: {waiting} jobs wait in the queue '{queue}', and its waiting-max is {most}");
            return Err(Refusal::no_space(sentence));
        }
        // There is always room for the one that nobody has to name.
        if !self.queues.contains_key(queue) && self.queues.len() >= QUEUES_MAX && queue != DEFAULT_QUEUE {
            return Err(Refusal::no_space(format!("no capacity: {QUEUES_MAX} queues are the most")));
        }
        Ok(())
    }

    /// This job waits from now on; `priority` is at most [`super::constraints::PRIORITY_MAX`], and what is more counts as that.
    /// False: it waits or runs already, and nothing has changed.
    pub fn push(&mut self, job: u64, place: Place<'_>, priority: u8, now_ms: u64) -> bool {
        if self.is_waiting(job) || self.is_running(job) {
            return false;
        }
        self.arrivals = self.arrivals.saturating_add(1);
        let turn = turn(now_ms, priority, self.arrivals);
        let new = Candidate { job, wishes: place.wishes, user: place.user.into() };
        self.change(&self.name(place.queue), now_ms, |queue| queue.push(new, turn));
        self.waiting.insert(job, turn);
        true
    }

    /// This job, which was pushed there, does not wait any more. False: it did not.
    pub fn remove(&mut self, job: u64, place: Place<'_>, now_ms: u64) -> bool {
        let Some(turn) = self.waiting.remove(&job) else { return false };
        self.change(&self.name(place.queue), now_ms, |queue| queue.remove(&place.user.into(), place.wishes, turn));
        true
    }

    /// This job does not run any more, so there may be more room. False: it did not run.
    pub fn ended(&mut self, job: u64, now_ms: u64) -> bool {
        let Some(Running { queue, user }) = self.running.remove(&job) else { return false };
        // First: a queue that was at its limits has room at once, and is none that has waited for room.
        self.round = self.round.saturating_add(1);
        self.change(&queue, now_ms, |queue| queue.ended(&user));
        self.look_anew(now_ms);
        true
    }

    /// What did not fit may fit now: all is looked at again.
    pub fn room_grew(&mut self, now_ms: u64) {
        self.round = self.round.saturating_add(1);
        self.look_anew(now_ms);
    }

    fn look_anew(&mut self, now_ms: u64) {
        for queue in self.roomless.clone() {
            self.change(&queue, now_ms, |_| {});
        }
    }

    /// Changes what is set of a queue.
    pub fn set(&mut self, queue: &str, changes: &QueueChanges, now_ms: u64) {
        let settings = self.settings(queue).with(changes);
        self.change(&self.name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// None of a queue's jobs begins any more, or they do again. Those that run go on.
    pub fn pause(&mut self, queue: &str, paused: bool, now_ms: u64) {
        let settings = Settings { paused, ..self.settings(queue) };
        self.change(&self.name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// Nothing is set of a queue any more, as if nobody had ever named it.
    pub fn unset(&mut self, queue: &str, now_ms: u64) {
        if self.queues.contains_key(queue) {
            self.change(&self.name(queue), now_ms, |queue| queue.set(Settings::default(), now_ms));
        }
    }

    /// None of those that wait now in a queue begins any more: they are for the caller to take out.
    pub fn purge(&mut self, queue: &str, now_ms: u64) {
        let arrivals = self.arrivals;
        self.change(&self.name(queue), now_ms, |queue| queue.purge(arrivals));
    }

    /// Those that are still there of them, in no order that means anything.
    pub fn purged(&self, queue: &str) -> impl Iterator<Item = u64> {
        self.queues.get(queue).into_iter().flat_map(Queue::purged)
    }

    /// The job that begins next: of the queue whose turn it is the first that fits.
    ///
    /// `fits` is asked in the order of turns. Of a job that does not fit, and of others with its wishes, it is not asked again before
    /// [`Ready::room_grew`].
    pub fn pop(&mut self, now_ms: u64, mut fits: impl FnMut(u64) -> bool) -> Next {
        while let Some((_, queue)) = self.timed.get_min().filter(|(at_ms, _)| *at_ms <= now_ms).cloned() {
            self.change(&queue, now_ms, |_| {});
        }
        if self.turns.is_empty() {
            // Nobody is behind: all begin anew from where the first is.
            self.virtual_time = self.idle.get_max().map_or(0, |(pass, _)| *pass).max(self.virtual_time);
        }
        self.forget();
        let (newest, mut cost) = (Round { number: self.round, arrivals: self.arrivals }, 0);
        while let Some((pass, queue)) = self.next_queue() {
            let (mut look, virtual_time) = (Look::Nothing, self.virtual_time.max(pass));
            // Unless it finds one, or has nothing left to look at.
            self.vain.insert(Arc::clone(&queue));
            self.change(&queue, now_ms, |queue| {
                look = queue.look(newest, &mut cost, &mut fits);
                if let Look::Found(candidate) = &look {
                    queue.started(&candidate.user, now_ms);
                    let weight = if planted(Mutant::QueueWeight) { 1 } else { queue.settings().weight };
                    queue.pass = after_start(pass, weight, virtual_time);
                }
            });
            if look == Look::Enough {
                return Next::Again;
            }
            if let Look::Found(candidate) = look {
                self.vain.remove(&queue);
                for other in std::mem::take(&mut self.vain) {
                    self.queues.get_mut(&other).into_iter().for_each(|other| other.resume_here(newest.number));
                }
                self.virtual_time = virtual_time;
                self.waiting.remove(&candidate.job);
                self.running.insert(candidate.job, Running { queue, user: candidate.user });
                return Next::Job(candidate.job);
            }
        }
        Next::Wait(self.timed.get_min().map(|(at_ms, _)| *at_ms))
    }

    /// The queue whose turn it is, and its pass.
    fn next_queue(&mut self) -> Option<(u64, Arc<str>)> {
        let not_vain = self.turns.iter().find(|(_, queue)| !self.vain.contains(queue)).cloned();
        not_vain.or_else(|| {
            self.vain = OrdSet::new();
            self.turns.get_min().cloned()
        })
    }

    /// Forgets queues of which there is nothing to remember any more.
    fn forget(&mut self) {
        while let Some(spent) = self.idle.get_min().filter(|(pass, _)| *pass <= self.virtual_time).cloned() {
            self.idle.remove(&spent);
            self.queues.remove(&spent.1);
        }
    }

    /// The queue's name, as it is kept.
    fn name(&self, queue: &str) -> Arc<str> {
        self.queues.get_key_value(queue).map_or_else(|| queue.into(), |(name, _)| Arc::clone(name))
    }

    /// Changes a queue, and puts it where it then belongs.
    fn change(&mut self, name: &Arc<str>, now_ms: u64, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queues.remove(name).unwrap_or_default();
        let was_next = self.turns.remove(&(queue.pass, Arc::clone(name))).is_some();
        let had_no_room = self.roomless.remove(name).is_some() && !planted(Mutant::QueueBehind);
        self.idle.remove(&(queue.pass, Arc::clone(name)));
        if let Some(at_ms) = queue.at_ms.take() {
            self.timed.remove(&(at_ms, Arc::clone(name)));
        }
        change(&mut queue);
        let readiness = queue.readiness(self.round, now_ms);
        if readiness != Readiness::Ready {
            self.vain.remove(name);
        }
        match readiness {
            Readiness::Ready => {
                if !was_next && !had_no_room {
                    queue.pass = queue.pass.max(self.virtual_time);
                }
                self.turns.insert((queue.pass, Arc::clone(name)));
            }
            Readiness::At(at_ms) => {
                queue.at_ms = Some(at_ms);
                self.timed.insert((at_ms, Arc::clone(name)));
            }
            Readiness::NoRoom => self.roomless.extend([Arc::clone(name)]),
            Readiness::Idle => self.idle.extend(queue.is_forgettable().then(|| (queue.pass, Arc::clone(name)))),
        }
        self.queues.insert(Arc::clone(name), queue);
        self.forget();
    }

    /// What must always hold, or what does not. For tests and debug builds: it looks at everything.
    pub fn check(&self, now_ms: u64) -> Result<(), String> {
        let (mut waiting, mut running) = (0, 0);
        for (name, queue) in &self.queues {
            queue.check().map_err(|what| format!("queue {name}: {what}"))?;
            (waiting, running) = (waiting + queue.waiting(), running + queue.running());
            holds(self.is_placed(name, queue, now_ms), "a queue is not where it belongs")?;
        }
        holds(waiting == self.waiting.len() as u64, "waiting jobs are miscounted")?;
        holds(running == self.running.len() as u64, "running jobs are miscounted")?;
        let places = self.turns.len() + self.timed.len() + self.roomless.len() + self.idle.len();
        holds(places <= self.queues.len(), "a queue is in two places")?;
        let is_next = |name: &Arc<str>| self.turns.iter().any(|(_, next)| next == name);
        holds(self.vain.iter().all(is_next), "a queue lets others go first, and has nothing to look at")
    }

    fn is_placed(&self, name: &Arc<str>, queue: &Queue, now_ms: u64) -> bool {
        let is_timed = |at_ms: u64| self.timed.contains(&(at_ms, Arc::clone(name)));
        match queue.readiness(self.round, now_ms) {
            // Its time may have come since it was looked at.
            Readiness::Ready if queue.at_ms.is_some_and(|at_ms| at_ms <= now_ms) => queue.at_ms.is_some_and(is_timed),
            Readiness::Ready => self.turns.contains(&(queue.pass, Arc::clone(name))),
            Readiness::At(at_ms) => is_timed(at_ms),
            Readiness::NoRoom => self.roomless.contains(name),
            Readiness::Idle => self.idle.contains(&(queue.pass, Arc::clone(name))) == queue.is_forgettable(),
        }
    }
}
