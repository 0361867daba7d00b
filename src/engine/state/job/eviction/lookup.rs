//! Queries that cover resident and evicted jobs alike, for the tree and the agent.

use super::EvictedJob;
use crate::{Job, JobId, JobState, Jobs, NodeId, State};
use blixard_util::clock::HybridTime;
use std::sync::Arc;

/// The fields of a [`Job`] that are known without the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobSummary {
    pub id: JobId,
    pub state: JobState,
    pub node: Option<NodeId>,
    pub attempt: u64,
    /// Whether the last attempt has a result.
    pub has_exit: bool,
    /// The size of the array whose parent it is, or 0.
    pub member_count: u32,
    pub changed: HybridTime,
    pub changed_seq: u64,
}

impl JobSummary {
    /// The ID of the array's member with this index. That member may have been deleted.
    pub fn member(self, index: u32) -> Option<JobId> {
        (index < self.member_count).then(|| JobId(self.id.0 + 1 + u64::from(index)))
    }

    /// See [`Job::is_active`].
    pub fn is_active(self) -> bool {
        matches!(self.state, JobState::Assigned | JobState::Running)
    }
}

impl Job {
    pub fn summary(&self) -> JobSummary {
        let Job { id, state, node, attempt, changed, changed_seq, .. } = *self;
        JobSummary {
            id,
            state,
            node,
            attempt,
            has_exit: self.exit.is_some(),
            member_count: self.member_count(),
            changed,
            changed_seq,
        }
    }
}

impl EvictedJob {
    pub fn summary(&self) -> JobSummary {
        let EvictedJob { id, state, node, attempt, has_exit, member_count, changed, changed_seq, .. } = *self;
        JobSummary { id, state, node, attempt, has_exit, member_count, changed, changed_seq }
    }
}

impl Jobs {
    pub fn summary(&self, id: JobId) -> Option<JobSummary> {
        self.get(id).map(|job| job.summary()).or_else(|| Some(self.evicted(id)?.summary()))
    }

    /// The IDs greater than `after`, in order.
    pub fn ids_after(&self, after: JobId) -> impl Iterator<Item = JobId> {
        let mut resident = self.after(after).map(|job| job.id).peekable();
        let mut evicted = self.evicted.after(after).map(|job| job.id).peekable();
        std::iter::from_fn(move || {
            resident.next_if(|id| evicted.peek().is_none_or(|other| id < other)).or_else(|| evicted.next())
        })
    }

    /// Like [`Jobs::changed_since`], except that an evicted job still exists. Jobs that have only been evicted or
    /// recalled are included, and one that has been both created and evicted is not.
    pub fn summaries_changed_since<'a>(
        &'a self,
        older: &'a Jobs,
    ) -> impl Iterator<Item = (Option<JobSummary>, Option<JobSummary>)> {
        let resident = self.changed_since(older).filter_map(|(old, new)| Some(old.or(new)?.id));
        let evicted = self.stubs_removed_since(older).map(|job| job.id).filter(|id| self.get(*id).is_none());
        resident.chain(evicted).map(|id| (older.summary(id), self.summary(id)))
    }
}

impl State {
    /// Replaces the stubs of `ids` with those of the jobs that still exist. Counters are not updated, so the state is
    /// then good only for rendering jobs.
    pub fn preview_evicted_jobs(&mut self, ids: &[JobId], found: Vec<Job>) {
        for job in found {
            // The stub may stand for an empty input.
            if let Some(input) = self.jobs.input(job.id).cloned() {
                self.jobs.inputs.insert(job.id, input);
            }
            self.jobs.all.insert(job.id, Arc::new(job));
        }
        self.jobs.evicted.remove_all(ids);
    }
}
