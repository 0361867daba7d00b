//! One queue: the jobs that wait in it, in their turn, and what holds them up.
//!
//! **Turn.** A job that waits gains a level of priority in each [`LEVEL_MS`]. All jobs age alike, so of two jobs the same one
//! is always first: the order is by the time at which each was pushed, less what its priority is worth, and never has to be
//! made anew. A job of priority 0 is passed by no job that is pushed 9 × [`LEVEL_MS`] after it, so none is left behind for ever by its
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
use crate::util::mutants::{Mutant, planted};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use settings::Settings;
use std::ops::Bound;
use std::sync::Arc;

/// A job that waits this long gains a level of priority, in milliseconds of the cluster's time.
pub const LEVEL_MS: u64 = 60_000;
/// Jobs that are looked at in one go, over all queues: what is left is looked at with the next entry.
pub const LOOKED_AT_MAX: u64 = 64;
/// So many jobs are set aside unasked, or taken back, for the cost of a look at one.
pub const MOVES_A_LOOK: u64 = 16;
/// What one go may cost, in moves.
pub(super) const GO: u64 = LOOKED_AT_MAX * MOVES_A_LOOK;
/// One start, in the units of the bucket that bounds the starts in a second.
const START: u64 = 1_000;

/// What a job wants of a node, as a number: of two with the same either both fit, or neither.
pub type Wishes = u64;

/// Where a job stands: (milliseconds, order of arrival), the least is first.
pub(super) type Turn = (u64, u64);

/// The turn of a job.
pub(super) fn turn(pushed_ms: u64, priority: u8, arrival: u64) -> Turn {
    (turn_ms(pushed_ms, priority), arrival)
}

/// When a job of this priority is where one of the highest begins, in milliseconds: nothing that is pushed later is before it.
pub(super) fn turn_ms(pushed_ms: u64, priority: u8) -> u64 {
    pushed_ms.saturating_add(u64::from(PRIORITY_MAX.saturating_sub(priority)) * LEVEL_MS)
}

/// A job, and whose it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) job: u64,
    pub(super) wishes: Wishes,
    pub(super) user: Arc<str>,
}

/// Starts that are still free in this second: a bucket that fills with time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Bucket {
    /// In thousandths of a start.
    filled: u64,
    /// When that was so, in milliseconds.
    at_ms: u64,
}

impl Bucket {
    fn at(self, per_second: u64, now_ms: u64) -> Bucket {
        let since_ms = now_ms.saturating_sub(self.at_ms);
        // So many starts in 1,000 ms are as many thousandths in each.
        let filled = self.filled.saturating_add(per_second.saturating_mul(since_ms)).min(per_second * START);
        Bucket { filled, at_ms: self.at_ms.max(now_ms) }
    }

    /// When the next start is free.
    fn free_ms(self, per_second: u64) -> u64 {
        self.at_ms.saturating_add(START.saturating_sub(self.filled).div_ceil(per_second))
    }
}

/// A round of looks: it begins when there may be more room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Round {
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
    At(u64),
    /// It would have, if there were more room.
    NoRoom,
    /// Nothing waits, or it is at its limits, or paused.
    Idle,
}

/// What a look at a queue has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Look {
    /// This one is to begin.
    Found(Candidate),
    /// Nothing fits.
    Nothing,
    /// It has looked at as many as it may.
    Enough,
}

/// One queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Queue {
    settings: Settings,
    /// Its place among the queues: [`super::queues`].
    pub(super) pass: u64,
    /// The time that it waits for there.
    pub(super) at_ms: Option<u64>,
    bucket: Bucket,
    /// How many wait.
    waiting: u64,
    /// How many of them are whose.
    waiting_of: OrdMap<Arc<str>, u64>,
    /// How many run, of each user who has any.
    running: OrdMap<Arc<str>, u64>,
    running_in_all: u64,
    /// The jobs of each user that are not passed over, and their wishes.
    lanes: OrdMap<(Arc<str>, Turn), (u64, Wishes)>,
    /// The first of each lane whose user may run one more.
    heads: OrdMap<Turn, Candidate>,
    /// Those that did not fit when they, or others with the same wishes, were looked at.
    passed: OrdMap<(Wishes, Turn), (u64, Arc<str>)>,
    /// The first of those with the same wishes.
    firsts: OrdMap<Turn, Wishes>,
    /// Of these, the ones until here have been looked at in this round.
    looked_until: Option<Turn>,
    /// What this round has cost, in moves.
    cost: u64,
    /// Others have begun a job when this queue had looked until here, and found none; and how often there had been more room by then.
    resume: Option<(Turn, u64)>,
    /// It has gone on there, and begun nothing since.
    is_resumed: bool,
    /// Those that came up to this one are to be taken out, and don't begin any more.
    purged: u64,
    /// Which round it is.
    round: Round,
}

