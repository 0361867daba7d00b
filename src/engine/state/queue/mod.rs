//! One job queue: a priority queue with aging, per-user limits and a rate limit.
//!
//! **Order.** A waiting job gains one priority level every [`AGING_INTERVAL_MS`]. All jobs age at the same rate, so
//! their relative order never changes: the sort key is the enqueue time, offset by the priority. No job enqueued 9 ×
//! [`AGING_INTERVAL_MS`] after a job of priority 0 overtakes it, so the order starves no job. Capacity reservations
//! keep large jobs from starving. Ties are first in, first out.
//!
//! **Users.** Each user's jobs form a lane. The candidates are the heads of the lanes whose user is below the per-user
//! limit, so a user at the limit costs nothing, however many of their jobs wait.
//!
//! **Jobs that do not fit** are skipped and set aside until capacity may have been freed, when a new round starts from
//! the front. A round tests only one job of each scheduling class, so a thousand identical jobs that fit nowhere cost
//! as much as one. A round that has already tested many jobs first continues until it reaches a job enqueued after it
//! started. Otherwise jobs at the back would never be tested when capacity is freed often.
//!
//! **Jobs that no node could run** even if it were idle are parked, and no round tests them: see [`parking`].
//!
//! **Users at their quota** are held: see [`holds`].

pub(super) mod apply;
pub(super) mod bulk;
pub mod dispatch;
mod holds;
pub(super) mod invariants;
pub(super) mod parking;
pub mod settings;
pub(super) mod table;
mod wait_time;

use super::vm::constraints::PRIORITY_MAX;
use blixard_util::added;
use blixard_util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use settings::QueueSettings;
use std::ops::Bound;
use std::sync::Arc;

/// A waiting job gains one priority level in this much cluster time.
pub const AGING_INTERVAL_MS: u64 = 60_000;
/// The most jobs tested for fit in one scan over all queues. The rest are left for a later scan.
pub const FIT_TESTS_MAX: u64 = 64;
/// The cost of one fit test, in units of moving a job between the lanes and the skipped set.
pub const FIT_TEST_COST: u64 = 16;
/// The budget of one scan, in the same units.
pub(super) const SCAN_BUDGET: u64 = FIT_TESTS_MAX * FIT_TEST_COST;
/// The tokens that one job start takes from the rate limiter.
const TOKENS_PER_START: u64 = 1_000;

/// A hash of a job's placement requirements. Jobs of one class either all fit or all do not.
pub type SchedulingClass = u64;

/// A job's sort key: (milliseconds, arrival number). The smallest is first.
pub(super) type QueuePosition = (u64, u64);

pub(super) fn queue_position(pushed_ms: u64, priority: u8, arrival: u64) -> QueuePosition {
    (fully_aged_at_ms(pushed_ms, priority), arrival)
}

/// The time at which a job has aged to the highest priority. No job enqueued after that overtakes it.
pub(super) fn fully_aged_at_ms(pushed_ms: u64, priority: u8) -> u64 {
    pushed_ms.saturating_add(u64::from(PRIORITY_MAX.saturating_sub(priority)) * AGING_INTERVAL_MS)
}

/// A waiting job, with its scheduling class and owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) job: u64,
    #[serde(rename = "wishes")]
    pub(super) class: SchedulingClass,
    pub(super) user: Arc<str>,
}

/// A token bucket that limits job starts per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StartTokenBucket {
    /// In thousandths of a start.
    #[serde(rename = "filled")]
    tokens: u64,
    /// When the bucket was last refilled.
    at_ms: u64,
}

impl StartTokenBucket {
    fn refilled(self, per_second: u64, now_ms: u64) -> StartTokenBucket {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        // N starts per second are N thousandths of a start per millisecond.
        let tokens = self.tokens.saturating_add(per_second.saturating_mul(since_ms)).min(per_second * TOKENS_PER_START);
        StartTokenBucket { tokens, at_ms: self.at_ms.max(now_ms) }
    }

    /// When the next start is allowed.
    fn next_start_ms(self, per_second: u64) -> u64 {
        self.at_ms.saturating_add(TOKENS_PER_START.saturating_sub(self.tokens).div_ceil(per_second))
    }
}

