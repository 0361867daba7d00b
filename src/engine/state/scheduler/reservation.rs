//! Capacity reservations, for a VM that does not fit or for a large job that smaller jobs would starve.
//!
//! The cluster has at most one reservation. It is on the node that will have enough capacity first, judging by when its
//! running jobs must end. Until then, another job may start on that node only if both fit; other nodes are unaffected.
//! This is EASY backfilling from batch schedulers (Lifka, 1995).
//!
//! A VM should already be running, so it takes precedence over jobs: it gets a reservation at once, and no job starts
//! on that node until the VM has. VM placement ignores reservations; if a VM takes reserved capacity, the holder gets a
//! new reservation.

use super::filter_reason::FilterReason;
use crate::engine::state::apply::Transaction;
use crate::engine::state::job::Job;
use crate::engine::state::queue::dispatch::{AGING_INTERVAL_MS, SchedulingClass};
use crate::engine::state::queue::fully_aged_at_ms;
use crate::engine::state::{ActualState, Allocation, JobId, JobSpec, Node, NodeId, State, Vm, VmId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How far ahead a reservation looks. A job without `timeout=` is assumed to end within this time, and after that to
/// run indefinitely.
const RESERVATION_HORIZON_MS: u64 = 3_600_000;
/// The time allowed for cleaning up a job after its timeout and grace period.
const JOB_CLEANUP_MS: u64 = 60_000;
/// How often a reservation is searched for or revalidated, which requires a scan of all running jobs.
const RESERVATION_CHECK_INTERVAL_MS: u64 = 10_000;

/// The VM or job that a reservation is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReservationHolder {
    /// A VM that is waiting to start, or that a drain needs to move.
    Vm(VmId),
    Job(JobId),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CapacityReservation {
    #[serde(rename = "who")]
    pub(crate) holder: ReservationHolder,
    /// Any job of this queue and scheduling class may use the reservation; the queue decides their order.
    #[serde(rename = "kind")]
    class: Option<(Arc<str>, SchedulingClass)>,
    #[serde(rename = "wants")]
    requested: Allocation,
    node: NodeId,
    /// The reservation is released if the holder has not started by then.
    until_ms: u64,
}

impl CapacityReservation {
    fn is_for(&self, spec: &JobSpec) -> bool {
        self.class.as_ref().is_some_and(|(queue, class)| **queue == *spec.queue && *class == spec.scheduling_class())
    }
}

/// The (latest end time, allocation) of a node's jobs, earliest first.
type ReleaseTimeline = Vec<(u64, Allocation)>;

fn total_allocation<'e>(releases: impl IntoIterator<Item = &'e (u64, Allocation)>) -> Allocation {
    releases.into_iter().fold(Allocation::default(), |sum, (_, held)| sum.plus(*held))
}

/// The earliest time at which enough jobs will have ended on one of these nodes, and that node. None if no node is
/// guaranteed to have capacity.
fn earliest_fit<'n>(
    releases: impl Iterator<Item = &'n (&'n Node, ReleaseTimeline)>,
    fits: impl Fn(&Node, Allocation) -> bool,
) -> Option<(u64, NodeId)> {
    let by_ms = |(node, releases): &'n (&Node, ReleaseTimeline)| {
        // Fast path: usually it does not fit even after all the jobs have ended.
        if !fits(node, total_allocation(releases)) {
            return None;
        }
        let mut released = Allocation::default();
        let until_ms = releases.iter().find_map(|(released_ms, held)| {
            released = released.plus(*held);
            fits(node, released).then_some(*released_ms)
        });
        Some((until_ms?, node.id))
    };
    releases.filter_map(by_ms).min()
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

impl State {
    /// The holder of a reservation on this node that keeps the job from starting there.
    pub(super) fn blocking_reservation(&self, node: &Node, spec: &JobSpec) -> Option<ReservationHolder> {
        let reservation = self
            .jobs
            .reservation
            .as_ref()
            .filter(|reservation| reservation.node == node.id && !reservation.is_for(spec))?;
        // Jobs may backfill only around another job. A VM must not be made to wait until the reservation's deadline.
        if let ReservationHolder::Job(_) = reservation.holder {
            let released = total_allocation(
                self.release_timeline(node).iter().take_while(|(released_ms, _)| *released_ms <= reservation.until_ms),
            );
            self.job_shortage(node, spec.resources().plus(reservation.requested), released)?;
        }
        Some(reservation.holder)
    }

    /// The node on which `holder` has a reservation.
    pub(super) fn reserved_node(&self, holder: ReservationHolder) -> Option<&Node> {
        self.nodes.get(&self.jobs.reservation.as_ref().filter(|reservation| reservation.holder == holder)?.node)
    }

