//! VM rescheduling: moving VMs off lost and draining nodes, and placing VMs that wait for capacity.
//!
//! [`settle_vms`] processes the consequences of an entry at its end, in bounded batches. Each entry examines a
//! limited number of VMs and leaves the rest to the next entry; lease renewals guarantee that there is one.
//!
//! A drain first migrates VMs live (`live_drain`). It moves the others one at a time, so that a service spread over
//! several VMs stays available: it reserves capacity on another node, stops the VM and starts it there. The next VM
//! follows only when this one is running or has failed.

use super::capacity::capacity_freed;
use super::compatibility::is_limited_by_features;
use super::live_drain::{has_migrations_left, start_migrations};
use super::reservation::{lacks_only_capacity, may_reserve_for_vms, reserve_for_vms};
use super::vm_placement::{VmPlacement, is_placed_like, place};
use crate::node::apply::{change_node, remove_node};
use crate::operation::Relocation;
use crate::operation::admit::holder;
use crate::transaction::Transaction;
use crate::vm::{WaitKey, ids};
use crate::volume::named::settle::settle_volumes_on;
use crate::{
    ActualState, DesiredState, EventKind, Node, NodeId, NodeScheduleState, OperationKind, Power, Reply, State, Vm,
    VmDraft, VmId, VmTransition, Work,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most VMs that one entry examines in each phase.
const VM_BATCH_MAX: usize = 256;

/// The most VMs that each scan proposes as candidates for a reservation.
const RESERVATION_CANDIDATES_MAX: usize = 8;
/// The most VMs for which a node's status explains why a drain cannot move them.
const DRAIN_BLOCKERS_MAX: usize = 8;

/// The progress of the scan over waiting VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingScan {
    /// The scan resumes after this key; None if it has finished.
    after: Option<WaitKey>,
    /// Capacity has been freed since the scan started, so another scan is needed.
    #[serde(rename = "again")]
    pub(super) capacity_freed: bool,
    /// The earliest cluster time of the next search for a VM reservation.
    #[serde(rename = "for_room_ms")]
    pub(super) next_reservation_search_ms: u64,
}

impl Power {
    /// Unassigns a stopped VM from a draining node.
    pub(super) fn unassign(&mut self) -> EventKind {
        self.node = None;
        self.placement_reason =
            Some("it was unassigned because its node was drained; its next start chooses another node".into());
        EventKind::Unassigned
    }
}

/// True if a drain must find the VM a new node. A stopped VM without a disk needs none.
fn needs_new_node(vm: &Vm) -> bool {
    vm.power.may_move() || vm.power.is_stopped() && !vm.spec.is_diskless() && !vm.volume.is_missing()
}

/// Stops the VM in order to start it on the target, where capacity is reserved.
pub(super) fn move_to(vm: &mut VmDraft, relocation: Relocation, node_name: &str) -> EventKind {
    vm.power.actual = ActualState::Stopping;
    vm.power.run.stop_grace_ms = vm.spec.grace_ms;
    vm.operations.begin(Work::Relocate(relocation));
    EventKind::Moving(node_name.into())
}

/// Processes the consequences of the entry's commands for VMs.
pub(crate) fn settle_vms(tx: &mut Transaction<'_>) -> Result<(), Refusal> {
    if tx.state.nodes.draining().next().is_none() && !tx.state.vms.has_waiting() && !injected(Mutant::DrainGoesOn) {
        tx.state.scheduler.waiting_scan = WaitingScan::default();
        return Ok(());
    }
    let (was_capacity_freed, mut has_more) = (tx.state.scheduler.waiting_scan.capacity_freed, false);
    let cancelled = tx.state.nodes.iter().filter(|node| node.moving.is_some() && injected(Mutant::DrainGoesOn));
    let draining: Vec<NodeId> = tx.state.nodes.draining().chain(cancelled.map(|node| node.id)).collect();
    let mut to_move = Vec::new();
    for id in draining {
        has_more |= advance_drain(tx, id, was_capacity_freed, &mut to_move)?;
    }
    // VMs that are not running take precedence.
    let unplaced: Vec<Arc<Vm>> = place_waiting(tx).into_iter().chain(to_move).collect();
    reserve_for_vms(tx, &unplaced);
    if has_more {
        capacity_freed(tx);
    }
    Ok(())
}