/// One pass over the waiting jobs, started when capacity may have been freed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScanRound {
    /// The number of times that capacity had been freed when the round started.
    pub(super) number: u64,
    /// The number of jobs that had been enqueued when the round started.
    pub(super) arrivals: u64,
}

/// Whether a queue has a job to test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// Rate-limited until this time.
    ThrottledUntil(u64),
    /// All its candidates have been skipped; it needs freed capacity.
    NoCapacity,
    /// Empty, paused, or at its concurrency limits.
    Idle,
}

/// The result of testing whether a waiting job can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    Yes,
    /// No job of its scheduling class can start.
    No,
    /// Its owner's quota has no room for it.
    OverQuota,
}

impl From<bool> for Fit {
    fn from(fits: bool) -> Fit {
        if fits { Fit::Yes } else { Fit::No }
    }
}

/// The result of scanning a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum QueueScan {
    /// This job fits and must be started.
    Found(Candidate),
    NothingFits,
    BudgetExhausted,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Queue {
    settings: QueueSettings,
    /// Its virtual time in the fair queueing of [`dispatch`].
    pub(super) pass: u64,
    /// When its rate limit next allows a start, while it is throttled.
    #[serde(rename = "at_ms")]
    pub(super) throttled_until_ms: Option<u64>,
    bucket: StartTokenBucket,
    /// The number of waiting jobs.
    waiting: u64,
    waiting_of: OrdMap<Arc<str>, u64>,
    /// The number of running jobs of each user who has any.
    running: OrdMap<Arc<str>, u64>,
    #[serde(rename = "running_in_all")]
    running_total: u64,
    /// Each user's jobs that have not been skipped, with their scheduling class.
    lanes: OrdMap<(Arc<str>, QueuePosition), (u64, SchedulingClass)>,
    /// The first job of each lane whose user is below the per-user limit and is not held.
    heads: OrdMap<QueuePosition, Candidate>,
    /// Jobs set aside because they, or another job of their class, did not fit.
    #[serde(rename = "passed")]
    skipped: OrdMap<(SchedulingClass, QueuePosition), (u64, Arc<str>)>,
    /// The first skipped job of each class.
    #[serde(rename = "firsts")]
    class_heads: OrdMap<QueuePosition, SchedulingClass>,
    /// The position up to which this round has tested jobs.
    #[serde(rename = "looked_until")]
    scanned_until: Option<QueuePosition>,
    /// The scan budget that this round has used.
    cost: u64,
    /// The position and round number at which this queue's unsuccessful scan was interrupted by another queue starting
    /// a job.
    resume: Option<(QueuePosition, u64)>,
    /// The scan has resumed at that position and started no job since.
    is_resumed: bool,
    /// Jobs up to this arrival number have been purged: they await removal and must not start.
    purged: u64,
    round: ScanRound,
    /// Waiting jobs that no node suits.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    parked: OrdMap<QueuePosition, Candidate>,
    /// The users whose next job waits for their quota.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    held: OrdSet<Arc<str>>,
}

impl Queue {
    pub(super) fn settings(&self) -> &QueueSettings {
        &self.settings
    }

    pub(super) fn waiting(&self) -> u64 {
        self.waiting
    }

    pub(super) fn waiting_of(&self, user: &str) -> u64 {
        self.waiting_of.get(user).copied().unwrap_or(0)
    }

    pub(super) fn running(&self) -> u64 {
        self.running_total
    }

    pub(super) fn running_of(&self, user: &str) -> u64 {
        self.running.get(user).copied().unwrap_or(0)
    }

    /// True if the queue has default settings and no jobs.
    pub(super) fn is_forgettable(&self) -> bool {
        self.settings == QueueSettings::default() && self.waiting == 0 && self.running_total == 0
    }

