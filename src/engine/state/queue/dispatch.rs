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
//! [`Ready::set`] (users of a queue), [`Ready::capacity_freed`] (queues in which all were passed over) and [`Ready::pop`]
//! ([`FIT_TESTS_MAX`] jobs at most). A queue that has used up such a go, and begun nothing, lets the others go first until one of them begins
//! a job. Time is the cluster's, in milliseconds, and comes with each call.

use super::settings::{QueueChanges, QueueSettings};
pub use super::{AGING_INTERVAL_MS, FIT_TEST_COST, FIT_TESTS_MAX, SchedulingClass};
use super::{Candidate, Queue, QueuePosition, QueueScan, Readiness, ScanRound, ensure, queue_position};
use crate::engine::state::route::DEFAULT_QUEUE;
use crate::text::kv::KeyValues;
use crate::text::{Refusal, attrs::shown};
use crate::util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most queues that are set or in use.
pub const QUEUES_MAX: usize = 1_000;
/// What each user may have waiting in a queue that is full: so great a part of its `waiting-max`.
const GUARANTEED_SHARE_DIVISOR: u64 = 100;
/// What a start adds to the pass of a queue of weight 1. Divided by the largest weight it is still exact to 6 in 100,000.
const STRIDE: u64 = 1 << 24;

/// The pass of a queue after a start, where the one that was next last has come to `virtual_time`.
fn pass_after_start(pass: u64, weight: u64, virtual_time: u64) -> u64 {
    let next = pass.saturating_add(STRIDE.div_ceil(weight.max(1)));
    let crosses_stride = next / STRIDE > pass / STRIDE;
    if crosses_stride { next.max(virtual_time.div_ceil(STRIDE).saturating_mul(STRIDE)) } else { next }
}

/// Where a job waits. Nothing of it is kept for each job, of which there may be a million: who takes one out says it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueKey<'p> {
    /// The queue.
    pub queue: &'p str,
    /// Whose it is.
    pub user: &'p str,
    /// What it wants.
    pub class: SchedulingClass,
}

/// A job that runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RunningJob {
    queue: Arc<str>,
    user: Arc<str>,
}

/// What [`Ready::pop`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PopResult {
    /// This job begins: it counts as running.
    Job(u64),
    /// Nothing yet: there is more to look at than one go may. Pop again, with the next entry at the latest.
    Again,
    /// Nothing: before something changes, or this time comes (milliseconds; None: whatever the time).
    Wait(Option<u64>),
}

/// All queues.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyQueues {
    queues: OrdMap<Arc<str>, Queue>,
    waiting: OrdMap<u64, QueuePosition>,
    running: OrdMap<u64, RunningJob>,
    /// Those with something to look at, by pass.
    #[serde(rename = "turns")]
    runnable: OrdSet<(u64, Arc<str>)>,
    /// Of these, those that have used up a go since a job was last begun, and found none.
    #[serde(rename = "vain")]
    yielding: OrdSet<Arc<str>>,
    /// Those that have, when their time comes.
    #[serde(rename = "timed")]
    throttled: OrdSet<(u64, Arc<str>)>,
    /// Those that have, when there is more room.
    #[serde(rename = "roomless")]
    blocked: OrdSet<Arc<str>>,
    /// Those that could be forgotten, by pass: once the others have come as far.
    idle: OrdSet<(u64, Arc<str>)>,
    /// The pass of the queue that was next last.
    virtual_time: u64,
    /// Counts what was pushed.
    arrivals: u64,
    /// Counts how often there was more room.
    round: u64,
}

impl ReadyQueues {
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
    pub fn settings(&self, queue: &str) -> QueueSettings {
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
            .optional_line("running-max", settings.running_max)
            .optional_line("per-user-max", settings.per_user_max)
            .optional_line("per-second", settings.per_second)
            .line("weight", settings.weight)
            .line("waiting-max", settings.waiting_max)
            .optional_line("allow-isolation", settings.allowed)
    }

    /// May so many more of a user's be asked to wait in this queue? Asked when jobs are made; one that was taken then is pushed whatever has
    /// happened since.
    ///
    /// Nobody fills a queue for all: a hundredth of its places each user has anyway.
    ///
    /// # Errors
    /// ENOSPC.
    pub fn check_admission(&self, queue: &str, user: &str, count: u64) -> Result<(), Refusal> {
        let (waiting, _) = self.counts(queue);
        let limit = self.settings(queue).waiting_max;
        let own = self.queues.get(queue).map_or(0, |queue| queue.waiting_of(user));
        let is_full =
            waiting.saturating_add(count) > limit && own.saturating_add(count) > limit / GUARANTEED_SHARE_DIVISOR;
        if is_full && !injected(Mutant::QueueFull) {
            let queue = shown(queue);
            let message =
                format!("no capacity: {waiting} jobs wait in the queue '{queue}', and its waiting-max is {limit}");
            return Err(Refusal::no_space(message));
        }
        // There is always room for the one that nobody has to name.
        if !self.queues.contains_key(queue) && self.queues.len() >= QUEUES_MAX && queue != DEFAULT_QUEUE {
            return Err(Refusal::no_space(format!("no capacity: {QUEUES_MAX} queues are the most")));
        }
        Ok(())
    }