    /// The cluster time at which the reservation must next be revalidated.
    pub(crate) fn next_reservation_check_ms(&self) -> Option<u64> {
        self.jobs.reservation.as_ref().map(|reservation| reservation.until_ms.min(self.jobs.next_reservation_search_ms))
    }

    fn release_timeline(&self, node: &Node) -> ReleaseTimeline {
        let now_ms = self.now.millis();
        let mut releases: ReleaseTimeline =
            self.jobs_on(node.id).filter_map(|job| Some((job.released_by_ms(now_ms)?, job.allocation()?.1))).collect();
        releases.sort_unstable_by_key(|(released_ms, held)| (*released_ms, held.cpus, held.memory_bytes));
        releases
    }

    fn release_timelines(&self) -> Vec<(&Node, ReleaseTimeline)> {
        self.nodes.values().map(|node| (node, self.release_timeline(node))).collect()
    }

    /// True if a job that does not fit may get a reservation: it has been at the highest priority for a further aging
    /// interval, no reservation exists, and a search is due.
    pub(crate) fn is_starved(&self, job: &Job) -> bool {
        let (jobs, now_ms) = (&self.jobs, self.now.millis());
        let starved_ms = now_ms.saturating_sub(fully_aged_at_ms(job.changed.millis(), job.spec.priority));
        jobs.reservation.is_none() && starved_ms >= AGING_INTERVAL_MS && now_ms >= jobs.next_reservation_search_ms
    }

    /// Finds a reservation for a job. None if no node is guaranteed to have capacity.
    fn find_job_reservation(&self, job: &Job, releases: &[(&Node, ReleaseTimeline)]) -> Option<CapacityReservation> {
        let (spec, requested) = (&job.spec, job.spec.resources());
        let lacks_capacity = |node: &Node| {
            matches!(
                self.job_filter_reason(node, spec),
                Some(FilterReason::Cpus { .. } | FilterReason::MemoryWithWorkDir { .. })
            )
        };
        let releases = releases.iter().filter(|(node, _)| lacks_capacity(node));
        let (until_ms, node) =
            earliest_fit(releases, |node, released| self.job_shortage(node, requested, released).is_none())?;
        let class = Some((Arc::from(&*spec.queue), spec.scheduling_class()));
        Some(CapacityReservation { holder: ReservationHolder::Job(job.id), class, requested, node, until_ms })
    }

    /// Finds a reservation for a VM.
    fn find_vm_reservation(&self, vm: &Vm, releases: &[(&Node, ReleaseTimeline)]) -> Option<CapacityReservation> {
        let requested = Allocation { memory_bytes: vm.spec.memory_bytes, cpus: vm.spec.cpus.into(), disk_bytes: 0 };
        let releases = releases.iter().filter(|(node, _)| self.lacks_only_capacity_on(node, vm));
        let (until_ms, node) = earliest_fit(releases, |node, released| self.vm_shortage(node, vm, released).is_none())?;
        Some(CapacityReservation { holder: ReservationHolder::Vm(vm.id), class: None, requested, node, until_ms })
    }

    /// True if the VM could move to or start on this node, filters aside. A drained VM must leave its node, and a VM
    /// with a disk can change nodes only if the disk is being evacuated.
    fn may_move_to(&self, node: &Node, vm: &Vm) -> bool {
        let disk_allows = vm.disk_node().is_none_or(|at| at == node.id || self.is_evacuating_disks(at));
        disk_allows && (vm.node != Some(node.id) || vm.actual == ActualState::Waiting)
    }

    /// True if only memory or CPUs keep the VM off this node.
    fn lacks_only_capacity_on(&self, node: &Node, vm: &Vm) -> bool {
        self.may_move_to(node, vm)
            && matches!(self.vm_filter_reason(node, vm), Some(FilterReason::Memory { .. } | FilterReason::Cpus { .. }))
    }

    /// True if only memory or CPUs keep the VM off some node.
    pub(super) fn lacks_only_capacity(&self, vm: &Vm) -> bool {
        self.nodes.values().any(|node| self.lacks_only_capacity_on(node, vm))
    }

    /// True if no VM has a reservation and a search is due.
    pub(super) fn may_reserve_for_vms(&self) -> bool {
        let is_for_vm = |reservation: &CapacityReservation| matches!(reservation.holder, ReservationHolder::Vm(_));
        !self.jobs.reservation.as_ref().is_some_and(is_for_vm)
            && self.now.millis() >= self.reschedule_scan.next_reservation_search_ms
    }

