//! Weighted fair queueing across job queues: decides which waiting job starts next.
//!
//! Queues with waiting jobs share the starts by weight, using start-time fair queueing (Goyal, Vin and Cheng, 1996)
//! with the integer strides of Waldspurger and Weihl (1995). Each queue has a pass. The smallest goes next, and a start
//! adds [`STRIDE`] / weight to it. A queue that was empty or at its limits rejoins at the current virtual time, so it
//! cannot save up credit. A queue whose jobs wait for capacity keeps its pass however many jobs other queues start, so
//! queues that compete for the same capacity alternate. It gets one [`STRIDE`] worth of starts from that pass, and then
//! catches up with the virtual time. For the order within a queue, see [the parent module](super).
//!
//! Like the rest of the state this is a persistent value: a clone is O(1). Each operation is O(log n) in the jobs,
//! users and queues, except [`ReadyQueues::set`] (linear in a queue's users), [`ReadyQueues::capacity_freed`] (linear
//! in the queues that wait for capacity) and [`ReadyQueues::pop`] (at most [`FIT_TESTS_MAX`] fit tests). A queue that
//! exhausts the scan budget without starting a job yields to the others until one of them starts a job. Callers pass in
//! the cluster time in milliseconds.

use super::parking::Recheck;
use super::settings::{QueueChanges, QueueSettings};
pub use super::{AGING_INTERVAL_MS, FIT_TEST_COST, FIT_TESTS_MAX, Fit, SchedulingClass};
use super::{Candidate, Queue, QueuePosition, QueueScan, Readiness, ScanRound, ensure, queue_position};
use crate::frozen_messages;
use crate::route::DEFAULT_QUEUE;
use blixard_text::Refusal;
use blixard_util::added;
use blixard_util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most queues that are configured or in use.
pub const QUEUES_MAX: usize = 1_000;
/// Even in a full queue, each user may have `waiting-max` divided by this many waiting jobs.
const GUARANTEED_SHARE_DIVISOR: u64 = 100;
/// The pass increment for one start at weight 1. Divided by the largest weight, it is still accurate to 6 parts in
/// 100,000.
const STRIDE: u64 = 1 << 24;

/// A queue's pass after a start. On crossing a multiple of [`STRIDE`], a lagging queue catches up with `virtual_time`.
fn pass_after_start(pass: u64, weight: u64, virtual_time: u64) -> u64 {
    let next = pass.saturating_add(STRIDE.div_ceil(weight.max(1)));
    let crosses_stride = next / STRIDE > pass / STRIDE;
    if crosses_stride { next.max(virtual_time.div_ceil(STRIDE).saturating_mul(STRIDE)) } else { next }
}

/// Locates a waiting job. It is not stored per job, because there may be a million; the caller supplies it again on
/// removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueKey<'p> {
    pub queue: &'p str,
    /// The job's owner.
    pub user: &'p str,
    pub class: SchedulingClass,
}

/// The queue and owner of a running job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RunningJob {
    queue: Arc<str>,
    user: Arc<str>,
}

/// The result of [`ReadyQueues::pop`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PopResult {
    /// Start this job. It now counts as running.
    Job(u64),
    /// The scan budget ran out. Pop again, in the next entry at the latest.
    Again,
    /// No job can start until something changes, or until this time in milliseconds, if given.
    Wait(Option<u64>),
}

/// All job queues, and the scheduler that chooses among them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyQueues {
    queues: OrdMap<Arc<str>, Queue>,
    waiting: OrdMap<u64, QueuePosition>,
    running: OrdMap<u64, RunningJob>,
    /// Queues with a job to test, by pass.
    #[serde(rename = "turns")]
    runnable: OrdSet<(u64, Arc<str>)>,
    /// The runnable queues that have exhausted a scan budget without success since the last job start.
    #[serde(rename = "vain")]
    yielding: OrdSet<Arc<str>>,
    /// Rate-limited queues, by the time of their next allowed start.
    #[serde(rename = "timed")]
    throttled: OrdSet<(u64, Arc<str>)>,
    /// Queues that wait for freed capacity.
    #[serde(rename = "roomless")]
    blocked: OrdSet<Arc<str>>,
    /// Empty queues with default settings, by pass. Each is dropped once the virtual time reaches its pass.
    idle: OrdSet<(u64, Arc<str>)>,
    /// The highest pass at which a queue has started a job.
    virtual_time: u64,
    /// The number of jobs ever enqueued.
    arrivals: u64,
    /// The number of times that capacity has been freed.
    round: u64,
    /// The queues whose parked jobs are being checked again.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    rechecks: OrdMap<Arc<str>, Recheck>,
}

