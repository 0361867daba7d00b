//! Arrays: `count=N` makes one job that stands for N others. These have the numbers after its own, an index each, and are jobs as all are.
//!
//! The one that stands for them never has a node. It is pending until all of them have ended, and has succeeded if they have: so whoever waits
//! for it waits for all. What is said to it is said to each of them.

use super::{Job, JobChange, JobState};
use crate::engine::state::apply::Work;
use crate::engine::state::{Input, JobId, JobSpec, Reply, State, What};
use crate::text::Refusal;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// How many one line may make. They are made by one entry, and no other is applied meanwhile.
pub const COUNT: RangeInclusive<u32> = 1..=1_000;
/// How many waits for other jobs the members of an array may have together, for the same reason.
pub const WAITS_MAX: usize = 16_384;

/// Those that a job stands for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// How many there are: their numbers follow its own.
    pub count: u32,
    /// How many have ended without success, but for those that were cancelled.
    pub failed: u32,
    /// How many were cancelled.
    pub cancelled: u32,
}

impl Members {
    fn count_end(&mut self, state: JobState) {
        match state {
            JobState::Succeeded => {}
            JobState::Cancelled => self.cancelled = self.cancelled.saturating_add(1),
            _ => self.failed = self.failed.saturating_add(1),
        }
    }

    fn count_back(&mut self, state: JobState) {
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
    pub fn member_of(&self) -> Option<JobId> {
        self.index.map(|index| JobId(self.id.0.saturating_sub(u64::from(index) + 1)))
    }

    /// One of those that it stands for was cancelled, with itself.
    pub(crate) fn count_cancelled(&mut self) {
        self.array.iter_mut().for_each(|members| members.count_end(JobState::Cancelled));
    }

    /// It waits for so many of those that it stands for.
    fn wait_again(&mut self, members: Members, unmet: u32) {
        (self.state, self.unmet, self.array) = (JobState::Pending, unmet, Some(members));
        (self.error, self.ending) = (None, None);
    }

    /// One of those that it stands for has ended so.
    pub(super) fn member_ended(&mut self, state: JobState) -> JobChange {
        let Some(members) = self.array.as_mut().filter(|_| self.state == JobState::Pending && self.unmet > 0) else {
            return JobChange::Nothing;
        };
        members.count_end(state);
        let Members { count, failed, cancelled } = *members;
        self.unmet -= 1;
        if self.unmet > 0 {
            return JobChange::Now(What::Set);
        }
        if failed + cancelled > 0 {
            self.say(&format!("{} of its {count} jobs did not succeed", failed + cancelled));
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
        crate::engine::state::vm::spec::check_within("count", count, &COUNT, |count| count.to_string())?;
        if self.input != Input::None || self.schedule.is_some() {
            return Err(Refusal::invalid("invalid count=: in= and every= are of one job"));
        }
        if self.after.len().saturating_mul(usize::try_from(count).unwrap_or(usize::MAX)) > WAITS_MAX {
            let sentence = format!("invalid count=: each would wait for all of after=, which is more than {WAITS_MAX}");
            return Err(Refusal::invalid(format!(
                "{sentence} waits: let one job wait for these, and the array for it"
            )));
        }
        Ok(())
    }
}

impl State {
    /// The jobs of an array that are there, by number.
    fn there_of(&self, array: &Job) -> Vec<Arc<Job>> {
        let of = |job: &&Arc<Job>| job.member_of() == Some(array.id);
        array.members().filter_map(|id| self.job(id)).filter(of).cloned().collect()
    }
}

impl Work<'_> {
    /// One for all, and each of them. `job`: the one, as any other is made.
    pub(super) fn array_new(&mut self, job: Job, count: u32) -> Result<Reply, Refusal> {
        self.state.jobs.queue.room(&job.spec.queue, &job.owner, count.into())?;
        // One that waits for many is as much work as many.
        let waits = job.spec.after.len().max(1);
        self.change_jobs(usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(waits))?;
        // While it is not there itself: its jobs would wait for it, and it for them.
        job.spec.after.iter().try_for_each(|awaited| self.awaited_job(*awaited, job.spec.when).map(drop))?;
        let spec = Arc::new(JobSpec { count: None, ..JobSpec::clone(&job.spec) });
        let array = Some(Members { count, failed: 0, cancelled: 0 });
        let (of, rule, owner) = (job.id, job.rule.clone(), job.owner.clone());
        self.put_job(Job { array, unmet: count, not_before_ms: None, state: JobState::Pending, ..job }, What::Created);
        for index in 0..count {
            let id = self.new_job_id(&spec.queue, &owner)?;
            self.state.jobs.awaited.insert((id, of));
            let (unmet, failed) = self.await_others(id, &spec)?;
            let job = Job::new(id, spec.clone(), rule.clone(), &owner, unmet, self.state.now);
            self.begin_job(Job { index: Some(index), ..job }, failed);
        }
        Ok(Reply::Created(of.0))
    }

    /// Does this to each job of an array; what can't be done to one is left.
    pub(super) fn each_member(
        &mut self,
        array: &Job,
        change: impl Fn(&mut Self, &mut Job) -> Result<JobChange, Refusal>,
    ) -> Result<Reply, Refusal> {
        let ids = self.state.there_of(array).iter().map(|job| job.id).collect();
        self.each_of(ids, change)
    }

    /// Each that has not succeeded once more, and the one that stands for them waits again. Those that are gone stay counted as they ended.
    pub(super) fn retry_array(&mut self, array: &mut Job) -> Result<JobChange, Refusal> {
        if !array.state.is_final() || array.state == JobState::Succeeded {
            // The sentences are those of any other.
            return array.retry(0, self.state.now);
        }
        self.check_told(array.id)?;
        let mut members = array.array.unwrap_or_default();
        let ended = |job: &&Arc<Job>| job.state.is_final();
        self.state.there_of(array).iter().filter(ended).for_each(|job| members.count_back(job.state));
        self.each_member(array, Work::retry_alone)?;
        let there = self.state.there_of(array);
        there.iter().filter(ended).for_each(|job| members.count_end(job.state));
        let open: Vec<JobId> = there.iter().filter(|job| !job.state.is_final()).map(|job| job.id).collect();
        if open.is_empty() {
            return Err(Refusal::busy(format!("none of the jobs of {} can be tried again (busy)", array.id)));
        }
        self.state.jobs.awaited.extend(open.iter().map(|job| (*job, array.id)));
        array.wait_again(members, u32::try_from(open.len()).unwrap_or(u32::MAX));
        Ok(JobChange::Now(What::Set))
    }

    /// One that had ended, with this state, begins once more: the one that stands for it waits for it again, also if it has ended.
    pub(super) fn member_again(&mut self, job: &Job, was: JobState) {
        let Some(array) = job.member_of().and_then(|of| self.state.job(of)).cloned() else { return };
        let (mut array, mut members) = (Job::clone(&array), array.array.unwrap_or_default());
        members.count_back(was);
        array.wait_again(members, array.unmet + 1);
        self.state.jobs.awaited.insert((job.id, array.id));
        self.put_job(array, What::Set);
    }
}