    /// True if the VM will be started or moved as soon as there is capacity.
    fn awaits_capacity(&self, vm: &Vm) -> bool {
        let is_drained = || vm.node.is_some_and(|node| self.draining.contains(&node)) && vm.may_move();
        vm.actual == ActualState::Waiting || is_drained()
    }

    /// True if the reservation's holder is still waiting.
    pub(crate) fn is_holder_waiting(&self, reservation: &CapacityReservation) -> bool {
        match reservation.holder {
            ReservationHolder::Job(job) => self.jobs.queue.is_waiting(job.0),
            ReservationHolder::Vm(vm) => self.vm(vm).is_some_and(|vm| self.awaits_capacity(vm)),
        }
    }

    /// True if the reservation can still lead to its holder starting.
    fn is_reservation_viable(&self, reservation: &CapacityReservation) -> bool {
        let Some(node) = self.nodes.get(&reservation.node) else { return false };
        let released = || total_allocation(&self.release_timeline(node));
        match reservation.holder {
            ReservationHolder::Vm(vm) => self.vm(vm).filter(|vm| self.may_move_to(node, vm)).is_some_and(|vm| {
                self.vm_filter_reason(node, vm).is_none()
                    || self.lacks_only_capacity_on(node, vm) && self.vm_shortage(node, vm, released()).is_none()
            }),
            ReservationHolder::Job(job) => {
                self.job(job).is_some_and(|job| match self.job_filter_reason(node, &job.spec) {
                    // The job fits, but if its queue is at a limit, let other jobs use the capacity.
                    None => self.queue_limit_reason(job).is_none(),
                    Some(FilterReason::Cpus { .. } | FilterReason::MemoryWithWorkDir { .. }) => {
                        self.job_shortage(node, reservation.requested, released()).is_none()
                    }
                    Some(_) => false,
                })
            }
        }
    }
}

impl Transaction<'_> {
    /// Makes a reservation for the first of these VMs that is guaranteed to fit eventually.
    pub(super) fn reserve_for_vms(&mut self, unplaced: &[Arc<Vm>]) {
        if unplaced.is_empty() {
            return;
        }
        let releases = self.state.release_timelines();
        let reservation = unplaced.iter().find_map(|vm| self.state.find_vm_reservation(vm, &releases));
        self.state.reschedule_scan.next_reservation_search_ms =
            self.state.now.millis().saturating_add(RESERVATION_CHECK_INTERVAL_MS);
        if reservation.is_some() {
            self.state.jobs.reservation = reservation;
        }
    }

    /// Makes a reservation for the first of these jobs that is guaranteed to fit eventually.
    pub(crate) fn reserve_for_jobs(&mut self, starved: &[Arc<Job>]) {
        if !starved.is_empty() {
            let releases = self.state.release_timelines();
            let mut waiting = starved.iter().filter(|job| self.state.jobs.queue.is_waiting(job.id.0));
            self.state.jobs.reservation = waiting.find_map(|job| self.state.find_job_reservation(job, &releases));
            self.defer_reservation_check();
        }
    }

    fn defer_reservation_check(&mut self) {
        self.state.jobs.next_reservation_search_ms =
            self.state.now.millis().saturating_add(RESERVATION_CHECK_INTERVAL_MS);
    }

    /// Releases the reservation if it has expired, or if its holder no longer needs it or cannot use it.
    pub(crate) fn revalidate_reservation(&mut self) {
        let Some(reservation) = &self.state.jobs.reservation else { return };
        let (state, now_ms) = (&*self.state, self.state.now.millis());
        let is_paused = match reservation.holder {
            ReservationHolder::Job(job) => {
                state.job(job).is_some_and(|job| state.jobs.queue.settings(&job.spec.queue).paused)
            }
            ReservationHolder::Vm(_) => false,
        };
        let is_check_due = now_ms >= state.jobs.next_reservation_search_ms;
        let is_over = is_paused || reservation.until_ms <= now_ms || !state.is_holder_waiting(reservation);
        if is_over || (is_check_due && !state.is_reservation_viable(reservation)) {
            self.release_reservation();
        }
        if is_check_due {
            self.defer_reservation_check();
        }
    }

    /// Releases the reservation if the job that is starting is its holder, or is of the holder's queue and class and
    /// starts on the reserved node.
    pub(crate) fn consume_reservation(&mut self, job: &Job, node: NodeId) {
        let is_for = |reservation: &CapacityReservation| {
            reservation.holder == ReservationHolder::Job(job.id)
                || (reservation.node == node && reservation.is_for(&job.spec))
        };
        if self.state.jobs.reservation.as_ref().is_some_and(is_for) {
            self.release_reservation();
        }
    }

    fn release_reservation(&mut self) {
        self.state.jobs.reservation = None;
        self.job_capacity_freed();
    }
}
