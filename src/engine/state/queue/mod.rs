//! One queue: the jobs that wait in it, in their turn, and what holds them up.
//!
//! **Turn.** A job that waits gains a level of priority in each [`AGING_INTERVAL_MS`]. All jobs age alike, so of two jobs the same one
//! is always first: the order is by the time at which each was pushed, less what its priority is worth, and never has to be
//! made anew. A job of priority 0 is passed by no job that is pushed 9 × [`AGING_INTERVAL_MS`] after it, so none is left behind for ever by its
//! turn; for one that needs much room at once `room.rs` keeps some. Equals go first in, first out.
//!
//! **Users.** Each user's jobs are a lane. What the queue offers is the first job of each lane whose user may run one more;
//! a user at the limit costs nothing, however many jobs of theirs wait.
//!
//! **What does not fit now** is passed over and set aside until there may be more room; then a round begins at the first
//! again. Of those that want the same of a node one is looked at in a round: a thousand that fit nowhere cost as much as one. A round that has
//! looked at many jobs is first gone on with, until it comes to one that was pushed after it began: else those at the end would never be
//! looked at where room is freed often.

pub(super) mod apply;
pub(super) mod bulk;
pub mod dispatch;
pub mod settings;

use super::vm::constraints::PRIORITY_MAX;
use crate::util::mutants::{Mutant, injected};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use settings::QueueSettings;
use std::ops::Bound;
use std::sync::Arc;

/// A job that waits this long gains a level of priority, in milliseconds of the cluster's time.
pub const AGING_INTERVAL_MS: u64 = 60_000;
/// Jobs that are looked at in one go, over all queues: what is left is looked at with the next entry.
pub const FIT_TESTS_MAX: u64 = 64;
/// So many jobs are set aside unasked, or taken back, for the cost of a look at one.
pub const FIT_TEST_COST: u64 = 16;
/// What one go may cost, in moves.
pub(super) const SCAN_BUDGET: u64 = FIT_TESTS_MAX * FIT_TEST_COST;
/// One start, in the units of the bucket that bounds the starts in a second.
const TOKENS_PER_START: u64 = 1_000;

/// What a job wants of a node, as a number: of two with the same either both fit, or neither.
pub type SchedulingClass = u64;

/// Where a job stands: (milliseconds, order of arrival), the least is first.
pub(super) type QueuePosition = (u64, u64);

/// The turn of a job.
pub(super) fn queue_position(pushed_ms: u64, priority: u8, arrival: u64) -> QueuePosition {
    (fully_aged_at_ms(pushed_ms, priority), arrival)
}

/// When a job of this priority is where one of the highest begins, in milliseconds: nothing that is pushed later is before it.
pub(super) fn fully_aged_at_ms(pushed_ms: u64, priority: u8) -> u64 {
    pushed_ms.saturating_add(u64::from(PRIORITY_MAX.saturating_sub(priority)) * AGING_INTERVAL_MS)
}

/// A job, and whose it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) job: u64,
    #[serde(rename = "wishes")]
    pub(super) class: SchedulingClass,
    pub(super) user: Arc<str>,
}

/// Starts that are still free in this second: a bucket that fills with time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StartTokenBucket {
    /// In thousandths of a start.
    #[serde(rename = "filled")]
    tokens: u64,
    /// When that was so, in milliseconds.
    at_ms: u64,
}

impl StartTokenBucket {
    fn refilled(self, per_second: u64, now_ms: u64) -> StartTokenBucket {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        // So many starts in 1,000 ms are as many thousandths in each.
        let tokens = self.tokens.saturating_add(per_second.saturating_mul(since_ms)).min(per_second * TOKENS_PER_START);
        StartTokenBucket { tokens, at_ms: self.at_ms.max(now_ms) }
    }

    /// When the next start is free.
    fn next_start_ms(self, per_second: u64) -> u64 {
        self.at_ms.saturating_add(TOKENS_PER_START.saturating_sub(self.tokens).div_ceil(per_second))
    }
}

/// A round of looks: it begins when there may be more room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScanRound {
    /// How often there was more room.
    pub(super) number: u64,
    /// How many jobs had been pushed when it began.
    pub(super) arrivals: u64,
}