impl ReadyQueues {
    /// The number of waiting jobs in all queues.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The number of running jobs of all queues.
    pub fn running(&self) -> usize {
        self.running.len()
    }

    pub fn is_waiting(&self, job: u64) -> bool {
        self.waiting.contains_key(&job)
    }

    pub fn is_running(&self, job: u64) -> bool {
        self.running.contains_key(&job)
    }

    /// The names of the queues that are configured or in use, sorted.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        self.queues.keys().map(|name| &**name)
    }

    /// A queue's settings; the defaults for an unknown queue.
    pub fn settings(&self, queue: &str) -> QueueSettings {
        self.queues.get(queue).map(|queue| *queue.settings()).unwrap_or_default()
    }

    /// A queue's numbers of (waiting, running) jobs.
    pub fn counts(&self, queue: &str) -> (u64, u64) {
        self.queues.get(queue).map_or((0, 0), |queue| (queue.waiting(), queue.running()))
    }

    /// The position and id of the first job that waits in a queue.
    pub(super) fn first_waiting(&self, queue: &str) -> Option<(QueuePosition, u64)> {
        self.queues.get(queue)?.first_waiting()
    }

    /// The number of a user's running jobs in a queue.
    pub fn running_of(&self, queue: &str, user: &str) -> u64 {
        self.queues.get(queue).map_or(0, |queue| queue.running_of(user))
    }

    /// Admission control: fails with ENOSPC unless the user may add `count` waiting jobs to this queue. It is checked
    /// only when jobs are created; an admitted job can always be pushed later.
    ///
    /// One user cannot fill a queue for the others: each is guaranteed 1% of `waiting-max`.
    pub fn check_admission(&self, queue: &str, user: &str, count: u64) -> Result<(), Refusal> {
        let (waiting, _) = self.counts(queue);
        let limit = self.settings(queue).waiting_max;
        let own = self.queues.get(queue).map_or(0, |queue| queue.waiting_of(user));
        let is_full =
            waiting.saturating_add(count) > limit && own.saturating_add(count) > limit / GUARANTEED_SHARE_DIVISOR;
        if is_full && !injected(Mutant::QueueFull) {
            return Err(frozen_messages::queue_full(queue, waiting, limit));
        }
        // The default queue is exempt from the limit.
        if !self.queues.contains_key(queue) && self.queues.len() >= QUEUES_MAX && queue != DEFAULT_QUEUE {
            return Err(frozen_messages::too_many_queues(QUEUES_MAX));
        }
        Ok(())
    }

    /// Enqueues a job. `priority` is capped at [`PRIORITY_MAX`](super::PRIORITY_MAX). Returns false, and changes
    /// nothing, if the job is already waiting or running.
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

    /// Removes a waiting job, given the key that it was pushed with. Returns false if it was not waiting.
    pub fn remove(&mut self, job: u64, key: QueueKey<'_>, now_ms: u64) -> bool {
        let Some(position) = self.waiting.remove(&job) else { return false };
        self.change(&self.interned_name(key.queue), now_ms, |queue| {
            queue.remove(&key.user.into(), key.class, position)
        });
        true
    }

    /// Leaves a waiting job out of all scans until a recheck releases it.
    pub fn park(&mut self, job: u64, key: QueueKey<'_>, now_ms: u64) {
        let Some(position) = self.waiting.get(&job).copied() else { return };
        let candidate = Candidate { job, class: key.class, user: key.user.into() };
        self.change(&self.interned_name(key.queue), now_ms, |queue| queue.park(candidate, position));
    }

    /// Requests a recheck of all parked jobs. It takes time linear in the number of queues.
    pub fn request_recheck(&mut self) {
        for (name, _) in self.queues.iter().filter(|(_, queue)| queue.has_parked()) {
            self.rechecks.entry(Arc::clone(name)).and_modify(|recheck| recheck.again = true).or_default();
        }
    }

    pub fn is_rechecking(&self) -> bool {
        !self.rechecks.is_empty()
    }

    /// Checks about `limit` parked jobs, in queue order, and releases those that `stays` rejects. The queues share the
    /// limit, so that a long one does not delay the others.
    pub fn continue_recheck(&mut self, limit: usize, now_ms: u64, mut stays: impl FnMut(u64) -> bool) {
        let share = limit.div_ceil(self.rechecks.len().max(1));
        for (name, progress) in std::mem::take(&mut self.rechecks) {
            let mut unfinished = None;
            self.change(&name, now_ms, |queue| unfinished = queue.recheck(progress, share, &mut stays));
            self.rechecks.extend(unfinished.map(|progress| (name, progress)));
        }
    }

    /// The parked jobs of the queues that are not being rechecked.
    pub fn parked(&self) -> impl Iterator<Item = u64> {
        let settled = self.queues.iter().filter(|(name, _)| !self.rechecks.contains_key(*name));
        settled.flat_map(|(_, queue)| queue.parked())
    }

    /// Records that a job has stopped running, which may free capacity. Returns false if it was not running.
    pub fn ended(&mut self, job: u64, now_ms: u64) -> bool {
        let Some(RunningJob { queue, user }) = self.running.remove(&job) else { return false };
        // Advance the round first, so that a queue that was at its limit becomes runnable directly and is not treated
        // as having waited for capacity.
        self.round = self.round.saturating_add(1);
        self.change(&queue, now_ms, |queue| queue.ended(&user));
        self.wake_blocked(now_ms);
        true
    }

    /// Records that capacity may have been freed, so that skipped jobs are tested again.
    pub fn capacity_freed(&mut self, now_ms: u64) {
        self.round = self.round.saturating_add(1);
        self.wake_blocked(now_ms);
    }

    /// Lets a held user's jobs be tested again. It takes time linear in the number of queues.
    pub fn release(&mut self, user: &str, now_ms: u64) {
        let holding = self.queues.iter().filter(|(_, queue)| queue.is_held(user)).map(|(name, _)| Arc::clone(name));
        for name in holding.collect::<Vec<_>>() {
            self.change(&name, now_ms, |queue| queue.release(&user.into()));
        }
    }

    /// True if the user's next job in this queue waits for their quota.
    pub fn is_held(&self, queue: &str, user: &str) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.is_held(user))
    }

    /// The users who are held, once for each queue.
    pub fn held_users(&self) -> impl Iterator<Item = &str> {
        self.queues.values().flat_map(Queue::held_users)
    }

    fn wake_blocked(&mut self, now_ms: u64) {
        for queue in self.blocked.clone() {
            self.change(&queue, now_ms, |_| {});
        }
    }

    /// Changes a queue's settings.
    pub fn set(&mut self, queue: &str, changes: &QueueChanges, now_ms: u64) {
        let settings = self.settings(queue).with_changes(changes);
        self.change(&self.interned_name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// Pauses or resumes a queue. Running jobs continue.
    pub fn pause(&mut self, queue: &str, paused: bool, now_ms: u64) {
        let settings = QueueSettings { paused, ..self.settings(queue) };
        self.change(&self.interned_name(queue), now_ms, |queue| queue.set(settings, now_ms));
    }

    /// Resets a queue to the default settings.
    pub fn unset(&mut self, queue: &str, now_ms: u64) {
        if self.queues.contains_key(queue) {
            self.change(&self.interned_name(queue), now_ms, |queue| queue.set(QueueSettings::default(), now_ms));
        }
    }

    /// Prevents the jobs now waiting in a queue from starting. The caller must remove them.
    pub fn purge(&mut self, queue: &str, now_ms: u64) {
        let arrivals = self.arrivals;
        self.change(&self.interned_name(queue), now_ms, |queue| queue.purge(arrivals));
    }

    /// The purged jobs that have not been removed yet, in no particular order.
    pub fn purged(&self, queue: &str) -> impl Iterator<Item = u64> {
        self.queues.get(queue).into_iter().flat_map(Queue::purged)
    }

    /// Picks the next job to start: the first that fits, from the queue with the smallest pass.
    ///
    /// `fits` is called in queue order. Once it rejects a job, it is not called for that job or its scheduling class
    /// again until [`ReadyQueues::capacity_freed`]. After [`Fit::OverQuota`], it is not called for the owner's jobs in
    /// that queue until they change, or until [`ReadyQueues::release`].
    pub fn pop<F: Into<Fit>>(&mut self, now_ms: u64, mut fits: impl FnMut(u64) -> F) -> PopResult {
        while let Some((_, queue)) = self.throttled.get_min().filter(|(at_ms, _)| *at_ms <= now_ms).cloned() {
            self.change(&queue, now_ms, |_| {});
        }
        if self.runnable.is_empty() {
            // No queue is runnable, so advance the virtual time past all idle queues and let them start level.
            self.virtual_time = self.idle.get_max().map_or(0, |(pass, _)| *pass).max(self.virtual_time);
        }
        self.drop_idle();
        let (newest, mut cost) = (ScanRound { number: self.round, arrivals: self.arrivals }, 0);
        while let Some((pass, queue)) = self.next_queue() {
            let (mut scan, virtual_time) = (QueueScan::NothingFits, self.virtual_time.max(pass));
            // Undone below if the queue finds a job or runs out of candidates.
            self.yielding.insert(Arc::clone(&queue));
            self.change(&queue, now_ms, |queue| {
                scan = queue.scan(newest, &mut cost, &mut |job| fits(job).into());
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

    /// The next queue to scan, with its pass.
    fn next_queue(&mut self) -> Option<(u64, Arc<str>)> {
        let not_yielding = self.runnable.iter().find(|(_, queue)| !self.yielding.contains(queue)).cloned();
        not_yielding.or_else(|| {
            self.yielding = OrdSet::new();
            self.runnable.get_min().cloned()
        })
    }

    /// Drops the idle queues whose pass the virtual time has reached.
    fn drop_idle(&mut self) {
        while let Some(idle) = self.idle.get_min().filter(|(pass, _)| *pass <= self.virtual_time).cloned() {
            self.idle.remove(&idle);
            self.queues.remove(&idle.1);
        }
    }

    /// The interned name of a queue.
    fn interned_name(&self, queue: &str) -> Arc<str> {
        self.queues.get_key_value(queue).map_or_else(|| queue.into(), |(name, _)| Arc::clone(name))
    }

    /// Changes a queue, then files it in the index that matches its readiness.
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

    /// Checks the invariants and describes the first violation. This visits everything, so it is only for tests and
    /// debug builds.
    pub fn check(&self, now_ms: u64) -> Result<(), String> {
        let (mut waiting, mut running) = (0, 0);
        for (name, queue) in &self.queues {
            queue.check().map_err(|violation| format!("queue {name}: {violation}"))?;
            (waiting, running) = (waiting + queue.waiting(), running + queue.running());
            ensure(self.is_indexed(name, queue, now_ms), "a queue is not in the index that matches its readiness")?;
        }
        ensure(waiting == self.waiting.len() as u64, "waiting jobs are miscounted")?;
        ensure(running == self.running.len() as u64, "running jobs are miscounted")?;
        let indexed = self.runnable.len() + self.throttled.len() + self.blocked.len() + self.idle.len();
        ensure(indexed <= self.queues.len(), "a queue is in two indexes")?;
        let is_runnable = |name: &Arc<str>| self.runnable.iter().any(|(_, next)| next == name);
        ensure(self.yielding.iter().all(is_runnable), "a yielding queue is not runnable")
    }

    fn is_indexed(&self, name: &Arc<str>, queue: &Queue, now_ms: u64) -> bool {
        let is_throttled = |at_ms: u64| self.throttled.contains(&(at_ms, Arc::clone(name)));
        match queue.readiness(self.round, now_ms) {
            // Its rate limit may have lapsed since it was last indexed.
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
