//! The `retry` verb: runs a finished job again, and reopens the array that it belongs to.

use super::JobChange;
use super::lifecycle::store_job;
use crate::transaction::Transaction;
use crate::{DependencyCondition, EventKind, InputMode, Job, JobId, JobState, JobStopReason};
use blixard_text::Refusal;

/// Retries a job. It waits for its unfinished dependencies and ignores the finished ones.
pub(crate) fn retry_job(tx: &mut Transaction<'_>, job: &mut Job) -> Result<JobChange, Refusal> {
    job.array_parent().map_or(Ok(()), |array| tx.state.jobs.check_dependents_notified(array))?;
    let was = job.state;
    let change = retry_without_parent(tx, job)?;
    reopen_array_parent(tx, job, was);
    Ok(change)
}

/// Like [`retry_job`], but does not update the array parent.
pub(super) fn retry_without_parent(tx: &mut Transaction<'_>, job: &mut Job) -> Result<JobChange, Refusal> {
    tx.state.jobs.check_dependents_notified(job.id)?;
    tx.state.queues.check_isolation(&job.spec)?;
    check_input_is_kept(tx, job)?;
    let is_unfinished = |id: &&JobId| tx.state.jobs.is_unfinished(**id);
    let (unfinished, ended): (Vec<JobId>, Vec<JobId>) = job.spec.after.iter().partition(is_unfinished);
    // The outcome of a dependency that ran is ignored, because the user who retries knows it. A cancelled chain
    // must be retried in order, however.
    let never_started = |id: &&JobId| match tx.state.jobs.get(**id) {
        Some(job) => job.state == JobState::Cancelled && job.attempt == 0 && job.array.is_none(),
        None => tx.state.jobs.evicted(**id).is_some_and(|job| job.state == JobState::Cancelled && job.attempt == 0),
    };
    if let Some(first) = ended.iter().find(never_started)
        && job.spec.when == DependencyCondition::AllOk
        && job.state.may_be_retried()
    {
        return Err(Refusal::busy(format!(
            "job {} cannot be retried yet: its dependency, job {first}, was cancelled before it started; \
             retry that job first",
            job.id
        )));
    }
    if job.state.may_be_retried() {
        tx.state.check_may_queue(&job.owner, &job.spec, 1)?;
    }
    let change = job.retry(u32::try_from(unfinished.len()).unwrap_or(u32::MAX), tx.cx.now)?;
    if tx.state.jobs.input(job.input_holder()).is_some_and(|input| !input.is_closed()) {
        job.await_files(tx.rules());
    }
    let change = if job.awaits_files { JobChange::Changed(EventKind::Set) } else { change };
    if job.runs.as_ref().is_some_and(|runs| runs.done_ms > tx.state.wall_ms()) {
        job.schedule_from(tx.state.wall_ms());
    }
    tx.state.jobs.dependents.extend(unfinished.into_iter().map(|id| (id, job.id)));
    for id in ended {
        tx.state.jobs.dependents.remove(&(id, job.id));
    }
    Ok(change)
}

/// Checks that the job's input still exists, and that its owner's quota has room for it again.
pub(super) fn check_input_is_kept(tx: &Transaction<'_>, job: &Job) -> Result<(), Refusal> {
    let (jobs, holder) = (&tx.state.jobs, job.input_holder());
    if job.spec.input != InputMode::None && jobs.input(holder).is_none() && job.state.may_be_retried() {
        let fate = match job.stop_reason {
            Some(JobStopReason::InputFailed) => "could not be stored",
            _ if job.array.is_some() || job.was_cancelled_by_dependency() => "came too late, or is no longer stored",
            _ if job.run_of.is_some() => "was deleted with its schedule",
            _ => "was evicted to make space for other jobs",
        };
        let message = format!("job {} cannot be retried: its input {fate}; create a new job", job.id);
        return Err(Refusal::busy(message));
    }
    match jobs.get(holder) {
        Some(holder) => jobs.check_input_quota_for_retry(holder),
        None => Ok(()),
    }
}

/// Makes the parent wait again for a retried member that had finished in `previous_state`, even if the parent has
/// finished.
pub(super) fn reopen_array_parent(tx: &mut Transaction<'_>, job: &Job, previous_state: JobState) {
    let Some(array) = job.array_parent().and_then(|parent| tx.state.jobs.get(parent)).cloned() else { return };
    let (mut array, mut members) = (Job::clone(&array), array.array.unwrap_or_default());
    members.remove_outcome(previous_state);
    array.wait_again(members, array.unmet_deps + 1);
    tx.state.jobs.dependents.insert((job.id, array.id));
    store_job(tx, array, EventKind::Set);
}