/// Starts the waiting VMs that fit. If a reservation is possible, returns some of the others as candidates for it.
fn place_waiting(tx: &mut Transaction<'_>) -> Vec<Arc<Vm>> {
    let mut after = match &tx.state.scheduler.waiting_scan {
        WaitingScan { after: Some(after), .. } => Bound::Excluded(*after),
        WaitingScan { capacity_freed: true, .. } => Bound::Unbounded,
        WaitingScan { .. } => return Vec::new(),
    };
    if after == Bound::Unbounded {
        tx.state.scheduler.waiting_scan.capacity_freed = false;
    }
    let next: Vec<_> = tx.state.vms.waiting_from(after).take(VM_BATCH_MAX).collect();
    // Once an unconstrained VM does not fit, skip VMs with the same image that need at least as much.
    let (mut no_fit, mut unplaced): (Option<Arc<Vm>>, Vec<Arc<Vm>>) = (None, Vec::new());
    let can_reserve = may_reserve_for_vms(tx.state);
    for key in &next {
        after = Bound::Excluded(*key);
        let Some(vm) = tx.state.vms.get(key.1).filter(|vm| !vm.volume.is_missing()).cloned() else { continue };
        let needs_at_least = |smaller: &Arc<Vm>| {
            vm.spec.image == smaller.spec.image
                && vm.size_at_start().memory_bytes >= smaller.size_at_start().memory_bytes
                && vm.size_at_start().cpus >= smaller.size_at_start().cpus
        };
        if no_fit.as_ref().is_some_and(needs_at_least) {
            continue;
        }
        if let Ok(placed) = place(tx.state, &vm, None) {
            tx.update_vm(vm.id, |tx, vm| {
                VmTransition::Changed(vm.start_generation(placed.node, &placed.reason, false, tx.cx.seq))
            });
            continue;
        }
        if can_reserve && unplaced.len() < RESERVATION_CANDIDATES_MAX && lacks_only_capacity(tx.state, &vm) {
            unplaced.push(vm.clone());
        }
        let is_special =
            vm.devices.has_volumes() || !vm.spec.hostdevs.is_empty() || is_limited_by_features(tx.state, &vm);
        if vm.spec.is_diskless()
            && vm.spec.constraints == Default::default()
            && vm.spec.cpu_model.is_none()
            && !is_special
        {
            no_fit = Some(vm);
        }
    }
    let is_end = next.len() < VM_BATCH_MAX;
    tx.state.scheduler.waiting_scan.after = match after {
        Bound::Excluded(at) if !is_end => Some(at),
        _ => None,
    };
    unplaced
}

/// Advances a drain by one step if one is due. Returns true if the next entry must continue it. Appends to
/// `unplaced` the VMs that lack only capacity to be moved.
fn advance_drain(
    tx: &mut Transaction<'_>,
    id: NodeId,
    capacity_freed: bool,
    unplaced: &mut Vec<Arc<Vm>>,
) -> Result<bool, Refusal> {
    let moving = tx.state.nodes.get(id).and_then(|node| node.moving);
    if moving.is_some_and(|moving| !is_move_over(tx, moving, id)) || !(moving.is_some() || capacity_freed) {
        return Ok(false);
    }
    tx.state.nodes.set_moving_vm(id, None);
    hand_over_shared_disks(tx, id);
    start_migrations(tx, id);
    if has_migrations_left(tx.state, id) {
        return Ok(false);
    }
    let no_fit = match next_to_move(tx, id) {
        Ok((vm, placed)) => {
            let node_name = tx.state.nodes.get(placed.node).map(|node| node.name.clone()).unwrap_or_default();
            tx.state.nodes.set_moving_vm(id, Some(vm.id));
            tx.update_vm(vm.id, |tx, vm| {
                if !vm.power.may_move() {
                    return VmTransition::Changed(vm.move_stopped_to(placed.node, &node_name, tx.cx.seq));
                }
                let size = tx.rules().admits_relocation_size().then(|| vm.spec.size());
                VmTransition::Changed(move_to(vm, Relocation { target: placed.node, size }, &node_name))
            });
            return Ok(false);
        }
        Err(no_fit) => no_fit,
    };
    unplaced.extend(no_fit);
    let has_more = unassign_stopped_vms(tx, id);
    settle_volumes_on(tx, id);
    finish_drain(tx, id)?;
    Ok(has_more)
}

