//! Adjusts the times of jobs to a step of the [clocks](crate::clocks).

use super::lifecycle::store_job;
use crate::clocks::Step;
use crate::transaction::Transaction;
use crate::{EventKind, Job, JobSpec};

/// Saves the results, start times and deadlines that date from the minutes before the step, and that it has passed.
pub(crate) fn postpone_jobs(tx: &mut Transaction<'_>, step: Step) {
    let now_ms = tx.cx.now.millis();
    for job in tx.state.jobs.clone().iter() {
        if job.state.is_final() {
            if step.was_held_at(job.changed.millis()) && job.due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
                // A result is kept from the job's last change.
                store_job(tx, Job::clone(job), EventKind::Set);
            }
        } else if step.was_held_at(job.created.millis()) && job.due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            let postponed = |ms: u64| if ms <= now_ms { ms + step.by_ms } else { ms };
            let spec = JobSpec { deadline_ms: job.spec.deadline_ms.map(postponed), ..JobSpec::clone(&job.spec) };
            let not_before_ms = job.not_before_ms.map(postponed);
            store_job(tx, Job { spec: spec.into(), not_before_ms, ..Job::clone(job) }, EventKind::Set);
        }
    }
}

/// Continues every schedule from the new wall time.
pub(crate) fn rebase_schedules(tx: &mut Transaction<'_>, old_ms: u64, new_ms: u64) {
    for job in tx.state.jobs.clone().iter().filter(|job| job.scheduled_ms().is_some()) {
        let mut spec = JobSpec::clone(&job.spec);
        if let Some(schedule) = &mut spec.schedule {
            schedule.rewind(old_ms, new_ms);
        }
        let mut job = Job { spec: spec.into(), ..Job::clone(job) };
        job.schedule_from(new_ms);
        store_job(tx, job, EventKind::Set);
    }
}
