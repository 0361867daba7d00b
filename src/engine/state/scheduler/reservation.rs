//! Capacity reservations, for a VM that does not fit or for a large job that smaller jobs would starve.
//!
//! The cluster has at most one reservation. It is on the node that will have enough capacity first, judging by when its
//! running jobs must end. Until then, another job may start on that node only if both fit; other nodes are unaffected.
//! This is EASY backfilling from batch schedulers (Lifka, 1995).
//!
//! A VM should already be running, so it takes precedence over jobs: it gets a reservation at once, and no job starts
//! on that node until the VM has. VM placement ignores reservations; if a VM takes reserved capacity, the holder gets a
//! new reservation.

use super::backfill::{CapacityReservation, ReleaseTimeline, release_timeline, total_allocation};
use super::capacity::job_capacity_freed;
use super::filter_reason::{FilterReason, ReservationHolder};
use super::job_placement::{job_filter_reason, job_shortage, queue_limit_reason};
use super::vm_placement::{vm_filter_reason, vm_shortage};
use crate::queue::dispatch::AGING_INTERVAL_MS;
use crate::queue::fully_aged_at_ms;
use crate::transaction::Transaction;
use crate::{ActualState, Allocation, Job, Node, NodeId, State, Vm};
use std::sync::Arc;

/// How often a reservation is searched for or revalidated, which requires a scan of all running jobs.
const RESERVATION_CHECK_INTERVAL_MS: u64 = 10_000;

/// Makes a reservation for the first of these VMs that is guaranteed to fit eventually.
pub(super) fn reserve_for_vms(tx: &mut Transaction<'_>, unplaced: &[Arc<Vm>]) {
    if unplaced.is_empty() {
        return;
    }
    let releases = release_timelines(tx.state);
    let reservation = unplaced.iter().find_map(|vm| find_vm_reservation(tx.state, vm, &releases));
    tx.state.scheduler.waiting_scan.next_reservation_search_ms =
        tx.cx.now.millis().saturating_add(RESERVATION_CHECK_INTERVAL_MS);
    if reservation.is_some() {
        tx.state.scheduler.reservation = reservation;
    }
}

/// Makes a reservation for the first of these jobs that is guaranteed to fit eventually.
pub(super) fn reserve_for_jobs(tx: &mut Transaction<'_>, starved: &[Arc<Job>]) {
    if !starved.is_empty() {
        let releases = release_timelines(tx.state);
        let mut waiting = starved.iter().filter(|job| tx.state.queues.ready().is_waiting(job.id.0));
        tx.state.scheduler.reservation = waiting.find_map(|job| find_job_reservation(tx.state, job, &releases));
        defer_reservation_check(tx);
    }
}

/// Releases the reservation if it has expired, or if its holder no longer needs it or cannot use it.
pub(super) fn revalidate_reservation(tx: &mut Transaction<'_>) {
    let Some(reservation) = &tx.state.scheduler.reservation else { return };
    let now_ms = tx.cx.now.millis();
    let is_paused = match reservation.holder {
        ReservationHolder::Job(job) => {
            tx.state.jobs.get(job).is_some_and(|job| tx.state.queues.ready().settings(&job.spec.queue).paused)
        }
        ReservationHolder::Vm(_) => false,
    };
    let is_check_due = now_ms >= tx.state.scheduler.next_reservation_search_ms;
    let is_over = is_paused || reservation.until_ms <= now_ms || !is_holder_waiting(tx.state, reservation);
    if is_over || (is_check_due && !is_reservation_viable(tx.state, reservation)) {
        release_reservation(tx);
    }
    if is_check_due {
        defer_reservation_check(tx);
    }
}

/// Releases the reservation if the job that is starting is its holder, or is of the holder's queue and class and
/// starts on the reserved node.
pub(super) fn consume_reservation(tx: &mut Transaction<'_>, job: &Job, node: NodeId) {
    let is_for = |reservation: &CapacityReservation| {
        reservation.holder == ReservationHolder::Job(job.id)
            || (reservation.node == node && reservation.is_for(&job.spec))
    };
    if tx.state.scheduler.reservation.as_ref().is_some_and(is_for) {
        release_reservation(tx);
    }
}

fn release_reservation(tx: &mut Transaction<'_>) {
    tx.state.scheduler.reservation = None;
    job_capacity_freed(tx);
}

fn defer_reservation_check(tx: &mut Transaction<'_>) {
    tx.state.scheduler.next_reservation_search_ms = tx.cx.now.millis().saturating_add(RESERVATION_CHECK_INTERVAL_MS);
}

/// True if a job that does not fit may get a reservation: it has been at the highest priority for a further aging
/// interval, no reservation exists, and a search is due.
pub(super) fn is_starved(state: &State, job: &Job) -> bool {
    let (scheduler, now_ms) = (&state.scheduler, state.now.millis());
    let starved_ms = now_ms.saturating_sub(fully_aged_at_ms(job.changed.millis(), job.spec.priority));
    scheduler.reservation.is_none() && starved_ms >= AGING_INTERVAL_MS && now_ms >= scheduler.next_reservation_search_ms
}