    /// This job waits from now on; `priority` is at most [`super::constraints::PRIORITY_MAX`], and what is more counts as that.
    /// False: it waits or runs already, and nothing has changed.
    pub fn push(&mut self, job: u64, key: QueueKey<'_>, priority: u8, now_ms: u64) -> bool {
        if self.is_waiting(job) || self.is_running(job) {
            return false;
        }
        self.arrivals = self.arrivals.saturating_add(1);
        let position = queue_position(now_ms, priority, self.arrivals);
        let new = Candidate { job, class: key.class, user: key.user.into() };
        self.change(&self.interned_name(key.queue), now_ms, |queue| queue.push(new, position));
        self.waiting.insert(job, position);
        true
    }

    /// This job, which was pushed there, does not wait any more. False: it did not.
    pub fn remove(&mut self, job: u64, key: QueueKey<'_>, now_ms: u64) -> bool {
        let Some(position) = self.waiting.remove(&job) else { return false };
        self.change(&self.interned_name(key.queue), now_ms, |queue| {
            queue.remove(&key.user.into(), key.class, position)
        });
        true
    }

    /// This job does not run any more, so there may be more room. False: it did not run.
    pub fn ended(&mut self, job: u64, now_ms: u64) -> bool {
        let Some(RunningJob { queue, user }) = self.running.remove(&job) else { return false };
        // First: a queue that was at its limits has room at once, and is none that has waited for room.
        self.round = self.round.saturating_add(1);
        self.change(&queue, now_ms, |queue| queue.ended(&user));
        self.wake_blocked(now_ms);
        true
    }

    /// What did not fit may fit now: all is looked at again.
    pub fn capacity_freed(&mut self, now_ms: u64) {
        self.round = self.round.saturating_add(1);
        self.wake_blocked(now_ms);
    }

    fn wake_blocked(&mut self, now_ms: u64) {
        for queue in self.blocked.clone() {
            self.change(&queue, now_ms, |_| {});
        }
    }