/// True if a move is over: the VM is running elsewhere or has stopped. The drain does not wait for a target node
/// that is down or a disk that cannot be copied.
fn is_move_over(tx: &Transaction<'_>, moving: VmId, from: NodeId) -> bool {
    let is_live = |id: NodeId| tx.state.nodes.get(id).is_some_and(Node::is_live);
    tx.state.vms.get(moving).is_none_or(|vm| match vm.power.actual {
        ActualState::Stopping => false,
        _ if vm.operations.disk_copy_error().is_some() => true,
        _ if vm.power.actual == ActualState::Starting || vm.operations.disk_move().is_some() => {
            vm.power.node.is_none_or(|node| node == from || !is_live(node))
        }
        _ => true,
    })
}

/// The first VM that can be moved, with its new node. Otherwise, some VMs that lack only capacity.
fn next_to_move(tx: &Transaction<'_>, id: NodeId) -> Result<(Arc<Vm>, VmPlacement), Vec<Arc<Vm>>> {
    let stays =
        |vm: &Vm| tx.state.nodes.get(id).is_some_and(|node| vm.spec.constraints.node.as_ref() == Some(&node.name));
    let mut no_fit: Vec<&Arc<Vm>> = Vec::new();
    let is_stalled = tx.state.vms.stalled_disk_copy(id).is_some();
    let is_movable = |vm: &&Arc<Vm>| needs_new_node(vm) && !stays(vm) && !(vm.has_local_disk() && is_stalled);
    for vm in tx.state.vms.on_node(id).filter(is_movable).filter(|vm| obstacle(tx.state, vm).is_none()) {
        if no_fit.iter().any(|other| is_placed_like(other, vm)) {
            continue;
        }
        match place_elsewhere(tx.state, vm, id) {
            Ok(placed) => return Ok((vm.clone(), placed)),
            Err(_) if no_fit.len() < VM_BATCH_MAX => no_fit.push(vm),
            Err(_) => break,
        }
    }
    if !may_reserve_for_vms(tx.state) {
        return Err(Vec::new());
    }
    let lack_capacity = no_fit.into_iter().filter(|vm| vm.power.may_move() && lacks_only_capacity(tx.state, vm));
    Err(lack_capacity.take(RESERVATION_CANDIDATES_MAX).cloned().collect())
}

/// Why a drain may not stop or move the VM now.
fn obstacle(state: &State, vm: &Vm) -> Option<String> {
    let is_paused = vm.power.actual == ActualState::Paused
        || (vm.power.actual, vm.power.desired) == (ActualState::Running, DesiredState::Paused);
    if is_paused && state.rules().drains_around_paused_vms() {
        return Some("it is paused, and a restart would lose its memory; resume or stop it".to_owned());
    }
    if vm.power.is_resuming() {
        return Some("it is loading its saved memory".to_owned());
    }
    holder(state, vm, OperationKind::Relocate)
}

/// Gives stopped VMs with a shared disk another node. Nothing is copied, so they need not go one at a time.
fn hand_over_shared_disks(tx: &mut Transaction<'_>, id: NodeId) {
    let is_idle = |vm: &&Arc<Vm>| vm.volume.shared_storage.is_some() && vm.power.is_stopped();
    for vm in ids(tx.state.vms.on_node(id).filter(is_idle).take(VM_BATCH_MAX)) {
        tx.update_vm(vm, |tx, vm| {
            let Ok(placed) = place_elsewhere(tx.state, vm, id) else { return VmTransition::Unchanged };
            let Some(node) = tx.state.nodes.get(placed.node) else { return VmTransition::Unchanged };
            VmTransition::Changed(vm.move_stopped_to(node.id, &node.name, tx.cx.seq))
        });
    }
}