impl Queue {
    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn waiting(&self) -> u64 {
        self.waiting
    }

    pub(super) fn waiting_of(&self, user: &str) -> u64 {
        self.waiting_of.get(user).copied().unwrap_or(0)
    }

    pub(super) fn running(&self) -> u64 {
        self.running_in_all
    }

    pub(super) fn running_of(&self, user: &str) -> u64 {
        self.running.get(user).copied().unwrap_or(0)
    }

    /// Is there nothing to remember of it?
    pub(super) fn is_forgettable(&self) -> bool {
        self.settings == Settings::default() && self.waiting == 0 && self.running_in_all == 0
    }

    /// It costs as much as there are users with jobs in it, if it is about them.
    pub(super) fn set(&mut self, settings: Settings, now_ms: u64) {
        if let (Some(before), Some(_)) = (self.settings.per_second, settings.per_second) {
            self.bucket = self.bucket.at(before, now_ms);
        }
        let before = std::mem::replace(&mut self.settings, settings);
        if before.per_user_max == settings.per_user_max {
            return;
        }
        self.heads = OrdMap::new();
        let mut after = self.lanes.get_min().map(|((user, _), _)| Arc::clone(user));
        while let Some(user) = after {
            self.offer(&user);
            let end = (Bound::Excluded((Arc::clone(&user), (u64::MAX, u64::MAX))), Bound::Unbounded);
            after = self.lanes.range(end).next().map(|((user, _), _)| Arc::clone(user));
        }
    }

    pub(super) fn push(&mut self, new: Candidate, turn: Turn) {
        self.withdraw(&new.user);
        self.lanes.insert((Arc::clone(&new.user), turn), (new.job, new.wishes));
        self.waiting = self.waiting.saturating_add(1);
        count(&mut self.waiting_of, &new.user, 1);
        self.offer(&new.user);
    }

    /// Takes a job out that waits.
    pub(super) fn remove(&mut self, user: &Arc<str>, wishes: Wishes, turn: Turn) {
        self.withdraw(user);
        let was_there = self.lanes.remove(&(Arc::clone(user), turn)).is_some() || self.take_passed(wishes, turn);
        if was_there {
            self.waiting = self.waiting.saturating_sub(1);
            count(&mut self.waiting_of, user, -1);
        }
        self.offer(user);
    }

    pub(super) fn started(&mut self, user: &Arc<str>, now_ms: u64) {
        self.withdraw(user);
        count(&mut self.running, user, 1);
        self.running_in_all = self.running_in_all.saturating_add(1);
        if let Some(per_second) = self.settings.per_second {
            self.bucket = self.bucket.at(per_second, now_ms);
            self.bucket.filled = self.bucket.filled.saturating_sub(START);
        }
        self.offer(user);
    }

    pub(super) fn ended(&mut self, user: &Arc<str>) {
        self.withdraw(user);
        count(&mut self.running, user, -1);
        self.running_in_all = self.running_in_all.saturating_sub(1);
        self.offer(user);
    }

    fn may_run(&self, user: &str) -> bool {
        self.settings.per_user_max.is_none_or(|most| self.running_of(user) < most) || planted(Mutant::QueueUserMax)
    }

    /// The first of a user's lane.
    fn head(&self, user: &Arc<str>) -> Option<(Turn, Candidate)> {
        let lane = (Arc::clone(user), (0, 0))..=(Arc::clone(user), (u64::MAX, u64::MAX));
        let candidate = |(job, wishes): (u64, Wishes)| Candidate { job, wishes, user: Arc::clone(user) };
        self.lanes.range(lane).next().map(|((_, turn), first)| (*turn, candidate(*first)))
    }

