//! Arrays: `count=N` makes one job that stands for N others. These have the numbers after its own, an index each, and are jobs as all are.
//!
//! The one that stands for them never has a node. It is pending until all of them have ended, and has succeeded if they have: so whoever waits
//! for it waits for all. What is said to it is said to each of them.

use super::{Job, JobChange, JobState};
use crate::engine::state::apply::Transaction;
use crate::engine::state::{EventKind, InputMode, JobId, JobSpec, Reply, State};
use crate::text::Refusal;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// How many one line may make. They are made by one entry, and no other is applied meanwhile.
pub const ARRAY_SIZE_RANGE: RangeInclusive<u32> = 1..=1_000;
/// How many waits for other jobs the members of an array may have together, for the same reason.
pub const ARRAY_DEPENDENCIES_MAX: usize = 16_384;

/// Those that a job stands for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayCounts {
    /// How many there are: their numbers follow its own.
    pub count: u32,
    /// How many have ended without success, but for those that were cancelled.
    pub failed: u32,
    /// How many were cancelled.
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

    fn remove_outcome(&mut self, state: JobState) {
        match state {
            JobState::Succeeded => {}
            JobState::Cancelled => self.cancelled = self.cancelled.saturating_sub(1),
            _ => self.failed = self.failed.saturating_sub(1),
        }
    }
}

impl Job {
    /// The numbers of those that it stands for; none if it is no array.
    pub fn members(&self) -> impl Iterator<Item = JobId> + use<> {
        let count = self.array.map_or(0, |members| u64::from(members.count));
        (self.id.0 + 1..=self.id.0 + count).map(JobId)
    }

    /// The job that stands for it and others; None: it is of no array. It was made just before the first of them.
    pub fn array_parent(&self) -> Option<JobId> {
        self.index.map(|index| JobId(self.id.0.saturating_sub(u64::from(index) + 1)))
    }

    /// One of those that it stands for was cancelled, with itself.
    pub(crate) fn count_cancelled(&mut self) {
        self.array.iter_mut().for_each(|members| members.add_outcome(JobState::Cancelled));
    }

    /// It waits for so many of those that it stands for.
    fn wait_again(&mut self, members: ArrayCounts, unmet: u32) {
        (self.state, self.unmet_deps, self.array) = (JobState::Pending, unmet, Some(members));
        (self.error, self.stop_reason) = (None, None);
    }

    /// One of those that it stands for has ended so.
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
    /// Can there be so many of it?
    pub(crate) fn check_count(&self) -> Result<(), Refusal> {
        let Some(count) = self.count else { return Ok(()) };
        crate::engine::state::vm::spec::check_range("count", count, &ARRAY_SIZE_RANGE, |count| count.to_string())?;
        if self.input != InputMode::None || self.schedule.is_some() {
            return Err(Refusal::invalid("invalid count=: in= and every= are of one job"));
        }
        if self.after.len().saturating_mul(usize::try_from(count).unwrap_or(usize::MAX)) > ARRAY_DEPENDENCIES_MAX {
            let message = format!(
                "invalid count=: each would wait for all of after=, which is more than {ARRAY_DEPENDENCIES_MAX}"
            );
            return Err(Refusal::invalid(format!("{message} waits: let one job wait for these, and the array for it")));
        }
        Ok(())
    }
}

impl State {
    /// The jobs of an array that are there, by number.
    fn existing_members(&self, array: &Job) -> Vec<Arc<Job>> {
        let parent = |job: &&Arc<Job>| job.array_parent() == Some(array.id);
        array.members().filter_map(|id| self.job(id)).filter(parent).cloned().collect()
    }
}

impl Transaction<'_> {
    /// One for all, and each of them. `job`: the one, as any other is made.
    pub(super) fn array_new(&mut self, job: Job, count: u32) -> Result<Reply, Refusal> {
        self.state.jobs.queue.check_admission(&job.spec.queue, &job.owner, count.into())?;
        // One that waits for many is as much work as many.
        let dependencies = job.spec.after.len().max(1);
        self.charge_job_changes(usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(dependencies))?;
        // While it is not there itself: its jobs would wait for it, and it for them.
        job.spec.after.iter().try_for_each(|awaited| self.dependency_job(*awaited, job.spec.when).map(drop))?;
        let spec = Arc::new(JobSpec { count: None, ..JobSpec::clone(&job.spec) });
        let array = Some(ArrayCounts { count, failed: 0, cancelled: 0 });
        let (parent, rule, owner) = (job.id, job.rule.clone(), job.owner.clone());
        self.put_job(
            Job { array, unmet_deps: count, not_before_ms: None, state: JobState::Pending, ..job },
            EventKind::Created,
        );
        for index in 0..count {
            let id = self.new_job_id(&spec.queue, &owner)?;
            self.state.jobs.dependents.insert((id, parent));
            let (unmet, failed) = self.register_dependencies(id, &spec)?;
            let job = Job::new(id, spec.clone(), rule.clone(), &owner, unmet, self.state.now);
            self.insert_job(Job { index: Some(index), ..job }, failed);
        }
        Ok(Reply::Created(parent.0))
    }

    /// Does this to each job of an array; what can't be done to one is left.
    pub(super) fn change_each_member(
        &mut self,
        array: &Job,
        change: impl Fn(&mut Self, &mut Job) -> Result<JobChange, Refusal>,
    ) -> Result<Reply, Refusal> {
        let ids = self.state.existing_members(array).iter().map(|job| job.id).collect();
        self.change_each_job(ids, change)
    }

    /// Each that has not succeeded once more, and the one that stands for them waits again. Those that are gone stay counted as they ended.
    pub(super) fn retry_array(&mut self, array: &mut Job) -> Result<JobChange, Refusal> {
        if !array.state.is_final() || array.state == JobState::Succeeded {
            // The sentences are those of any other.
            return array.retry(0, self.state.now);
        }
        self.check_dependents_notified(array.id)?;
        let mut members = array.array.unwrap_or_default();
        let ended = |job: &&Arc<Job>| job.state.is_final();
        self.state.existing_members(array).iter().filter(ended).for_each(|job| members.remove_outcome(job.state));
        self.change_each_member(array, Transaction::retry_without_parent)?;
        let existing = self.state.existing_members(array);
        existing.iter().filter(ended).for_each(|job| members.add_outcome(job.state));
        let unfinished: Vec<JobId> = existing.iter().filter(|job| !job.state.is_final()).map(|job| job.id).collect();
        if unfinished.is_empty() {
            return Err(Refusal::busy(format!("none of the jobs of {} can be tried again (busy)", array.id)));
        }
        self.state.jobs.dependents.extend(unfinished.iter().map(|job| (*job, array.id)));
        array.wait_again(members, u32::try_from(unfinished.len()).unwrap_or(u32::MAX));
        Ok(JobChange::Changed(EventKind::Set))
    }

    /// One that had ended, with this state, begins once more: the one that stands for it waits for it again, also if it has ended.
    pub(super) fn reopen_array_parent(&mut self, job: &Job, previous_state: JobState) {
        let Some(array) = job.array_parent().and_then(|parent| self.state.job(parent)).cloned() else { return };
        let (mut array, mut members) = (Job::clone(&array), array.array.unwrap_or_default());
        members.remove_outcome(previous_state);
        array.wait_again(members, array.unmet_deps + 1);
        self.state.jobs.dependents.insert((job.id, array.id));
        self.put_job(array, EventKind::Set);
    }
}
