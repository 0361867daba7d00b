//! `retry dependents=yes`: retries a job, and then the jobs that its failure has cancelled, directly or through others.

use super::access::{check_control, check_target_vm_access};
use super::arrays::retry_array;
use super::lifecycle::{apply_job_change, charge_job_changes};
use super::retry::retry_job;
use crate::transaction::Transaction;
use crate::{InputMode, Job, JobId, JobState, JobStopReason, Jobs, Reply};
use blixard_text::Refusal;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Job {
    pub(super) fn was_cancelled_by_dependency(&self) -> bool {
        self.stop_reason == Some(JobStopReason::DependencyFailed)
    }
}

impl Jobs {
    /// True if a dependency has cancelled the job or array while its input was open. A write then leaves a gap.
    pub fn was_cancelled_with_open_input(&self, id: JobId) -> bool {
        let (Some(job), Some(input)) = (self.get(id), self.input(id)) else { return false };
        // The dependencies of an array are those of each member.
        let dependent = job.members().find_map(|member| self.get(member)).unwrap_or(job);
        job.state.is_final() && dependent.was_cancelled_by_dependency() && !input.is_closed()
    }
}

pub(super) fn retry_with_dependents(tx: &mut Transaction<'_>, mut job: Job) -> Result<Reply, Refusal> {
    // After a plain `retry`, only the dependents are left to do. If there are none, the retry below is refused.
    if !job.state.may_be_retried() && retry_dependents(tx, &job)? > 0 {
        return Ok(Reply::Done);
    }
    let change = if job.array.is_some() { retry_array(tx, &mut job)? } else { retry_job(tx, &mut job)? };
    apply_job_change(tx, job.clone(), change);
    retry_dependents(tx, &job)?;
    Ok(Reply::Done)
}

/// Returns the number of jobs that were retried.
fn retry_dependents(tx: &mut Transaction<'_>, root: &Job) -> Result<usize, Refusal> {
    let mut revived: BTreeSet<JobId> = root.members().chain([root.id]).chain(root.array_parent()).collect();
    let cancelled: Vec<Arc<Job>> =
        tx.state.jobs.after(root.id).filter(|job| job.was_cancelled_by_dependency()).cloned().collect();
    let mut count = 0;
    // A job has a higher ID than its dependencies, so one pass reaches the end of every chain.
    for job in cancelled {
        if !job.spec.after.iter().any(|id| revived.contains(id)) || !may_revive(tx, &job) {
            continue;
        }
        check_has_input(tx, &job)?;
        charge_job_changes(tx, job.spec.after.len())?;
        let mut job = Job::clone(&job);
        let change = retry_job(tx, &mut job)?;
        revived.insert(job.id);
        revived.extend(job.array_parent());
        apply_job_change(tx, job, change);
        count += 1;
    }
    Ok(count)
}

/// A job that was cancelled during the upload of its input would wait for the rest for ever.
fn check_has_input(tx: &Transaction<'_>, job: &Job) -> Result<(), Refusal> {
    let holder = job.input_holder();
    let lacks_input = match (job.spec.input, tx.state.jobs.input(holder)) {
        (InputMode::None, _) => false,
        (_, None) => true,
        // Standard input may stay open on purpose.
        (mode, Some(input)) => mode == InputMode::Files && !input.is_closed(),
    };
    if lacks_input {
        return Err(Refusal::busy(format!(
            "job {holder} cannot be retried: it was cancelled before its input had arrived, or that was not \
             kept; delete it, retry again, and then submit it anew"
        )));
    }
    Ok(())
}

fn may_revive(tx: &Transaction<'_>, job: &Job) -> bool {
    // A retried job ignores its ended dependencies, so it would run in spite of a second failure.
    let has_failed = |id: &JobId| tx.state.jobs.state_of(*id).is_some_and(JobState::may_be_retried);
    if job.spec.after.iter().any(has_failed) {
        return false;
    }
    // Anyone may depend on a job, and must not thereby keep its owner from retrying it.
    check_control(tx, job.id).is_ok() && check_target_vm_access(tx, job.spec.vm).is_ok()
}