    /// Before something of this user changes.
    fn withdraw(&mut self, user: &Arc<str>) {
        if let Some((turn, _)) = self.head(user) {
            self.heads.remove(&turn);
        }
    }

    /// After it.
    fn offer(&mut self, user: &Arc<str>) {
        if self.may_run(user)
            && let Some((turn, candidate)) = self.head(user)
        {
            self.heads.insert(turn, candidate);
        }
    }

    /// Is there something to look at, where room has grown `round` times?
    pub(super) fn readiness(&self, round: u64, now_ms: u64) -> Readiness {
        let running_max = self.settings.running_max.filter(|_| !planted(Mutant::QueueRunningMax));
        let full = running_max.is_some_and(|most| self.running_in_all >= most);
        let paused = self.settings.paused && !planted(Mutant::QueueGoesOn);
        if paused || full || self.waiting == 0 {
            return Readiness::Idle;
        }
        let again = round != self.round.number && !self.passed.is_empty();
        if self.heads.is_empty() && self.next_passed().is_none() && !again {
            return if self.passed.is_empty() { Readiness::Idle } else { Readiness::NoRoom };
        }
        let per_second = self.settings.per_second.filter(|_| !planted(Mutant::QueuePerSecond));
        let Some(per_second) = per_second else { return Readiness::Ready };
        match self.bucket.at(per_second, now_ms).free_ms(per_second) {
            free_ms if free_ms <= now_ms => Readiness::Ready,
            free_ms => Readiness::At(free_ms),
        }
    }

    /// The first of those that were passed over, with these wishes.
    fn first_passed(&self, wishes: Wishes) -> Option<Turn> {
        self.passed.range((wishes, (0, 0))..=(wishes, (u64::MAX, u64::MAX))).next().map(|((_, turn), _)| *turn)
    }

    /// False: it was none of them.
    fn take_passed(&mut self, wishes: Wishes, turn: Turn) -> bool {
        let was_there = self.passed.remove(&(wishes, turn)).is_some();
        if self.firsts.remove(&turn).is_some() {
            self.firsts.extend(self.first_passed(wishes).map(|first| (first, wishes)));
        }
        was_there
    }

    fn next_passed(&self) -> Option<(Turn, Candidate)> {
        let from = self.looked_until.map_or(Bound::Unbounded, Bound::Excluded);
        let (turn, wishes) = self.firsts.range((from, Bound::Unbounded)).next()?;
        let (job, user) = self.passed.get(&(*wishes, *turn))?;
        Some((*turn, Candidate { job: *job, wishes: *wishes, user: Arc::clone(user) }))
    }

    /// Has one with these wishes not fitted in this round?
    fn fits_nowhere(&self, wishes: Wishes) -> bool {
        self.first_passed(wishes).is_some_and(|first| Some(first) <= self.looked_until)
    }

    fn begin(&mut self, round: Round) {
        (self.looked_until, self.cost, self.round, self.is_resumed) = (None, 0, round, false);
    }

    /// Others take the room that there was before this queue has looked at all of its jobs. When there is room again it goes on here: those that
    /// it would have looked at next had no chance yet.
    pub(super) fn resume_here(&mut self, round: u64) {
        self.resume = self.resume.or(self.looked_until.map(|here| (here, round)));
    }

