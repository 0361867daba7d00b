//! The scheduler: placement of VMs and jobs, rescheduling and capacity reservations.

mod filter_reason;
pub(super) mod job_placement;
pub(super) mod reschedule;
pub(super) mod reservation;
pub(super) mod vm_placement;
