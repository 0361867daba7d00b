//! Room that is kept for a VM that has none, or for a job that wants much of a node at once, and that smaller jobs would pass for ever.
//!
//! It is kept on one node at a time in the whole cluster, for one of them: where there will be enough first, by when the jobs that run there must
//! have ended. Until then others begin there only if both fit; all other room is for whoever fits. So do batch schedulers (EASY: Lifka, 1995).
//! A VM was to run already: it comes before any job, has room kept at once, and until it has begun no job begins there. VMs don't ask whether room is
//! kept: if one takes it, whoever waits is given another.

use super::filter_reason::FilterReason;
use crate::engine::state::apply::Transaction;
use crate::engine::state::job::Job;
use crate::engine::state::queue::dispatch::{AGING_INTERVAL_MS, SchedulingClass};
use crate::engine::state::queue::fully_aged_at_ms;
use crate::engine::state::{ActualState, Allocation, JobId, JobSpec, Node, NodeId, State, Vm, VmId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Room is kept for so long at the most, in milliseconds, and a job without `timeout=` counts as one that ends within that time; after it as one
/// that stays.
const RESERVATION_HORIZON_MS: u64 = 3_600_000;
/// So long it may take until a job is gone whose time is over.
const JOB_CLEANUP_MS: u64 = 60_000;
/// How often room is looked for, or looked after: it costs a look at all jobs that run.
const RESERVATION_CHECK_INTERVAL_MS: u64 = 10_000;

/// For whom room is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReservationHolder {
    /// A VM that is to run, or that a drain is to move.
    Vm(VmId),
    /// A job that is ready.
    Job(JobId),
}

/// What is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CapacityReservation {
    #[serde(rename = "who")]
    pub(crate) holder: ReservationHolder,
    /// Jobs of this queue who want the same may begin there: whose turn it is among them is for the queue to say.
    #[serde(rename = "kind")]
    class: Option<(Arc<str>, SchedulingClass)>,
    /// What it wants.
    #[serde(rename = "wants")]
    requested: Allocation,
    node: NodeId,
    /// By then it has begun, or the room is given back.
    until_ms: u64,
}

impl CapacityReservation {
    fn is_for(&self, spec: &JobSpec) -> bool {
        self.class.as_ref().is_some_and(|(queue, class)| **queue == *spec.queue && *class == spec.scheduling_class())
    }
}

/// What jobs hold of a node, and by when they are gone, in that order.
type ReleaseTimeline = Vec<(u64, Allocation)>;

fn total_allocation<'e>(releases: impl IntoIterator<Item = &'e (u64, Allocation)>) -> Allocation {
    releases.into_iter().fold(Allocation::default(), |sum, (_, held)| sum.plus(*held))
}

