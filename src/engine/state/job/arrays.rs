//! Job arrays. `count=N` creates a parent job and N members. The members are ordinary jobs with an index, and their IDs
//! follow the parent's.
//!
//! The parent never runs on a node. It is pending until all members have finished and succeeds if they all did, so
//! waiting for the parent waits for the whole array. A verb written to the parent applies to every member.
//!
//! The parent holds the input, and every member reads all of it. The members and the input are kept until the parent
//! is deleted or expires, so a result that was ready early outlasts the slowest member.

use super::JobChange;
use super::admission::{insert_job, new_job_id};
use super::eviction::recall::not_recalled;
use super::lifecycle::{change_each_job, charge_job_changes, remove_members, store_job};
use super::retry::{check_input_is_kept, retry_without_parent};
use crate::rules::{RULES_SWEEPS, Rules};
use crate::transaction::Transaction;
use crate::{EventKind, InputMode, Job, JobId, JobInput, JobSpec, JobState, Jobs, Reply};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The allowed array sizes. One entry creates all members, and no other entry can be applied meanwhile.
pub const ARRAY_SIZE_RANGE: RangeInclusive<u32> = 1..=1_000;
/// The most dependencies of all members of an array combined, for the same reason.
pub const ARRAY_DEPENDENCIES_MAX: usize = 16_384;

/// An array parent's counts of its members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayCounts {
    pub count: u32,
    /// Members that finished without success, excluding cancelled ones.
    pub failed: u32,
    pub cancelled: u32,
}

impl ArrayCounts {
    fn add_outcome(&mut self, state: JobState) {
        match state {
            JobState::Succeeded => {}
            JobState::Cancelled => self.cancelled = self.cancelled.saturating_add(1),
            _ => self.failed = self.failed.saturating_add(1),
        }
    }

    pub(super) fn remove_outcome(&mut self, state: JobState) {
        match state {
            JobState::Succeeded => {}
            JobState::Cancelled => self.cancelled = self.cancelled.saturating_sub(1),
            _ => self.failed = self.failed.saturating_sub(1),
        }
    }
}

impl Job {
    /// The size of the array whose parent it is, or 0.
    pub(super) fn member_count(&self) -> u32 {
        self.array.map_or(0, |members| members.count)
    }

    /// The IDs of an array's members; empty for any other job.
    pub fn members(&self) -> impl Iterator<Item = JobId> + use<> {
        (self.id.0 + 1..=self.id.0 + u64::from(self.member_count())).map(JobId)
    }

    /// The parent of an array member. Its ID directly precedes the first member's.
    pub fn array_parent(&self) -> Option<JobId> {
        self.index.map(|index| JobId(self.id.0.saturating_sub(u64::from(index) + 1)))
    }

    /// Counts a member that was cancelled together with this parent.
    pub(super) fn count_cancelled(&mut self) {
        self.array.iter_mut().for_each(|members| members.add_outcome(JobState::Cancelled));
    }

    /// Makes the parent pending again until `unmet` members have finished.
    pub(super) fn wait_again(&mut self, members: ArrayCounts, unmet: u32) {
        (self.state, self.unmet_deps, self.array) = (JobState::Pending, unmet, Some(members));
        (self.error, self.stop_reason) = (None, None);
    }

    /// Records that a member has finished in this state.
    pub(super) fn member_ended(&mut self, state: JobState) -> JobChange {
        let Some(members) = self.array.as_mut().filter(|_| self.state == JobState::Pending && self.unmet_deps > 0)
        else {
            return JobChange::Unchanged;
        };
        members.add_outcome(state);
        let ArrayCounts { count, failed, cancelled } = *members;
        self.unmet_deps -= 1;
        if self.unmet_deps > 0 {
            return JobChange::Changed(EventKind::Set);
        }
        if failed + cancelled > 0 {
            self.set_error(&format!("{} of its {count} jobs did not succeed", failed + cancelled));
        }
        self.finish(match (failed, cancelled) {
            (0, 0) => JobState::Succeeded,
            (0, _) => JobState::Cancelled,
            _ => JobState::Failed,
        })
    }
}

impl JobSpec {
    /// The checks of a submitted spec that a member's spec need not pass.
    pub(super) fn check_array_request(&self, rules: Rules) -> Result<(), Refusal> {
        if self.count.is_none() && self.extras.running_max.is_some() {
            return Err(Refusal::invalid(
                "invalid running-max=: it limits the members of an array; add count=, or set the limit on a queue",
            ));
        }
        // `Command::since` cannot decide this, because older logs have such requests and refused them with EINVAL.
        if self.count.is_some() && self.input != InputMode::None && !rules.has_array_input() {
            return Err(Refusal::invalid(format!(
                "invalid count=: an array takes no input until every node is upgraded (rules {RULES_SWEEPS})"
            )));
        }
        Ok(())
    }

    /// Validates `count=`.
    pub(crate) fn check_count(&self) -> Result<(), Refusal> {
        let Some(count) = self.count else { return Ok(()) };
        if self.schedule.is_some() {
            return Err(Refusal::invalid(
                "invalid count=: it cannot be combined with every=; use one schedule for each index, or a loop in the command",
            ));
        }
        if self.after.len().saturating_mul(usize::try_from(count).unwrap_or(usize::MAX)) > ARRAY_DEPENDENCIES_MAX {
            let message = format!(
                "invalid count=: every member would depend on every job in after=, which exceeds the limit of \
                 {ARRAY_DEPENDENCIES_MAX}"
            );
            return Err(Refusal::invalid(format!(
                "{message} dependencies; let one job wait for them, and the array for that job"
            )));
        }
        Ok(())
    }
}

