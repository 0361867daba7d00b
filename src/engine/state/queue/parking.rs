//! A queue's parked jobs: waiting jobs that its scans leave out. They count as waiting and keep their position.
//!
//! [`scheduler::parking`](crate::scheduler::parking) decides which jobs are parked.

use super::{Candidate, Queue, QueuePosition};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The progress of a pass over a queue's parked jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recheck {
    /// The last position that was checked. The default is before every job.
    after: QueuePosition,
    /// The cluster has changed during this pass, so another must follow. Restarting instead would never reach the last
    /// jobs if changes are frequent.
    pub(super) again: bool,
}

impl Queue {
    pub(super) fn park(&mut self, candidate: Candidate, position: QueuePosition) {
        if self.withdraw(&candidate.user, candidate.class, position) {
            self.parked.insert(position, candidate);
        }
    }

    /// The parked jobs, in queue order.
    pub(super) fn parked(&self) -> impl Iterator<Item = u64> {
        self.parked.values().map(|candidate| candidate.job)
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Checks up to `limit` more parked jobs, and returns to their lanes those that `stays` rejects. None means that
    /// the recheck is complete.
    pub(super) fn recheck(
        &mut self,
        mut progress: Recheck,
        limit: usize,
        stays: &mut impl FnMut(u64) -> bool,
    ) -> Option<Recheck> {
        let parked = self.parked.clone();
        let mut unchecked = parked.range((Bound::Excluded(progress.after), Bound::Unbounded));
        for (position, candidate) in unchecked.by_ref().take(limit) {
            progress.after = *position;
            if !stays(candidate.job) {
                self.parked.remove(position);
                self.enter_lane(candidate, *position);
            }
        }
        if unchecked.next().is_some() { Some(progress) } else { progress.again.then(Recheck::default) }
    }
}
