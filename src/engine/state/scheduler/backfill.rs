//! The record of a capacity reservation, and when a node's jobs will have released their resources.

use super::filter_reason::ReservationHolder;
use crate::queue::dispatch::SchedulingClass;
use crate::{Allocation, Job, JobSpec, Node, NodeId, Scheduler, State};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How far ahead a reservation looks. A job without `timeout=` is assumed to end within this time, and after that to
/// run indefinitely.
const RESERVATION_HORIZON_MS: u64 = 3_600_000;

/// The time allowed for cleaning up a job after its timeout and grace period.
const JOB_CLEANUP_MS: u64 = 60_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CapacityReservation {
    #[serde(rename = "who")]
    pub(super) holder: ReservationHolder,
    /// Any job of this queue and scheduling class may use the reservation; the queue decides their order.
    #[serde(rename = "kind")]
    pub(super) class: Option<(Arc<str>, SchedulingClass)>,
    #[serde(rename = "wants")]
    pub(super) requested: Allocation,
    pub(super) node: NodeId,
    /// The reservation is released if the holder has not started by then.
    pub(super) until_ms: u64,
}

impl CapacityReservation {
    pub(super) fn is_for(&self, spec: &JobSpec) -> bool {
        self.class.as_ref().is_some_and(|(queue, class)| **queue == *spec.queue && *class == spec.scheduling_class())
    }
}

/// The (latest end time, allocation) of a node's jobs, earliest first.
pub(super) type ReleaseTimeline = Vec<(u64, Allocation)>;

pub(super) fn total_allocation<'e>(releases: impl IntoIterator<Item = &'e (u64, Allocation)>) -> Allocation {
    releases.into_iter().fold(Allocation::default(), |sum, (_, held)| sum.plus(*held))
}

impl Job {
    /// The cluster time by which the attempt will have released its resources. None if that is too far off or already
    /// overdue.
    fn released_by_ms(&self, now_ms: u64) -> Option<u64> {
        let lasts_ms =
            if self.stop_reason.is_some() { 0 } else { self.spec.timeout_ms.unwrap_or(RESERVATION_HORIZON_MS) };
        let ends_ms = self.changed.millis().saturating_add(lasts_ms);
        let ends_ms = self.spec.deadline_ms.map_or(ends_ms, |deadline| deadline.min(ends_ms));
        let is_soon = ends_ms <= now_ms.saturating_add(RESERVATION_HORIZON_MS);
        let released_ms = ends_ms.saturating_add(self.spec.grace_ms).saturating_add(JOB_CLEANUP_MS);
        (is_soon && released_ms > now_ms).then_some(released_ms)
    }
}

pub(super) fn release_timeline(state: &State, node: &Node) -> ReleaseTimeline {
    let now_ms = state.now.millis();
    let mut releases: ReleaseTimeline = state
        .jobs
        .on_node(node.id)
        .filter_map(|job| Some((job.released_by_ms(now_ms)?, job.allocation()?.1)))
        .collect();
    releases.sort_unstable_by_key(|(released_ms, held)| (*released_ms, held.cpus, held.memory_bytes));
    releases
}

impl Scheduler {
    /// The node on which `holder` has a reservation.
    pub(super) fn reserved_node(&self, holder: ReservationHolder) -> Option<NodeId> {
        Some(self.reservation.as_ref().filter(|reservation| reservation.holder == holder)?.node)
    }

    /// The cluster time at which the reservation must next be revalidated.
    pub(super) fn next_reservation_check_ms(&self) -> Option<u64> {
        self.reservation.as_ref().map(|reservation| reservation.until_ms.min(self.next_reservation_search_ms))
    }
}