    /// Replaces the settings. Changing the per-user limit takes time linear in the number of users with waiting jobs.
    pub(super) fn set(&mut self, settings: QueueSettings, now_ms: u64) {
        if let (Some(before), Some(_)) = (self.settings.per_second, settings.per_second) {
            self.bucket = self.bucket.refilled(before, now_ms);
        }
        let before = std::mem::replace(&mut self.settings, settings);
        if before.per_user_max == settings.per_user_max {
            return;
        }
        self.heads = OrdMap::new();
        let mut after = self.lanes.get_min().map(|((user, _), _)| Arc::clone(user));
        while let Some(user) = after {
            self.index_head(&user);
            let end = (Bound::Excluded((Arc::clone(&user), (u64::MAX, u64::MAX))), Bound::Unbounded);
            after = self.lanes.range(end).next().map(|((user, _), _)| Arc::clone(user));
        }
    }

    pub(super) fn push(&mut self, new: Candidate, position: QueuePosition) {
        self.waiting = self.waiting.saturating_add(1);
        adjust_count(&mut self.waiting_of, &new.user, 1);
        self.enter_lane(&new, position);
    }

    fn enter_lane(&mut self, candidate: &Candidate, position: QueuePosition) {
        self.release(&candidate.user);
        self.unindex_head(&candidate.user);
        self.lanes.insert((Arc::clone(&candidate.user), position), (candidate.job, candidate.class));
        self.index_head(&candidate.user);
    }

    /// Removes a waiting job.
    pub(super) fn remove(&mut self, user: &Arc<str>, class: SchedulingClass, position: QueuePosition) {
        if self.withdraw(user, class, position) || self.parked.remove(&position).is_some() {
            self.waiting = self.waiting.saturating_sub(1);
            adjust_count(&mut self.waiting_of, user, -1);
        }
    }

    /// Takes a job out of its lane or the skipped set; returns false if it was in neither.
    fn withdraw(&mut self, user: &Arc<str>, class: SchedulingClass, position: QueuePosition) -> bool {
        self.release(user);
        self.unindex_head(user);
        let found = self.lanes.remove(&(Arc::clone(user), position)).is_some() || self.remove_skipped(class, position);
        self.index_head(user);
        found
    }

    pub(super) fn started(&mut self, user: &Arc<str>, now_ms: u64) {
        self.unindex_head(user);
        adjust_count(&mut self.running, user, 1);
        self.running_total = self.running_total.saturating_add(1);
        if let Some(per_second) = self.settings.per_second {
            self.bucket = self.bucket.refilled(per_second, now_ms);
            self.bucket.tokens = self.bucket.tokens.saturating_sub(TOKENS_PER_START);
        }
        self.index_head(user);
    }

    pub(super) fn ended(&mut self, user: &Arc<str>) {
        self.unindex_head(user);
        adjust_count(&mut self.running, user, -1);
        self.running_total = self.running_total.saturating_sub(1);
        self.index_head(user);
    }

    fn may_run(&self, user: &str) -> bool {
        let is_below_limit = self.settings.per_user_max.is_none_or(|limit| self.running_of(user) < limit);
        (is_below_limit || injected(Mutant::QueueUserMax)) && !self.is_held(user)
    }

    /// The first job of a user's lane.
    fn head(&self, user: &Arc<str>) -> Option<(QueuePosition, Candidate)> {
        let lane = (Arc::clone(user), (0, 0))..=(Arc::clone(user), (u64::MAX, u64::MAX));
        let candidate = |(job, class): (u64, SchedulingClass)| Candidate { job, class, user: Arc::clone(user) };
        self.lanes.range(lane).next().map(|((_, position), first)| (*position, candidate(*first)))
    }

    /// Removes the user's entry from `heads`. Call this before changing their lane or running count.
    fn unindex_head(&mut self, user: &Arc<str>) {
        if let Some((position, _)) = self.head(user) {
            self.heads.remove(&position);
        }
    }

    /// Restores the user's entry in `heads` after such a change.
    fn index_head(&mut self, user: &Arc<str>) {
        if self.may_run(user)
            && let Some((position, candidate)) = self.head(user)
        {
            self.heads.insert(position, candidate);
        }
    }

