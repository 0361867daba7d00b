//! The risks of recurring jobs.

use crate::warning::Warning;
use blixard_engine_state::{Job, State};

/// How long a run may delay the next one, however rare the schedule is.
const DELAY_MS_MAX: u64 = 3_600_000;
/// A single failure between successes is ordinary.
const FAILED_RUNS_MIN: u32 = 2;

pub(super) fn blocked(state: &State, job: &Job) -> Option<Warning> {
    // A timeout that the user or a route has chosen ends the run in time. The default may take a day.
    let default_timeout_ms = job.runs.as_ref()?.request.default_timeout_ms;
    if job.state.is_final() || job.spec.timeout_ms != default_timeout_ms {
        return None;
    }
    let run = state.blocking_run(job)?;
    let schedule = job.spec.schedule.as_ref()?;
    let due_ms = schedule.next_after(job.runs.as_ref()?.done_ms)?;
    let has_missed_two = schedule.next_after(due_ms).is_some_and(|next_ms| next_ms <= state.wall_ms());
    if !has_missed_two && state.wall_ms() < due_ms.saturating_add(DELAY_MS_MAX) {
        return None;
    }
    Some(Warning::new(
        format!("no further run starts, because job {run} has not ended"),
        format!("run 'blixard cancel {run}' if it hangs; a schedule with a short timeout= does that itself"),
    ))
}

pub(super) fn failing(_state: &State, job: &Job) -> Option<Warning> {
    let runs = job.runs.as_ref()?;
    let has_only_failed = runs.failed_runs > 0 && u64::from(runs.failed_runs) >= runs.created;
    if job.state.is_final() || runs.failed_runs < FAILED_RUNS_MIN && !has_only_failed {
        return None;
    }
    let cause = match runs.failed_runs {
        1 => "its only run has failed".to_owned(),
        count => format!("its last {count} runs have failed"),
    };
    Some(Warning::new(cause, format!("its latest run is job {}", runs.last?)))
}
