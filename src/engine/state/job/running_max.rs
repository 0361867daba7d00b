//! The concurrency limit of an array (`running-max=`).
//!
//! The members of such an array stay `pending` until they get a slot, so the queues need not know of the limit.
//! A member holds its slot while it is ready or active, and gives it up during the backoff before a retry.

use super::lifecycle::store_job;
use crate::transaction::Transaction;
use crate::{EventKind, Job, JobId, JobState, Subject};
use std::collections::BTreeMap;

impl Job {
    /// True if only its array's `running-max=` keeps the job from being ready.
    pub fn waits_for_slot(&self) -> bool {
        let is_limited_member = self.index.is_some() && self.spec.extras.running_max.is_some();
        is_limited_member && self.state == JobState::Pending && !self.waits_for_others()
    }
}

/// Fills the free slots of the arrays that this entry has changed.
pub(crate) fn release_members(tx: &mut Transaction<'_>) {
    let mut limits = BTreeMap::new();
    for event in tx.cx.events() {
        if let Subject::Job(id) = event.subject
            && let Some(job) = tx.state.jobs.get(id)
            && let Some(limit) = job.spec.extras.running_max
        {
            limits.insert(job.array_parent().unwrap_or(id), limit);
        }
    }
    for (array, limit) in limits {
        fill_slots(tx, array, usize::try_from(limit).unwrap_or(usize::MAX));
    }
}

/// Lower indexes go first.
fn fill_slots(tx: &mut Transaction<'_>, array: JobId, limit: usize) {
    let members = || tx.state.jobs.after(array).take_while(|job| job.array_parent() == Some(array));
    let taken = members().filter(|job| job.state == JobState::Ready || job.is_active()).count();
    let waiting = members().filter(|job| job.waits_for_slot());
    let released: Vec<Job> = waiting.take(limit.saturating_sub(taken)).map(|job| Job::clone(job)).collect();
    for job in released {
        store_job(tx, Job { state: JobState::Ready, ..job }, EventKind::Ready);
    }
}