impl Jobs {
    /// The IDs of the members that have not been deleted, given the parent's ID and the array's size.
    pub(super) fn member_ids(&self, array: JobId, count: u32) -> Vec<JobId> {
        (array.0 + 1..=array.0 + u64::from(count)).map(JobId).filter(|id| self.state_of(*id).is_some()).collect()
    }

    /// The resident members, in ID order.
    fn resident_members(&self, array: &Job) -> Vec<Arc<Job>> {
        let parent = |job: &&Arc<Job>| job.array_parent() == Some(array.id);
        array.members().filter_map(|id| self.get(id)).filter(parent).cloned().collect()
    }
}

/// Creates an array. `job` becomes the parent.
pub(super) fn create_array(tx: &mut Transaction<'_>, job: Job, count: u32) -> Result<Reply, Refusal> {
    tx.state.queues.ready().check_admission(&job.spec.queue, &job.owner, count.into())?;
    // Each dependency costs as much as one job change.
    let dependencies = job.spec.after.len().max(1);
    charge_job_changes(tx, usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(dependencies))?;
    // Check dependencies before the parent exists, or the members could depend on it and form a cycle.
    job.spec.after.iter().try_for_each(|awaited| tx.state.jobs.dependency(*awaited, job.spec.when).map(drop))?;
    let spec = Arc::new(JobSpec { count: None, ..JobSpec::clone(&job.spec) });
    let array = Some(ArrayCounts { count, failed: 0, cancelled: 0 });
    let (parent, rule, owner) = (job.id, job.rule.clone(), job.owner.clone());
    if spec.input != InputMode::None {
        tx.state.jobs.inputs.insert(parent, JobInput::default());
    }
    store_job(
        tx,
        Job { array, unmet_deps: count, not_before_ms: None, state: JobState::Pending, ..job },
        EventKind::Created,
    );
    for index in 0..count {
        let id = new_job_id(tx, &spec.queue, &owner)?;
        tx.state.jobs.dependents.insert((id, parent));
        let (unmet, failed) = tx.state.jobs.register_dependencies(id, &spec)?;
        let mut job = Job::new(id, spec.clone(), rule.clone(), &owner, unmet, tx.cx.now);
        (job.index, job.expires_with_array) = (Some(index), tx.rules().keeps_arrays_whole());
        job.await_files(tx.rules());
        insert_job(tx, job, failed);
    }
    Ok(Reply::Created(parent.0))
}

/// Applies a change to every resident member, skipping those that reject it.
pub(super) fn change_each_member(
    tx: &mut Transaction<'_>,
    array: &Job,
    change: impl Fn(&mut Transaction<'_>, &mut Job) -> Result<JobChange, Refusal>,
) -> Result<Reply, Refusal> {
    let ids = tx.state.jobs.member_ids(array.id, array.member_count());
    change_each_job(tx, ids, change)
}

/// Deletes every member that may be deleted, given the parent's ID and the array's size.
pub(super) fn delete_members(tx: &mut Transaction<'_>, array: JobId, count: u32) -> Result<(), Refusal> {
    let ids = tx.state.jobs.member_ids(array, count);
    charge_job_changes(tx, ids.len())?;
    remove_members(tx, ids);
    Ok(())
}

/// Retries every unsuccessful member and makes the parent pending again. Deleted members keep their counted
/// outcome.
pub(super) fn retry_array(tx: &mut Transaction<'_>, array: &mut Job) -> Result<JobChange, Refusal> {
    if !array.state.is_final() || array.state == JobState::Succeeded {
        // Fails with the same error as for an ordinary job.
        return array.retry(0, tx.cx.now);
    }
    tx.state.jobs.check_dependents_notified(array.id)?;
    if let Some(member) = tx.state.jobs.needed_for_retry(array.id).first() {
        return Err(not_recalled(*member));
    }
    check_input_is_kept(tx, array)?;
    // Checked for all members together, so that the array is not retried in part.
    let retried = tx.state.jobs.resident_members(array).iter().filter(|job| job.state.may_be_retried()).count();
    tx.state.check_may_queue(&array.owner, &array.spec, retried as u64)?;
    let mut members = array.array.unwrap_or_default();
    let ended = |job: &&Arc<Job>| job.state.is_final();
    tx.state.jobs.resident_members(array).iter().filter(ended).for_each(|job| members.remove_outcome(job.state));
    change_each_member(tx, array, retry_without_parent)?;
    let existing = tx.state.jobs.resident_members(array);
    existing.iter().filter(ended).for_each(|job| members.add_outcome(job.state));
    let unfinished: Vec<JobId> = existing.iter().filter(|job| !job.state.is_final()).map(|job| job.id).collect();
    if unfinished.is_empty() {
        return Err(Refusal::busy(format!("no job of array {} can be retried", array.id)));
    }
    tx.state.jobs.dependents.extend(unfinished.iter().map(|job| (*job, array.id)));
    array.wait_again(members, u32::try_from(unfinished.len()).unwrap_or(u32::MAX));
    Ok(JobChange::Changed(EventKind::Set))
}
