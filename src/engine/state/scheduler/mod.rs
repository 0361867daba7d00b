//! The scheduler: placement of VMs and jobs, rescheduling and capacity reservations.
//!
//! Its logic spans all entities, so it consists of functions over the [`State`](super::State) that use the other
//! sub-states' interfaces. [`Scheduler`] holds what it remembers between entries.

pub(super) mod backfill;
pub(super) mod capacity;
pub(crate) mod compatibility;
pub(crate) mod drain_return;
pub(super) mod filter_reason;
pub(super) mod hostdevs;
pub(super) mod invariants;
pub(super) mod job_dispatch;
pub(super) mod job_placement;
mod live_drain;
pub(super) mod parking;
pub(super) mod reschedule;
pub(super) mod reservation;
pub(super) mod vm_placement;

use super::{Allocation, NodeId};
use crate::support::sub_state::stored_as;
use backfill::CapacityReservation;
use imbl::OrdMap;
use reschedule::WaitingScan;

/// The resources allocated on each node, and the scheduler's progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scheduler {
    allocated: OrdMap<NodeId, Allocation>,
    /// The CPUs allocated to jobs on each node.
    job_cpus: OrdMap<NodeId, u64>,
    waiting_scan: WaitingScan,
    /// The cluster time at which the scheduler must run again even if nothing changes.
    wait_until_ms: Option<u64>,
    /// Capacity reserved for a job or VM that smaller jobs would otherwise starve.
    reservation: Option<CapacityReservation>,
    /// The earliest cluster time of the next search for a job's reservation.
    next_reservation_search_ms: u64,
}

stored_as!(Scheduler {
    allocated: promised,
    job_cpus: jobs.cpus,
    waiting_scan: look,
    wait_until_ms: jobs.wait_until_ms,
    reservation: jobs.kept,
    next_reservation_search_ms: jobs.look_for_room_ms,
});