    /// `round` is the number of times that capacity has been freed.
    pub(super) fn readiness(&self, round: u64, now_ms: u64) -> Readiness {
        let running_max = self.settings.running_max.filter(|_| !injected(Mutant::QueueRunningMax));
        let full = running_max.is_some_and(|limit| self.running_total >= limit);
        let paused = self.settings.paused && !injected(Mutant::QueueGoesOn);
        if paused || full || self.waiting == 0 {
            return Readiness::Idle;
        }
        let again = round != self.round.number && !self.skipped.is_empty();
        if self.heads.is_empty() && self.next_skipped().is_none() && !again {
            return if self.skipped.is_empty() { Readiness::Idle } else { Readiness::NoCapacity };
        }
        let per_second = self.settings.per_second.filter(|_| !injected(Mutant::QueuePerSecond));
        let Some(per_second) = per_second else { return Readiness::Ready };
        match self.bucket.refilled(per_second, now_ms).next_start_ms(per_second) {
            start_ms if start_ms <= now_ms => Readiness::Ready,
            start_ms => Readiness::ThrottledUntil(start_ms),
        }
    }

    /// The first skipped job of this class.
    fn first_skipped(&self, class: SchedulingClass) -> Option<QueuePosition> {
        self.skipped.range((class, (0, 0))..=(class, (u64::MAX, u64::MAX))).next().map(|((_, position), _)| *position)
    }

    /// Removes a job from the skipped set; returns false if it was not there.
    fn remove_skipped(&mut self, class: SchedulingClass, position: QueuePosition) -> bool {
        let removed = self.skipped.remove(&(class, position)).is_some();
        if self.class_heads.remove(&position).is_some() {
            self.class_heads.extend(self.first_skipped(class).map(|first| (first, class)));
        }
        removed
    }

    fn next_skipped(&self) -> Option<(QueuePosition, Candidate)> {
        let from = self.scanned_until.map_or(Bound::Unbounded, Bound::Excluded);
        let (position, class) = self.class_heads.range((from, Bound::Unbounded)).next()?;
        let (job, user) = self.skipped.get(&(*class, *position))?;
        Some((*position, Candidate { job: *job, class: *class, user: Arc::clone(user) }))
    }

    /// True if a job of this class has failed to fit in this round.
    fn fits_nowhere(&self, class: SchedulingClass) -> bool {
        self.first_skipped(class).is_some_and(|first| Some(first) <= self.scanned_until)
    }

    fn start_round(&mut self, round: ScanRound) {
        (self.scanned_until, self.cost, self.round, self.is_resumed) = (None, 0, round, false);
    }

    /// Saves the scan position because another queue took the capacity before this one had tested all its jobs. When
    /// capacity is freed again, the scan resumes here, so that the untested jobs get their chance.
    pub(super) fn resume_here(&mut self, round: u64) {
        self.resume = self.resume.or(self.scanned_until.map(|resume_at| (resume_at, round)));
    }

    /// Removes and returns the first job that fits. `cost` is the budget used by this scan so far; `newest` is the
    /// round that would start now.
    pub(super) fn scan(&mut self, newest: ScanRound, cost: &mut u64, fits: &mut impl FnMut(u64) -> Fit) -> QueueScan {
        if self.round.number != newest.number {
            match self.resume {
                Some((resume_at, since)) if since != newest.number => {
                    (self.scanned_until, self.cost, self.resume, self.is_resumed) =
                        (Some(resume_at), SCAN_BUDGET, None, true);
                }
                None if self.cost < SCAN_BUDGET => self.start_round(newest),
                _ => {}
            }
        }
        while *cost < SCAN_BUDGET {
            let head = self.heads.get_min().map(|(position, candidate)| (*position, candidate.clone()));
            let (first, was_skipped) = match (head, self.next_skipped()) {
                (Some(head), Some(skipped)) if skipped.0 < head.0 => (Some(skipped), true),
                (None, skipped) => (skipped, true),
                (head, _) => (head, false),
            };
            let is_over = first.as_ref().is_none_or(|((_, arrival), _)| *arrival > self.round.arrivals);
            if is_over && self.round.number != newest.number {
                self.start_round(newest);
                continue;
            }
            let Some((position, candidate)) = first else { return QueueScan::NothingFits };
            let is_limited = was_skipped && !self.may_run(&candidate.user);
            let is_known_not_to_fit = !was_skipped && self.fits_nowhere(candidate.class);
            let is_purged = position.1 <= self.purged;
            let fit = (!is_limited && !is_known_not_to_fit && !is_purged).then(|| fits(candidate.job));
            let step_cost = if fit.is_some() { FIT_TEST_COST } else { 1 };
            (*cost, self.cost) = (*cost + step_cost, self.cost.saturating_add(step_cost));
            if is_limited {
                // Return it to its lane, where it waits for the user to drop below the limit.
                self.remove_skipped(candidate.class, position);
                self.lanes.insert((candidate.user, position), (candidate.job, candidate.class));
            } else if fit == Some(Fit::OverQuota) {
                self.hold(candidate, position);
            } else if fit == Some(Fit::Yes) {
                self.remove(&candidate.user, candidate.class, position);
                if std::mem::take(&mut self.is_resumed) {
                    // Let the next round start from the front: the earlier jobs have waited long enough.
                    self.cost = 0;
                }
                return QueueScan::Found(candidate);
            } else {
                self.scanned_until = self.scanned_until.max(Some(position));
                if !was_skipped {
                    self.skip(position, candidate);
                }
            }
        }
        QueueScan::BudgetExhausted
    }

