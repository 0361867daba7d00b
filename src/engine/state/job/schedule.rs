//! When a job is due: `at=` a time, `every=` an interval or a cron expression, and what becomes of runs that were missed.
//!
//! Times are milliseconds since 1970 (UTC) of the cluster's clock. What is due when is computed where it is asked for, and
//! goes into the log as a time: see [`super::cron`] for why. `at=` alone is due once. `every=10m` is due first after ten
//! minutes, or at `at=`, and then each ten minutes from there, however late a run was. With a cron expression `at=` says
//! before when it is not due.

use super::cron::{Cron, HORIZON_YEARS};
use crate::engine::state::keyword_enum::words;
use crate::text::attrs::{quote, shown};
use crate::text::{Refusal, duration, time};
use crate::util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The shortest interval, in milliseconds.
pub const INTERVAL_MS_MIN: u64 = 1_000;
/// The longest interval, and the furthest `at=`, in milliseconds from now.
pub const AHEAD_MS_MAX: u64 = HORIZON_YEARS as u64 * 365 * 86_400_000;
/// A run that is noticed this much later than it was due is not missed yet, in milliseconds: a new leader takes seconds.
pub const LATE_MS_MAX: u64 = 60_000;
/// The most missed runs that are made up for at once.
pub const CATCH_UP_RUNS_MAX: usize = 100;

words!(
    /// `missed=`: what becomes of runs that were due while nobody could start them, or while `overlap=no` held them back.
    #[derive(Default)]
    MissedPolicy: "policy for missed runs" {
        /// They are left out.
        Skip = "skip",
        /// All of them together are one run.
        #[default]
        Once = "once",
        /// Each is made up for.
        All = "all",
    }
);

words!(
    /// `overlap=`: may a run begin while the one before it is not over?
    #[derive(Default)]
    OverlapPolicy: "policy for overlapping runs" {
        /// It may not: it counts as missed.
        #[default]
        No = "no",
        /// It may.
        Yes = "yes",
    }
);

/// `every=`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recurrence {
    /// This many milliseconds.
    Interval(u64),
    /// By the clock.
    Cron(Cron),
}

/// When a job is due.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSchedule {
    /// The first run, or, with a cron expression, the time before which there is none.
    at_ms: Option<u64>,
    every: Option<Recurrence>,
    missed: MissedPolicy,
    overlap: OverlapPolicy,
}

/// What is to be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueRuns {
    /// When each run that is to be started now was due, oldest first, at most [`CATCH_UP_RUNS_MAX`].
    pub runs_ms: Vec<u64>,
    /// All that was due until then is started or left out: what to ask with the next time.
    pub done_ms: u64,
    /// When to ask again; None: not because of the time. If there is more to make up for it is now, and if `overlap=no` holds
    /// something back it is also when the run ends.
    pub next_ms: Option<u64>,
}

impl JobSchedule {
    /// What `at=`, `every=`, `missed=` and `overlap=` say; None if neither of the first two is given.
    ///
    /// # Errors
    /// EINVAL: what is wrong, and what would be right.
    pub fn parse(
        at: Option<&str>,
        every: Option<&str>,
        missed: MissedPolicy,
        overlap: OverlapPolicy,
        now_ms: u64,
    ) -> Result<Option<JobSchedule>, Refusal> {
        let every = every.map(|text| parse_every(text, now_ms)).transpose()?;
        let at_ms = at.map(|text| parse_at(text, now_ms)).transpose()?;
        let at_ms = match (&every, at_ms) {
            (None, None) => return Ok(None),
            (None, Some(at_ms)) if at_ms <= now_ms => {
                let (at, now) = (time::rfc3339(at_ms), time::rfc3339(now_ms));
                return Err(Refusal::invalid(format!("invalid at={at}: it is past, now is {now}")));
            }
            (Some(Recurrence::Interval(interval_ms)), None) => Some(now_ms.saturating_add(*interval_ms)),
            (_, at_ms) => at_ms,
        };
        Ok(Some(JobSchedule { at_ms, every, missed, overlap }))
    }

    /// When it is due first after this time: strictly later. None: never again.
    pub fn next_after(&self, ms: u64) -> Option<u64> {
        let first_ms = self.at_ms.unwrap_or(0);
        match &self.every {
            Some(Recurrence::Cron(cron)) => cron.next_after(ms.max(first_ms.saturating_sub(1))),
            _ if ms < first_ms => Some(first_ms),
            None => None,
            Some(Recurrence::Interval(interval_ms)) => {
                let since_last = ms.saturating_sub(first_ms).checked_rem(*interval_ms)?;
                ms.checked_add(interval_ms.saturating_sub(since_last))
            }
        }
    }