/// Where it fits first of these nodes, once so much has ended, and by when. None: nowhere for sure.
fn earliest_fit<'n>(
    releases: impl Iterator<Item = &'n (&'n Node, ReleaseTimeline)>,
    fits: impl Fn(&Node, Allocation) -> bool,
) -> Option<(u64, NodeId)> {
    let by_ms = |(node, releases): &'n (&Node, ReleaseTimeline)| {
        // Most often there is not enough even then: that is soon known.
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
    /// By when its attempt is gone, in milliseconds of the cluster's time. None: not soon enough to wait for.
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
    /// For whom this node's room is kept, if there is not enough for this job beside it.
    pub(super) fn blocking_reservation(&self, node: &Node, spec: &JobSpec) -> Option<ReservationHolder> {
        let reservation = self
            .jobs
            .reservation
            .as_ref()
            .filter(|reservation| reservation.node == node.id && !reservation.is_for(spec))?;
        // A VM is not to wait until all must have ended that run there.
        if let ReservationHolder::Job(_) = reservation.holder {
            let released = total_allocation(
                self.release_timeline(node).iter().take_while(|(released_ms, _)| *released_ms <= reservation.until_ms),
            );
            self.job_shortage(node, spec.resources().plus(reservation.requested), released)?;
        }
        Some(reservation.holder)
    }

    /// The node that keeps its room for this one.
    pub(super) fn reserved_node(&self, holder: ReservationHolder) -> Option<&Node> {
        self.nodes.get(&self.jobs.reservation.as_ref().filter(|reservation| reservation.holder == holder)?.node)
    }

    /// When what is kept is to be looked after, in milliseconds of the cluster's time.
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

    /// Was this job, which fits nowhere now, passed for so long that room may be kept for it? All that comes is behind it, and has been for as
    /// long as a level of priority is worth.
    pub(crate) fn is_starved(&self, job: &Job) -> bool {
        let (jobs, now_ms) = (&self.jobs, self.now.millis());
        let starved_ms = now_ms.saturating_sub(fully_aged_at_ms(job.changed.millis(), job.spec.priority));
        jobs.reservation.is_none() && starved_ms >= AGING_INTERVAL_MS && now_ms >= jobs.next_reservation_search_ms
    }

    /// The room to keep for a job, with the ends on each node. None: there will be none for sure.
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

    /// The same for a VM.
    fn find_vm_reservation(&self, vm: &Vm, releases: &[(&Node, ReleaseTimeline)]) -> Option<CapacityReservation> {
        let requested = Allocation { memory_bytes: vm.spec.memory_bytes, cpus: vm.spec.cpus.into(), disk_bytes: 0 };
        let releases = releases.iter().filter(|(node, _)| self.lacks_only_capacity_on(node, vm));
        let (until_ms, node) = earliest_fit(releases, |node, released| self.vm_shortage(node, vm, released).is_none())?;
        Some(CapacityReservation { holder: ReservationHolder::Vm(vm.id), class: None, requested, node, until_ms })
    }

    /// Could this VM begin on a node, if that will do? One that a drain is to move can anywhere else, and one with a disk only if it is given away.
    fn may_move_to(&self, node: &Node, vm: &Vm) -> bool {
        let disk_allows = vm.disk_node().is_none_or(|at| at == node.id || self.is_evacuating_disks(at));
        disk_allows && (vm.node != Some(node.id) || vm.actual == ActualState::Waiting)
    }

    /// Is room all that this VM lacks on a node?
    fn lacks_only_capacity_on(&self, node: &Node, vm: &Vm) -> bool {
        self.may_move_to(node, vm)
            && matches!(self.vm_filter_reason(node, vm), Some(FilterReason::Memory { .. } | FilterReason::Cpus { .. }))
    }

    /// Is there a node where it is?
    pub(super) fn lacks_only_capacity(&self, vm: &Vm) -> bool {
        self.nodes.values().any(|node| self.lacks_only_capacity_on(node, vm))
    }

    /// Has no VM room kept, and is it time to look for some?
    pub(super) fn may_reserve_for_vms(&self) -> bool {
        let is_for_vm = |reservation: &CapacityReservation| matches!(reservation.holder, ReservationHolder::Vm(_));
        !self.jobs.reservation.as_ref().is_some_and(is_for_vm)
            && self.now.millis() >= self.reschedule_scan.next_reservation_search_ms
    }

    /// Is the VM to begin somewhere, or to be moved, as soon as there is room?
    fn awaits_capacity(&self, vm: &Vm) -> bool {
        let is_drained = || vm.node.is_some_and(|node| self.draining.contains(&node)) && vm.may_move();
        vm.actual == ActualState::Waiting || is_drained()
    }

    /// Does it still wait for whom this room is kept?
    pub(crate) fn is_holder_waiting(&self, reservation: &CapacityReservation) -> bool {
        match reservation.holder {
            ReservationHolder::Job(job) => self.jobs.queue.is_waiting(job.0),
            ReservationHolder::Vm(vm) => self.vm(vm).is_some_and(|vm| self.awaits_capacity(vm)),
        }
    }

    /// Can it still come to what it is kept for?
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
                    // All is there: if its queue is at its limits, others may have it.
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
    /// Keeps room for the first of these VMs for which there will be some.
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

    /// Keeps room for the first of these for which there is some.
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

    /// Gives the room back if nobody waits for it any more, or can have it.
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

    /// This one begins there: was the room kept for it, or for one that wants the same?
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