    /// The first in turn that fits, taken out. `cost`: of this go, in moves; `newest`: the round that would begin now.
    pub(super) fn look(&mut self, newest: Round, cost: &mut u64, fits: &mut impl FnMut(u64) -> bool) -> Look {
        if self.round.number != newest.number {
            match self.resume {
                Some((here, since)) if since != newest.number => {
                    (self.looked_until, self.cost, self.resume, self.is_resumed) = (Some(here), GO, None, true);
                }
                None if self.cost < GO => self.begin(newest),
                _ => {}
            }
        }
        while *cost < GO {
            let head = self.heads.get_min().map(|(turn, candidate)| (*turn, candidate.clone()));
            let (first, was_passed) = match (head, self.next_passed()) {
                (Some(head), Some(passed)) if passed.0 < head.0 => (Some(passed), true),
                (None, passed) => (passed, true),
                (head, _) => (head, false),
            };
            let is_over = first.as_ref().is_none_or(|((_, arrival), _)| *arrival > self.round.arrivals);
            if is_over && self.round.number != newest.number {
                self.begin(newest);
                continue;
            }
            let Some((turn, candidate)) = first else { return Look::Nothing };
            let is_limited = was_passed && !self.may_run(&candidate.user);
            let is_known = !was_passed && self.fits_nowhere(candidate.wishes);
            let is_purged = turn.1 <= self.purged;
            let costs = if is_limited || is_known || is_purged { 1 } else { MOVES_A_LOOK };
            (*cost, self.cost) = (*cost + costs, self.cost.saturating_add(costs));
            if is_limited {
                // Back into the lane, where it waits for its user.
                self.take_passed(candidate.wishes, turn);
                self.lanes.insert((candidate.user, turn), (candidate.job, candidate.wishes));
            } else if !is_known && !is_purged && fits(candidate.job) {
                self.remove(&candidate.user, candidate.wishes, turn);
                if std::mem::take(&mut self.is_resumed) {
                    // Those before it have waited for long enough.
                    self.cost = 0;
                }
                return Look::Found(candidate);
            } else {
                self.looked_until = self.looked_until.max(Some(turn));
                if !was_passed {
                    self.pass_over(turn, candidate);
                }
            }
        }
        Look::Enough
    }

    fn pass_over(&mut self, turn: Turn, candidate: Candidate) {
        self.withdraw(&candidate.user);
        self.lanes.remove(&(Arc::clone(&candidate.user), turn));
        self.offer(&candidate.user);
        let first = self.first_passed(candidate.wishes);
        if first.is_none_or(|first| turn < first) {
            first.map(|first| self.firsts.remove(&first));
            self.firsts.insert(turn, candidate.wishes);
        }
        self.passed.insert((candidate.wishes, turn), (candidate.job, candidate.user));
    }

    pub(super) fn purge(&mut self, arrivals: u64) {
        self.purged = arrivals;
    }

    /// Those that are to be taken out, in no order that means anything.
    pub(super) fn purged(&self) -> impl Iterator<Item = u64> {
        let in_lanes = self.lanes.iter().map(|((_, turn), (job, _))| (turn, *job));
        let passed = self.passed.iter().map(|((_, turn), (job, _))| (turn, *job));
        in_lanes.chain(passed).filter(|((_, arrival), _)| *arrival <= self.purged).map(|(_, job)| job)
    }

    /// What must always hold, or what does not.
    pub(super) fn check(&self) -> Result<(), String> {
        holds(self.waiting == (self.lanes.len() + self.passed.len()) as u64, "waiting jobs are miscounted")?;
        holds(self.running_in_all == self.running.values().sum::<u64>(), "running jobs are miscounted")?;
        let mut waiting_of = OrdMap::new();
        let users = self.lanes.keys().map(|(user, _)| user).chain(self.passed.values().map(|(_, user)| user));
        users.for_each(|user| count(&mut waiting_of, user, 1));
        holds(waiting_of == self.waiting_of, "a user's waiting jobs are miscounted")?;
        holds(self.running.values().all(|running| *running > 0), "a user with no job is kept")?;
        let mut offered = OrdMap::new();
        for (user, turn) in self.lanes.keys().filter(|(user, _)| self.may_run(user)) {
            offered.extend(self.head(user).filter(|(first, _)| first == turn));
        }
        holds(offered == self.heads, "what is offered is not the first of each lane")?;
        let mut firsts = OrdMap::new();
        for (wishes, turn) in self.passed.keys().filter(|(wishes, turn)| self.first_passed(*wishes) == Some(*turn)) {
            firsts.insert(*turn, *wishes);
        }
        holds(firsts == self.firsts, "not the first of each kind is looked at")
    }
}

/// So many more of a user's, or fewer. Who has none is not kept.
fn count(all: &mut OrdMap<Arc<str>, u64>, user: &Arc<str>, more: i64) {
    match all.get(user).copied().unwrap_or(0).saturating_add_signed(more) {
        0 => all.remove(user),
        now => all.insert(Arc::clone(user), now),
    };
}

pub(super) fn holds(holds: bool, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}