    /// Does a run begin only when the one before it is over?
    pub(super) fn forbids_overlap(&self) -> bool {
        self.overlap == OverlapPolicy::No
    }

    /// What is to be started now, at most so many, if all that was due until `done_ms` is dealt with. `running`: the last run is not over.
    pub fn due(&self, done_ms: u64, now_ms: u64, running: bool, limit: usize) -> DueRuns {
        let no_overlap = self.forbids_overlap();
        let is_delayed = running && no_overlap;
        let done_ms = done_ms.min(now_ms);
        let runs_ms = match self.missed {
            _ if is_delayed => Vec::new(),
            MissedPolicy::Skip => self.latest(done_ms, now_ms).into_iter().collect(),
            MissedPolicy::Once => {
                let first = || self.next_after(done_ms).filter(|due| *due <= now_ms);
                self.latest(done_ms, now_ms).or_else(first).into_iter().collect()
            }
            MissedPolicy::All => {
                self.occurrences(done_ms, now_ms).take(if no_overlap { 1 } else { limit }).collect::<Vec<_>>()
            }
        };
        let done_ms = match self.missed {
            MissedPolicy::Skip => now_ms,
            _ if is_delayed => done_ms,
            MissedPolicy::Once => now_ms,
            MissedPolicy::All if injected(Mutant::RunMissed) => now_ms,
            MissedPolicy::All if runs_ms.len() >= limit || no_overlap => runs_ms.last().copied().unwrap_or(now_ms),
            MissedPolicy::All => now_ms,
        };
        // What is held back, and what waits for the run that is started here, comes up when that run ends.
        let waits = is_delayed || (no_overlap && !runs_ms.is_empty());
        let next_ms = self.next_after(if waits { now_ms } else { done_ms });
        DueRuns { runs_ms, done_ms, next_ms: next_ms.map(|next| next.max(now_ms)) }
    }

    fn occurrences(&self, after_ms: u64, until_ms: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(self.next_after(after_ms), |last| self.next_after(*last))
            .take_while(move |due| *due <= until_ms)
    }

    /// The last that was due, if it is not missed yet.
    fn latest(&self, done_ms: u64, now_ms: u64) -> Option<u64> {
        self.occurrences(done_ms.max(now_ms.saturating_sub(LATE_MS_MAX + 1)), now_ms).last()
    }
}

fn parse_every(text: &str, now_ms: u64) -> Result<Recurrence, Refusal> {
    // A duration is one word, an expression of one word begins with '@'.
    if text.trim().contains([' ', '\t']) || text.starts_with('@') {
        return Cron::parse(text, now_ms).map(Recurrence::Cron);
    }
    let invalid = |reason: &str| Refusal::invalid(format!("invalid every={}: {reason}", shown(text)));
    let interval_ms = duration::parse(text)
        .map_err(|_| invalid("it is an interval as 10m, or a cron expression as '30 2 * * 1-5 Europe/Berlin'"))?;
    match interval_ms {
        ..INTERVAL_MS_MIN => Err(invalid(&format!("{} is the least", duration::print(INTERVAL_MS_MIN)))),
        INTERVAL_MS_MIN..=AHEAD_MS_MAX => Ok(Recurrence::Interval(interval_ms)),
        _ => Err(invalid(&format!("{} is the most", duration::print(AHEAD_MS_MAX)))),
    }
}

/// A time (RFC 3339), or a duration from now.
fn parse_at(text: &str, now_ms: u64) -> Result<u64, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(format!("invalid at={}: {reason}", shown(text)));
    let from_now = duration::parse(text).ok().and_then(|ms| now_ms.checked_add(ms));
    let time = || text.parse::<jiff::Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    let at_ms = from_now.or_else(time);
    let at_ms = at_ms.ok_or_else(|| invalid("it is a time as 2026-12-24T18:00:00Z, or a duration from now as 10m"))?;
    if at_ms > now_ms.saturating_add(AHEAD_MS_MAX) {
        return Err(invalid(&format!("{} from now is the most", duration::print(AHEAD_MS_MAX))));
    }
    Ok(at_ms)
}

/// As `new` takes it. An interval has its `at=` even if none was written: the twin keeps step.
impl fmt::Display for JobSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at_ms.map(|at_ms| format!("at={} ", time::rfc3339(at_ms))).unwrap_or_default();
        let every = match &self.every {
            None => String::new(),
            Some(Recurrence::Interval(interval_ms)) => format!("every={} ", duration::print(*interval_ms)),
            Some(Recurrence::Cron(cron)) => format!("every={} ", quote(&cron.to_string())),
        };
        write!(f, "{at}{every}missed={} overlap={}", self.missed, self.overlap)
    }
}