    fn skip(&mut self, position: QueuePosition, candidate: Candidate) {
        self.unindex_head(&candidate.user);
        self.lanes.remove(&(Arc::clone(&candidate.user), position));
        self.index_head(&candidate.user);
        let first = self.first_skipped(candidate.class);
        if first.is_none_or(|first| position < first) {
            first.map(|first| self.class_heads.remove(&first));
            self.class_heads.insert(position, candidate.class);
        }
        self.skipped.insert((candidate.class, position), (candidate.job, candidate.user));
    }

    pub(super) fn purge(&mut self, arrivals: u64) {
        self.purged = arrivals;
    }

    /// The purged jobs that await removal, in no particular order.
    pub(super) fn purged(&self) -> impl Iterator<Item = u64> {
        let in_lanes = self.lanes.iter().map(|((_, position), (job, _))| (position, *job));
        let skipped = self.skipped.iter().map(|((_, position), (job, _))| (position, *job));
        let parked = self.parked.iter().map(|(position, candidate)| (position, candidate.job));
        in_lanes.chain(skipped).chain(parked).filter(|((_, arrival), _)| *arrival <= self.purged).map(|(_, job)| job)
    }

    /// Checks the invariants and describes the first violation.
    pub(super) fn check(&self) -> Result<(), String> {
        let waiting = self.lanes.len() + self.skipped.len() + self.parked.len();
        ensure(self.waiting == waiting as u64, "waiting jobs are miscounted")?;
        ensure(self.running_total == self.running.values().sum::<u64>(), "running jobs are miscounted")?;
        let mut waiting_of = OrdMap::new();
        let users = self.lanes.keys().map(|(user, _)| user).chain(self.skipped.values().map(|(_, user)| user));
        let users = users.chain(self.parked.values().map(|candidate| &candidate.user));
        users.for_each(|user| adjust_count(&mut waiting_of, user, 1));
        ensure(waiting_of == self.waiting_of, "a user's waiting jobs are miscounted")?;
        ensure(self.running.values().all(|running| *running > 0), "a user with no running jobs has a count")?;
        ensure(self.held_users().all(|user| self.waiting_of(user) > 0), "a held user has no waiting job")?;
        let mut heads = OrdMap::new();
        for (user, position) in self.lanes.keys().filter(|(user, _)| self.may_run(user)) {
            heads.extend(self.head(user).filter(|(first, _)| first == position));
        }
        ensure(heads == self.heads, "the heads do not match the lanes")?;
        let mut class_heads = OrdMap::new();
        for (class, position) in
            self.skipped.keys().filter(|(class, position)| self.first_skipped(*class) == Some(*position))
        {
            class_heads.insert(*position, *class);
        }
        ensure(class_heads == self.class_heads, "the index of each class's first skipped job is wrong")
    }
}

/// Adds `delta` to a user's count, and removes the entry at zero.
fn adjust_count(all: &mut OrdMap<Arc<str>, u64>, user: &Arc<str>, delta: i64) {
    match all.get(user).copied().unwrap_or(0).saturating_add_signed(delta) {
        0 => all.remove(user),
        now => all.insert(Arc::clone(user), now),
    };
}

pub(super) fn ensure(condition: bool, violation: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(violation.to_owned()) }
}
