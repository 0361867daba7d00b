//! Schedules of jobs and plans: `at=` a time, `every=` an interval or a cron expression, and missed runs.
//!
//! Times are wall time, in milliseconds since the Unix epoch. The submitter computes due times and puts them in the
//! log; [`cron`] explains why. `at=` alone fires once. `every=10m` first fires after ten minutes, or at `at=`,
//! and then every ten minutes from that point, however late a run was. With a cron expression, `at=` is the earliest
//! time at which it may fire.

pub mod cron;

use crate::support::keyword_enum::words;
use blixard_text::attrs::{quote, shown};
use blixard_text::{Refusal, duration, time};
use blixard_util::mutants::{Mutant, injected};
use cron::{Cron, HORIZON_YEARS};
use serde::{Deserialize, Serialize};
use std::fmt;

pub const INTERVAL_MS_MIN: u64 = 1_000;
/// The longest interval, and how far ahead `at=` may be.
pub const AHEAD_MS_MAX: u64 = HORIZON_YEARS as u64 * 365 * 86_400_000;
/// A run noticed up to this late does not count as missed. A leader election takes seconds.
pub const LATE_MS_MAX: u64 = 60_000;
/// The most missed runs that are caught up at once.
pub const CATCH_UP_RUNS_MAX: usize = 100;

words!(
    /// `missed=`: the policy for runs that were due while no node could start them, or while `overlap=no` delayed them.
    #[derive(Default)]
    MissedPolicy: "policy for missed runs" {
        /// Skip them.
        Skip = "skip",
        /// Coalesce them into one run.
        #[default]
        Once = "once",
        /// Catch up on each of them.
        All = "all",
    }
);

words!(
    /// `overlap=`: whether a run may start before the previous one has finished.
    #[derive(Default)]
    OverlapPolicy: "policy for overlapping runs" {
        /// It may not, and counts as missed.
        #[default]
        No = "no",
        Yes = "yes",
    }
);

/// `every=`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recurrence {
    /// In milliseconds.
    Interval(u64),
    Cron(Cron),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSchedule {
    /// The first run or, with a cron expression, the earliest possible one.
    at_ms: Option<u64>,
    every: Option<Recurrence>,
    missed: MissedPolicy,
    overlap: OverlapPolicy,
}

/// The runs to start now, and the schedule's new position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueRuns {
    /// The scheduled times of the runs to start, oldest first; at most [`CATCH_UP_RUNS_MAX`].
    pub runs_ms: Vec<u64>,
    /// All runs due up to this time have been started or skipped. Pass it to the next call.
    pub done_ms: u64,
    /// When to call again; None if no further run is scheduled. It is now if more runs must be caught up. If
    /// `overlap=no` delays a run, also call again when the current run finishes.
    pub next_ms: Option<u64>,
}

