//! Eviction: beyond `resident-jobs`, the oldest ended jobs move to the archive and leave an [`EvictedJob`] each.
//!
//! Users cannot tell. Eviction emits no event and changes no version, and the stub decides every command as the job
//! would have. The exception is `retry`, so its submitter reads the job from the archive and recalls it in the same
//! entry. A job that `apply` may need without such a submitter stays in memory.

mod chunks;
mod lookup;
pub(crate) mod recall;
mod stub;

pub(crate) use chunks::EvictedJobs;
pub use lookup::JobSummary;
pub use stub::EvictedJob;

use super::quota::JobQuotaUsage;
use crate::transaction::Transaction;
use crate::{ArchiveRecord, EventKind, Job, JobId, JobInput, Jobs, State, Subject};

/// The most jobs that one entry evicts, besides as many as it has changed in bulk.
const EVICTION_BATCH_JOBS: usize = 1_024;

impl Job {
    /// True if it has ended and only a user's `retry` can need more than its stub.
    pub(super) fn is_evictable(&self) -> bool {
        // The end of its last run changes a recurring job. A queue's `retry` runs dead letters again over several
        // entries, and reopens their arrays.
        if !self.state.is_final() || self.runs.is_some() || self.is_dead_letter() {
            return false;
        }
        // `retry dependents=yes` finds such a job by its `after=`, which a stub lacks.
        if self.was_cancelled_by_dependency() {
            return false;
        }
        !self.state.may_be_retried() || (self.array.is_none() && (self.index.is_none() || recall::fits_in_array(self)))
    }
}

impl Jobs {
    /// The stub of a job that is in the archive. [`Jobs::get`] does not find such a job.
    pub fn evicted(&self, id: JobId) -> Option<EvictedJob> {
        self.evicted.get(id)
    }

    /// The evicted jobs with an ID greater than `after`, in ID order.
    pub fn evicted_after(&self, after: JobId) -> impl Iterator<Item = (JobId, EvictedJob)> {
        self.evicted.after(after).map(|job| (job.id, job))
    }

    /// The stubs of `older` whose jobs have since been deleted or recalled. The cost is proportional to the changes.
    pub fn stubs_removed_since<'a>(&'a self, older: &'a Jobs) -> impl Iterator<Item = EvictedJob> {
        self.evicted.removed_since(&older.evicted)
    }

    pub fn evicted_count(&self) -> usize {
        self.evicted.len()
    }

    fn evict(&mut self, job: &Job) {
        // Most unsuccessful jobs have an input that was never written to. Any other input stays where it is.
        let is_empty = self.input(job.id).is_some_and(JobInput::is_empty) && self.stored_input(job.id).is_none();
        let input = if is_empty { self.inputs.remove(&job.id) } else { None };
        self.evicted.insert(EvictedJob::of(job, input.map(|input| input.is_closed())));
        self.all.remove(&job.id);
        self.index(Some(job), None);
    }
}

impl State {
    /// The job to evict next, if there are too many in memory.
    pub(crate) fn next_to_evict(&self) -> Option<JobId> {
        let has_excess =
            self.rules().evicts_ended_jobs() && self.jobs.evictable.len() > self.settings().resident_jobs();
        has_excess.then(|| self.jobs.evictable.get_min()).flatten().map(|(_, id)| *id)
    }
}

/// Evicts a batch of jobs, oldest first.
pub(crate) fn evict_jobs(tx: &mut Transaction<'_>) {
    for _ in 0..EVICTION_BATCH_JOBS.saturating_add(tx.jobs_changed) {
        let Some(job) = tx.state.next_to_evict().and_then(|id| tx.state.jobs.get(id)).cloned() else { return };
        // The entry's events are still to be spooled and archived, which needs their jobs.
        if job.changed_seq == tx.cx.seq || tx.state.jobs.notifying.contains(&job.id) {
            return;
        }
        tx.state.jobs.evict(&job);
        tx.cx.archive(ArchiveRecord::PutJob(job));
    }
}

/// Deletes a job if it is evicted.
pub(super) fn remove_evicted_job(tx: &mut Transaction<'_>, id: JobId) {
    let Some(job) = tx.state.jobs.evicted.remove(id) else { return };
    tx.state.jobs.remove_input(id);
    tx.state.jobs.release_quota(&job.owner, JobQuotaUsage::of_evicted(&job));
    tx.state.queues.uncount_job(&job.queue);
    tx.cx.owned_event(Subject::Job(id), EventKind::Removed, Some(job.owner), None);
    tx.cx.archive(ArchiveRecord::DropJob(id));
}
