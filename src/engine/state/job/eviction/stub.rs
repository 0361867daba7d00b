//! What the state keeps of an evicted job.

use crate::{Job, JobId, JobState, NodeId, VmId};
use blixard_util::clock::HybridTime;
use std::sync::Arc;

/// The `keep_ms` of a member that expires with its array. The packed form has no field for that.
pub(super) const NO_EXPIRY: u64 = u64::MAX;

/// The stub of an ended job whose other fields are in the archive. A field has the meaning that it has in [`Job`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvictedJob {
    pub id: JobId,
    pub state: JobState,
    pub owner: Arc<str>,
    pub queue: Arc<str>,
    pub node: Option<NodeId>,
    pub vm: Option<VmId>,
    pub attempt: u64,
    pub version: u64,
    pub changed: HybridTime,
    pub changed_seq: u64,
    pub keep_ms: u64,
    /// Without an exit the last attempt may have been lost, and its node has yet to stop it.
    pub has_exit: bool,
    /// The size of the array whose parent it is, or 0.
    pub(in crate::job) member_count: u32,
    /// What its spec counts against its owner's quota.
    pub(in crate::job) spec_bytes: u64,
    /// Set if it has an input without bytes: whether that is closed.
    pub(in crate::job) empty_input: Option<bool>,
}

impl EvictedJob {
    pub(super) fn of(job: &Job, empty_input: Option<bool>) -> EvictedJob {
        EvictedJob {
            id: job.id,
            state: job.state,
            owner: job.owner.clone(),
            queue: Arc::from(&*job.spec.queue),
            node: job.node,
            vm: job.spec.vm,
            attempt: job.attempt,
            version: job.version,
            changed: job.changed,
            changed_seq: job.changed_seq,
            keep_ms: if job.expires_with_array { NO_EXPIRY } else { job.spec.keep_ms },
            has_exit: job.exit.is_some(),
            member_count: job.member_count(),
            spec_bytes: job.spec.quota_bytes(),
            empty_input,
        }
    }

    /// The cluster time at which `keep=` ends.
    pub fn expires_ms(&self) -> u64 {
        self.changed.millis().saturating_add(self.keep_ms)
    }

    /// The whole job, given its copy from the archive. None if that is a copy of another version.
    pub fn resolve(&self, mut archived: Job) -> Option<Job> {
        // A restore changes the stub, and cannot change the archive.
        if self.node.is_none() && archived.node.is_some() {
            let event = archived.reset_after_restore(self.changed);
            archived.record_change(self.changed_seq, self.changed, &event);
        }
        (EvictedJob::of(&archived, self.empty_input) == *self).then_some(archived)
    }

    /// Follows what a restore does to an ended job.
    pub(in crate::job) fn reset_after_restore(&mut self, seq: u64, now: HybridTime) {
        if self.node.take().is_some() {
            (self.version, self.changed, self.changed_seq) = (self.version + 1, now, seq);
        }
    }
}