impl JobSchedule {
    /// Parses `at=` and `every=` (EINVAL). Returns None if neither is given.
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
                return Err(Refusal::invalid(format!("invalid at={at}: it is in the past; the time is now {now}")));
            }
            (Some(Recurrence::Interval(interval_ms)), None) => Some(now_ms.saturating_add(*interval_ms)),
            (_, at_ms) => at_ms,
        };
        Ok(Some(JobSchedule { at_ms, every, missed, overlap }))
    }

    /// The value of `every=`, without quotes.
    pub fn every_text(&self) -> Option<String> {
        Some(match self.every.as_ref()? {
            Recurrence::Interval(interval_ms) => duration::print(*interval_ms),
            Recurrence::Cron(cron) => cron.to_string(),
        })
    }

    /// The first occurrence strictly after `ms`, if any.
    pub fn next_after(&self, ms: u64) -> Option<u64> {
        let first_ms = self.at_ms.unwrap_or(0);
        match &self.every {
            Some(Recurrence::Cron(cron)) => cron.next_after(ms.max(first_ms.saturating_sub(1))),
            _ if ms < first_ms => Some(first_ms),
            None => None,
            Some(Recurrence::Interval(interval_ms)) => next_in_interval(first_ms, *interval_ms, ms),
        }
    }

    /// Moves the start of an interval back with the wall time, unless a user has chosen a later one.
    pub(super) fn rewind(&mut self, old_ms: u64, new_ms: u64) {
        if let (Some(Recurrence::Interval(interval_ms)), Some(at_ms)) = (&self.every, self.at_ms)
            && (new_ms..=old_ms.saturating_add(*interval_ms)).contains(&at_ms)
        {
            self.at_ms = next_in_interval(at_ms, *interval_ms, new_ms);
        }
    }

    /// True if a run must wait for the previous one to finish.
    pub(super) fn forbids_overlap(&self) -> bool {
        self.overlap == OverlapPolicy::No
    }

    /// The runs to start now, at most `limit`, given that all runs up to `done_ms` have been handled. `running` means
    /// that the last run has not finished.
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
        // Delayed runs, including those behind the run started here, are reconsidered when the current run finishes.
        let waits = is_delayed || (no_overlap && !runs_ms.is_empty());
        let next_ms = self.next_after(if waits { now_ms } else { done_ms });
        DueRuns { runs_ms, done_ms, next_ms: next_ms.map(|next| next.max(now_ms)) }
    }

    fn occurrences(&self, after_ms: u64, until_ms: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(self.next_after(after_ms), |last| self.next_after(*last))
            .take_while(move |due| *due <= until_ms)
    }

    /// The most recent due run, unless it is late enough to count as missed.
    fn latest(&self, done_ms: u64, now_ms: u64) -> Option<u64> {
        self.occurrences(done_ms.max(now_ms.saturating_sub(LATE_MS_MAX + 1)), now_ms).last()
    }
}

/// The first time after `ms` that is a whole number of intervals before or after `anchor_ms`.
pub(crate) fn next_in_interval(anchor_ms: u64, interval_ms: u64, ms: u64) -> Option<u64> {
    let phase_ms = anchor_ms.checked_rem(interval_ms)?;
    let latest_ms = ms.checked_add(interval_ms)?;
    Some(latest_ms - (latest_ms - phase_ms) % interval_ms)
}

/// Parses an interval, or anything that [`Cron::parse`] takes.
pub fn parse_every(text: &str, now_ms: u64) -> Result<Recurrence, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(format!("invalid every={}: {reason}", shown(text)));
    let Ok(interval_ms) = duration::parse(text) else {
        let is_meant_as_cron = text.trim().contains([' ', '\t', '@', ':']);
        return match Cron::parse(text, now_ms) {
            Err(_) if !is_meant_as_cron => Err(invalid(
                "expected an interval such as 10m, daily, a time such as 02:00, or a cron expression such as \
                 '30 2 * * 1-5 Europe/Berlin'",
            )),
            cron => cron.map(Recurrence::Cron),
        };
    };
    match interval_ms {
        ..INTERVAL_MS_MIN => Err(invalid(&format!("the minimum is {}", duration::print(INTERVAL_MS_MIN)))),
        INTERVAL_MS_MIN..=AHEAD_MS_MAX => Ok(Recurrence::Interval(interval_ms)),
        _ => Err(invalid(&format!("the maximum is {}", duration::print(AHEAD_MS_MAX)))),
    }
}

/// Parses an RFC 3339 time, or a duration from now.
fn parse_at(text: &str, now_ms: u64) -> Result<u64, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(format!("invalid at={}: {reason}", shown(text)));
    let from_now = duration::parse(text).ok().and_then(|ms| now_ms.checked_add(ms));
    let time = || text.parse::<jiff::Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    let at_ms = from_now.or_else(time);
    let at_ms = at_ms
        .ok_or_else(|| invalid("expected a time such as 2026-12-24T18:00:00Z, or a duration from now such as 10m"))?;
    if at_ms > now_ms.saturating_add(AHEAD_MS_MAX) {
        return Err(invalid(&format!("it must be at most {} from now", duration::print(AHEAD_MS_MAX))));
    }
    Ok(at_ms)
}

/// In the syntax of `new`. An interval always shows `at=`, so that a job created from this text fires at the same
/// times.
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