    /// Changes what is set of a queue.
    pub fn set(&mut self, queue: &str, changes: &QueueChanges, now_ms: u64) {
        let settings = self.settings(queue).with_changes(changes);
        self.change(&self.interned_name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// None of a queue's jobs begins any more, or they do again. Those that run go on.
    pub fn pause(&mut self, queue: &str, paused: bool, now_ms: u64) {
        let settings = QueueSettings { paused, ..self.settings(queue) };
        self.change(&self.interned_name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// Nothing is set of a queue any more, as if nobody had ever named it.
    pub fn unset(&mut self, queue: &str, now_ms: u64) {
        if self.queues.contains_key(queue) {
            self.change(&self.interned_name(queue), now_ms, |queue| queue.set(QueueSettings::default(), now_ms));
        }
    }

    /// None of those that wait now in a queue begins any more: they are for the caller to take out.
    pub fn purge(&mut self, queue: &str, now_ms: u64) {
        let arrivals = self.arrivals;
        self.change(&self.interned_name(queue), now_ms, |queue| queue.purge(arrivals));
    }

    /// Those that are still there of them, in no order that means anything.
    pub fn purged(&self, queue: &str) -> impl Iterator<Item = u64> {
        self.queues.get(queue).into_iter().flat_map(Queue::purged)
    }

    /// The job that begins next: of the queue whose turn it is the first that fits.
    ///
    /// `fits` is asked in the order of turns. Of a job that does not fit, and of others with its wishes, it is not asked again before
    /// [`Ready::capacity_freed`].
    pub fn pop(&mut self, now_ms: u64, mut fits: impl FnMut(u64) -> bool) -> PopResult {
        while let Some((_, queue)) = self.throttled.get_min().filter(|(at_ms, _)| *at_ms <= now_ms).cloned() {
            self.change(&queue, now_ms, |_| {});
        }
        if self.runnable.is_empty() {
            // Nobody is behind: all begin anew from where the first is.
            self.virtual_time = self.idle.get_max().map_or(0, |(pass, _)| *pass).max(self.virtual_time);
        }
        self.drop_idle();
        let (newest, mut cost) = (ScanRound { number: self.round, arrivals: self.arrivals }, 0);
        while let Some((pass, queue)) = self.next_queue() {
            let (mut scan, virtual_time) = (QueueScan::NothingFits, self.virtual_time.max(pass));
            // Unless it finds one, or has nothing left to look at.
            self.yielding.insert(Arc::clone(&queue));
            self.change(&queue, now_ms, |queue| {
                scan = queue.scan(newest, &mut cost, &mut fits);
                if let QueueScan::Found(candidate) = &scan {
                    queue.started(&candidate.user, now_ms);
                    let weight = if injected(Mutant::QueueWeight) { 1 } else { queue.settings().weight };
                    queue.pass = pass_after_start(pass, weight, virtual_time);
                }
            });
            if scan == QueueScan::BudgetExhausted {
                return PopResult::Again;
            }
            if let QueueScan::Found(candidate) = scan {
                self.yielding.remove(&queue);
                for other in std::mem::take(&mut self.yielding) {
                    self.queues.get_mut(&other).into_iter().for_each(|other| other.resume_here(newest.number));
                }
                self.virtual_time = virtual_time;
                self.waiting.remove(&candidate.job);
                self.running.insert(candidate.job, RunningJob { queue, user: candidate.user });
                return PopResult::Job(candidate.job);
            }
        }
        PopResult::Wait(self.throttled.get_min().map(|(at_ms, _)| *at_ms))
    }

    /// The queue whose turn it is, and its pass.
    fn next_queue(&mut self) -> Option<(u64, Arc<str>)> {
        let not_yielding = self.runnable.iter().find(|(_, queue)| !self.yielding.contains(queue)).cloned();
        not_yielding.or_else(|| {
            self.yielding = OrdSet::new();
            self.runnable.get_min().cloned()
        })
    }

    /// Forgets queues of which there is nothing to remember any more.
    fn drop_idle(&mut self) {
        while let Some(idle) = self.idle.get_min().filter(|(pass, _)| *pass <= self.virtual_time).cloned() {
            self.idle.remove(&idle);
            self.queues.remove(&idle.1);
        }
    }

    /// The queue's name, as it is kept.
    fn interned_name(&self, queue: &str) -> Arc<str> {
        self.queues.get_key_value(queue).map_or_else(|| queue.into(), |(name, _)| Arc::clone(name))
    }

    /// Changes a queue, and puts it where it then belongs.
    fn change(&mut self, name: &Arc<str>, now_ms: u64, change: impl FnOnce(&mut Queue)) {
        let mut queue = self.queues.remove(name).unwrap_or_default();
        let was_runnable = self.runnable.remove(&(queue.pass, Arc::clone(name))).is_some();
        let was_blocked = self.blocked.remove(name).is_some() && !injected(Mutant::QueueBehind);
        self.idle.remove(&(queue.pass, Arc::clone(name)));
        if let Some(at_ms) = queue.throttled_until_ms.take() {
            self.throttled.remove(&(at_ms, Arc::clone(name)));
        }
        change(&mut queue);
        let readiness = queue.readiness(self.round, now_ms);
        if readiness != Readiness::Ready {
            self.yielding.remove(name);
        }
        match readiness {
            Readiness::Ready => {
                if !was_runnable && !was_blocked {
                    queue.pass = queue.pass.max(self.virtual_time);
                }
                self.runnable.insert((queue.pass, Arc::clone(name)));
            }
            Readiness::ThrottledUntil(at_ms) => {
                queue.throttled_until_ms = Some(at_ms);
                self.throttled.insert((at_ms, Arc::clone(name)));
            }
            Readiness::NoCapacity => self.blocked.extend([Arc::clone(name)]),
            Readiness::Idle => self.idle.extend(queue.is_forgettable().then(|| (queue.pass, Arc::clone(name)))),
        }
        self.queues.insert(Arc::clone(name), queue);
        self.drop_idle();
    }

    /// What must always hold, or what does not. For tests and debug builds: it looks at everything.
    pub fn check(&self, now_ms: u64) -> Result<(), String> {
        let (mut waiting, mut running) = (0, 0);
        for (name, queue) in &self.queues {
            queue.check().map_err(|violation| format!("queue {name}: {violation}"))?;
            (waiting, running) = (waiting + queue.waiting(), running + queue.running());
            ensure(self.is_indexed(name, queue, now_ms), "a queue is not where it belongs")?;
        }
        ensure(waiting == self.waiting.len() as u64, "waiting jobs are miscounted")?;
        ensure(running == self.running.len() as u64, "running jobs are miscounted")?;
        let indexed = self.runnable.len() + self.throttled.len() + self.blocked.len() + self.idle.len();
        ensure(indexed <= self.queues.len(), "a queue is in two places")?;
        let is_runnable = |name: &Arc<str>| self.runnable.iter().any(|(_, next)| next == name);
        ensure(self.yielding.iter().all(is_runnable), "a queue lets others go first, and has nothing to look at")
    }

    fn is_indexed(&self, name: &Arc<str>, queue: &Queue, now_ms: u64) -> bool {
        let is_throttled = |at_ms: u64| self.throttled.contains(&(at_ms, Arc::clone(name)));
        match queue.readiness(self.round, now_ms) {
            // Its time may have come since it was looked at.
            Readiness::Ready if queue.throttled_until_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                queue.throttled_until_ms.is_some_and(is_throttled)
            }
            Readiness::Ready => self.runnable.contains(&(queue.pass, Arc::clone(name))),
            Readiness::ThrottledUntil(at_ms) => is_throttled(at_ms),
            Readiness::NoCapacity => self.blocked.contains(name),
            Readiness::Idle => self.idle.contains(&(queue.pass, Arc::clone(name))) == queue.is_forgettable(),
        }
    }
}
