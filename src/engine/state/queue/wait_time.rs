//! How long the first job of a queue has waited. It needs no index of its own, and no scan of the waiting jobs.

use super::{Queue, QueuePosition, fully_aged_at_ms};
use crate::{JobId, Jobs, Queues};

impl Queue {
    /// The waiting job that is first in order, whether or not it can start. Takes time linear in the number of users.
    pub(super) fn first_waiting(&self) -> Option<(QueuePosition, u64)> {
        let in_lanes = self.waiting_of.keys().filter_map(|user| self.head(user));
        let parked = self.parked.get_min().cloned();
        let skipped = self
            .class_heads
            .get_min()
            .and_then(|(position, class)| self.skipped.get(&(*class, *position)).map(|(job, _)| (*position, *job)));
        in_lanes.chain(parked).map(|(position, candidate)| (position, candidate.job)).chain(skipped).min()
    }
}

impl Queues {
    /// The cluster time at which the first of a queue's waiting jobs became ready.
    pub fn waiting_since_ms(&self, jobs: &Jobs, queue: &str) -> Option<u64> {
        let ((aged_at_ms, _), job) = self.ready().first_waiting(queue)?;
        let aging_ms = fully_aged_at_ms(0, jobs.get(JobId(job))?.spec.priority);
        Some(aged_at_ms.saturating_sub(aging_ms))
    }
}