/// True if no VM has a reservation and a search is due.
pub(super) fn may_reserve_for_vms(state: &State) -> bool {
    let is_for_vm = |reservation: &CapacityReservation| matches!(reservation.holder, ReservationHolder::Vm(_));
    !state.scheduler.reservation.as_ref().is_some_and(is_for_vm)
        && state.now.millis() >= state.scheduler.waiting_scan.next_reservation_search_ms
}

/// True if only memory or CPUs keep the VM off some node.
pub(super) fn lacks_only_capacity(state: &State, vm: &Vm) -> bool {
    state.nodes.iter().any(|node| lacks_only_capacity_on(state, node, vm))
}

/// True if the reservation's holder is still waiting.
pub(super) fn is_holder_waiting(state: &State, reservation: &CapacityReservation) -> bool {
    match reservation.holder {
        ReservationHolder::Job(job) => state.queues.ready().is_waiting(job.0),
        ReservationHolder::Vm(vm) => state.vms.get(vm).is_some_and(|vm| awaits_capacity(state, vm)),
    }
}

/// Finds a reservation for a job. None if no node is guaranteed to have capacity.
fn find_job_reservation(
    state: &State,
    job: &Job,
    releases: &[(&Node, ReleaseTimeline)],
) -> Option<CapacityReservation> {
    let (spec, requested) = (&job.spec, job.spec.resources());
    let lacks_capacity = |node: &Node| {
        matches!(
            job_filter_reason(state, node, spec),
            Some(FilterReason::Cpus { .. } | FilterReason::MemoryWithWorkDir { .. })
        )
    };
    let releases = releases.iter().filter(|(node, _)| lacks_capacity(node));
    let (until_ms, node) =
        earliest_fit(releases, |node, released| job_shortage(state, node, requested, released).is_none())?;
    let class = Some((Arc::from(&*spec.queue), spec.scheduling_class()));
    Some(CapacityReservation { holder: ReservationHolder::Job(job.id), class, requested, node, until_ms })
}

/// Finds a reservation for a VM.
fn find_vm_reservation(state: &State, vm: &Vm, releases: &[(&Node, ReleaseTimeline)]) -> Option<CapacityReservation> {
    let requested = vm.size_at_start();
    let releases = releases.iter().filter(|(node, _)| lacks_only_capacity_on(state, node, vm));
    let (until_ms, node) = earliest_fit(releases, |node, released| vm_shortage(state, node, vm, released).is_none())?;
    Some(CapacityReservation { holder: ReservationHolder::Vm(vm.id), class: None, requested, node, until_ms })
}

fn release_timelines(state: &State) -> Vec<(&Node, ReleaseTimeline)> {
    state.nodes.iter().map(|node| (node, release_timeline(state, node))).collect()
}

/// True if the VM could move to or start on this node, filters aside. A drained VM must leave its node, and a VM
/// with a local disk can change nodes only if the disk is being evacuated.
fn may_move_to(state: &State, node: &Node, vm: &Vm) -> bool {
    let disk_allows =
        !vm.has_local_disk() || vm.disk_node().is_none_or(|at| at == node.id || state.nodes.is_evacuating_disks(at));
    disk_allows && (vm.power.node != Some(node.id) || vm.power.actual == ActualState::Waiting)
}

/// True if only memory or CPUs keep the VM off this node.
fn lacks_only_capacity_on(state: &State, node: &Node, vm: &Vm) -> bool {
    may_move_to(state, node, vm)
        && matches!(vm_filter_reason(state, node, vm), Some(FilterReason::Memory { .. } | FilterReason::Cpus { .. }))
}

/// True if the VM will be started or moved as soon as there is capacity.
fn awaits_capacity(state: &State, vm: &Vm) -> bool {
    let is_drained = || {
        vm.power.node.is_some_and(|node| state.nodes.is_draining(node))
            && vm.power.may_move()
            && vm.operations.migration().is_none()
    };
    vm.power.actual == ActualState::Waiting || is_drained()
}

/// True if the reservation can still lead to its holder starting.
fn is_reservation_viable(state: &State, reservation: &CapacityReservation) -> bool {
    let Some(node) = state.nodes.get(reservation.node) else { return false };
    let released = || total_allocation(&release_timeline(state, node));
    match reservation.holder {
        ReservationHolder::Vm(vm) => state.vms.get(vm).filter(|vm| may_move_to(state, node, vm)).is_some_and(|vm| {
            vm_filter_reason(state, node, vm).is_none()
                || lacks_only_capacity_on(state, node, vm) && vm_shortage(state, node, vm, released()).is_none()
        }),
        ReservationHolder::Job(job) => {
            state.jobs.get(job).is_some_and(|job| match job_filter_reason(state, node, &job.spec) {
                // The job fits, but if its queue is at a limit, let other jobs use the capacity.
                None => queue_limit_reason(state, job).is_none(),
                Some(FilterReason::Cpus { .. } | FilterReason::MemoryWithWorkDir { .. }) => {
                    job_shortage(state, node, reservation.requested, released()).is_none()
                }
                Some(_) => false,
            })
        }
    }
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