/// What a queue says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    /// It has something to look at.
    Ready,
    /// It would have, at this time.
    ThrottledUntil(u64),
    /// It would have, if there were more room.
    NoCapacity,
    /// Nothing waits, or it is at its limits, or paused.
    Idle,
}

/// What a look at a queue has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum QueueScan {
    /// This one is to begin.
    Found(Candidate),
    /// Nothing fits.
    NothingFits,
    /// It has looked at as many as it may.
    BudgetExhausted,
}

/// One queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Queue {
    settings: QueueSettings,
    /// Its place among the queues: [`super::queues`].
    pub(super) pass: u64,
    /// The time that it waits for there.
    #[serde(rename = "at_ms")]
    pub(super) throttled_until_ms: Option<u64>,
    bucket: StartTokenBucket,
    /// How many wait.
    waiting: u64,
    /// How many of them are whose.
    waiting_of: OrdMap<Arc<str>, u64>,
    /// How many run, of each user who has any.
    running: OrdMap<Arc<str>, u64>,
    #[serde(rename = "running_in_all")]
    running_total: u64,
    /// The jobs of each user that are not passed over, and their wishes.
    lanes: OrdMap<(Arc<str>, QueuePosition), (u64, SchedulingClass)>,
    /// The first of each lane whose user may run one more.
    heads: OrdMap<QueuePosition, Candidate>,
    /// Those that did not fit when they, or others with the same wishes, were looked at.
    #[serde(rename = "passed")]
    skipped: OrdMap<(SchedulingClass, QueuePosition), (u64, Arc<str>)>,
    /// The first of those with the same wishes.
    #[serde(rename = "firsts")]
    class_heads: OrdMap<QueuePosition, SchedulingClass>,
    /// Of these, the ones until here have been looked at in this round.
    #[serde(rename = "looked_until")]
    scanned_until: Option<QueuePosition>,
    /// What this round has cost, in moves.
    cost: u64,
    /// Others have begun a job when this queue had looked until here, and found none; and how often there had been more room by then.
    resume: Option<(QueuePosition, u64)>,
    /// It has gone on there, and begun nothing since.
    is_resumed: bool,
    /// Those that came up to this one are to be taken out, and don't begin any more.
    purged: u64,
    /// Which round it is.
    round: ScanRound,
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

    /// Is there nothing to remember of it?
    pub(super) fn is_forgettable(&self) -> bool {
        self.settings == QueueSettings::default() && self.waiting == 0 && self.running_total == 0
    }

    /// It costs as much as there are users with jobs in it, if it is about them.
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
        self.unindex_head(&new.user);
        self.lanes.insert((Arc::clone(&new.user), position), (new.job, new.class));
        self.waiting = self.waiting.saturating_add(1);
        adjust_count(&mut self.waiting_of, &new.user, 1);
        self.index_head(&new.user);
    }

    /// Takes a job out that waits.
    pub(super) fn remove(&mut self, user: &Arc<str>, class: SchedulingClass, position: QueuePosition) {
        self.unindex_head(user);
        let removed =
            self.lanes.remove(&(Arc::clone(user), position)).is_some() || self.remove_skipped(class, position);
        if removed {
            self.waiting = self.waiting.saturating_sub(1);
            adjust_count(&mut self.waiting_of, user, -1);
        }
        self.index_head(user);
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
        self.settings.per_user_max.is_none_or(|limit| self.running_of(user) < limit) || injected(Mutant::QueueUserMax)
    }

    /// The first of a user's lane.
    fn head(&self, user: &Arc<str>) -> Option<(QueuePosition, Candidate)> {
        let lane = (Arc::clone(user), (0, 0))..=(Arc::clone(user), (u64::MAX, u64::MAX));
        let candidate = |(job, class): (u64, SchedulingClass)| Candidate { job, class, user: Arc::clone(user) };
        self.lanes.range(lane).next().map(|((_, position), first)| (*position, candidate(*first)))
    }

    /// Before something of this user changes.
    fn unindex_head(&mut self, user: &Arc<str>) {
        if let Some((position, _)) = self.head(user) {
            self.heads.remove(&position);
        }
    }

    /// After it.
    fn index_head(&mut self, user: &Arc<str>) {
        if self.may_run(user)
            && let Some((position, candidate)) = self.head(user)
        {
            self.heads.insert(position, candidate);
        }
    }

    /// Is there something to look at, where room has grown `round` times?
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

    /// The first of those that were passed over, with these wishes.
    fn first_skipped(&self, class: SchedulingClass) -> Option<QueuePosition> {
        self.skipped.range((class, (0, 0))..=(class, (u64::MAX, u64::MAX))).next().map(|((_, position), _)| *position)
    }

    /// False: it was none of them.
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

    /// Has one with these wishes not fitted in this round?
    fn fits_nowhere(&self, class: SchedulingClass) -> bool {
        self.first_skipped(class).is_some_and(|first| Some(first) <= self.scanned_until)
    }

    fn start_round(&mut self, round: ScanRound) {
        (self.scanned_until, self.cost, self.round, self.is_resumed) = (None, 0, round, false);
    }

    /// Others take the room that there was before this queue has looked at all of its jobs. When there is room again it goes on here: those that
    /// it would have looked at next had no chance yet.
    pub(super) fn resume_here(&mut self, round: u64) {
        self.resume = self.resume.or(self.scanned_until.map(|resume_at| (resume_at, round)));
    }

    /// The first in turn that fits, taken out. `cost`: of this go, in moves; `newest`: the round that would begin now.
    pub(super) fn scan(&mut self, newest: ScanRound, cost: &mut u64, fits: &mut impl FnMut(u64) -> bool) -> QueueScan {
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
            let step_cost = if is_limited || is_known_not_to_fit || is_purged { 1 } else { FIT_TEST_COST };
            (*cost, self.cost) = (*cost + step_cost, self.cost.saturating_add(step_cost));
            if is_limited {
                // Back into the lane, where it waits for its user.
                self.remove_skipped(candidate.class, position);
                self.lanes.insert((candidate.user, position), (candidate.job, candidate.class));
            } else if !is_known_not_to_fit && !is_purged && fits(candidate.job) {
                self.remove(&candidate.user, candidate.class, position);
                if std::mem::take(&mut self.is_resumed) {
                    // Those before it have waited for long enough.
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

    /// Those that are to be taken out, in no order that means anything.
    pub(super) fn purged(&self) -> impl Iterator<Item = u64> {
        let in_lanes = self.lanes.iter().map(|((_, position), (job, _))| (position, *job));
        let skipped = self.skipped.iter().map(|((_, position), (job, _))| (position, *job));
        in_lanes.chain(skipped).filter(|((_, arrival), _)| *arrival <= self.purged).map(|(_, job)| job)
    }

    /// What must always hold, or what does not.
    pub(super) fn check(&self) -> Result<(), String> {
        ensure(self.waiting == (self.lanes.len() + self.skipped.len()) as u64, "waiting jobs are miscounted")?;
        ensure(self.running_total == self.running.values().sum::<u64>(), "running jobs are miscounted")?;
        let mut waiting_of = OrdMap::new();
        let users = self.lanes.keys().map(|(user, _)| user).chain(self.skipped.values().map(|(_, user)| user));
        users.for_each(|user| adjust_count(&mut waiting_of, user, 1));
        ensure(waiting_of == self.waiting_of, "a user's waiting jobs are miscounted")?;
        ensure(self.running.values().all(|running| *running > 0), "a user with no job is kept")?;
        let mut heads = OrdMap::new();
        for (user, position) in self.lanes.keys().filter(|(user, _)| self.may_run(user)) {
            heads.extend(self.head(user).filter(|(first, _)| first == position));
        }
        ensure(heads == self.heads, "what is offered is not the first of each lane")?;
        let mut class_heads = OrdMap::new();
        for (class, position) in
            self.skipped.keys().filter(|(class, position)| self.first_skipped(*class) == Some(*position))
        {
            class_heads.insert(*position, *class);
        }
        ensure(class_heads == self.class_heads, "not the first of each kind is looked at")
    }
}

/// So many more of a user's, or fewer. Who has none is not kept.
fn adjust_count(all: &mut OrdMap<Arc<str>, u64>, user: &Arc<str>, delta: i64) {
    match all.get(user).copied().unwrap_or(0).saturating_add_signed(delta) {
        0 => all.remove(user),
        now => all.insert(Arc::clone(user), now),
    };
}

pub(super) fn ensure(condition: bool, violation: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(violation.to_owned()) }
}