/// Unassigns stopped VMs that have no disk on this node. Returns true if there may be more.
fn unassign_stopped_vms(tx: &mut Transaction<'_>, id: NodeId) -> bool {
    let is_unassignable = |vm: &&Arc<Vm>| {
        (vm.spec.is_diskless() || vm.volume.is_missing()) && vm.power.is_stopped() && vm.operations.is_empty()
    };
    let stopped = ids(tx.state.vms.on_node(id).filter(is_unassignable).take(VM_BATCH_MAX));
    for vm in &stopped {
        tx.update_vm(*vm, |_, vm| VmTransition::Changed(vm.power.unassign()));
    }
    stopped.len() == VM_BATCH_MAX
}

fn finish_drain(tx: &mut Transaction<'_>, id: NodeId) -> Result<(), Refusal> {
    // Jobs are not moved; the drain waits for them to finish.
    if !tx.state.is_node_empty(id)
        || tx.state.image_to_hand_over(id).is_some()
        || tx.state.jobs.input_to_hand_over(&tx.state.nodes, id).is_some()
    {
        return Ok(());
    }
    let Some(node) = tx.state.nodes.get(id).cloned() else { return Ok(()) };
    match node.schedule {
        NodeScheduleState::Draining => {
            change_node(tx, id, EventKind::Drained, |node| node.schedule = NodeScheduleState::Drained)?
        }
        // If the cluster would lose its quorum, the node stays as drained and can be removed later.
        NodeScheduleState::Leaving => match remove_node(tx, &node) {
            Ok(reply) => reply,
            Err(refusal) => {
                let event = EventKind::trouble(&refusal.message);
                change_node(tx, id, event, |node| node.schedule = NodeScheduleState::Drained)?
            }
        },
        NodeScheduleState::Open | NodeScheduleState::Cordoned | NodeScheduleState::Drained => Reply::Unchanged,
    };
    Ok(())
}

/// Chooses a new node for a VM on a draining node. A stopped VM goes where it could start, or failing that, where
/// its disk fits.
fn place_elsewhere(state: &State, vm: &Vm, from: NodeId) -> Result<VmPlacement, Refusal> {
    let placed = place(state, vm, Some(from));
    if vm.power.is_stopped() { placed.or_else(|_nowhere| place(state, &vm.as_disk_only(), Some(from))) } else { placed }
}

impl State {
    /// The running VMs that the node's drain cannot migrate live because of a hostdev. Each has the node on which the
    /// drain would now start it, or the reason why it stays.
    pub fn drained_hostdev_vms<'s>(&'s self, node: &Node) -> Vec<(&'s Vm, Result<&'s Node, String>)> {
        if !self.nodes.is_draining(node.id) {
            return Vec::new();
        }
        let mut vms = Vec::new();
        for vm in self.vms.on_node(node.id).filter(|vm| vm.power.may_move() && vm.hostdevs().next().is_some()) {
            let placed = match obstacle(self, vm) {
                Some(reason) => Err(reason),
                None => place_elsewhere(self, vm, node.id).map_err(|refusal| refusal.message),
            };
            vms.push((&**vm, placed.and_then(|placed| self.nodes.get(placed.node).ok_or_else(String::new))));
        }
        vms
    }

    /// A few of the VMs that the node's drain cannot move now, each with the reason.
    pub fn drain_blockers(&self, node: &Node) -> Vec<(VmId, String)> {
        if !self.nodes.is_draining(node.id) {
            return Vec::new();
        }
        let node_vms =
            self.vms.on_node(node.id).filter(|vm| Some(vm.id) != node.moving && vm.operations.migration().is_none());
        let stalled = self.vms.stalled_disk_copy(node.id);
        let blocker = |vm: &Arc<Vm>| match place_elsewhere(self, vm, node.id) {
            _ if obstacle(self, vm).is_some() => obstacle(self, vm).map(|reason| (vm.id, reason)),
            Ok(_) if vm.has_local_disk() && needs_new_node(vm) => stalled
                .map(|stalled| (vm.id, format!("waiting for the disk of vm {stalled}, which cannot be copied yet"))),
            Err(refusal) if needs_new_node(vm) => Some((vm.id, refusal.message)),
            _ => None,
        };
        node_vms.take(VM_BATCH_MAX).filter_map(blocker).take(DRAIN_BLOCKERS_MAX).collect()
    }
}
