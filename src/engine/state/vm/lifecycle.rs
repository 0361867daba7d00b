//! Carries out VM transitions: places and starts VMs, stores and removes them, and informs the scheduler.

use super::VmTransition;
use super::device::plug;
use crate::archive::emit::archive_vm_change;
use crate::machine::transaction::Transaction;
use crate::operation::{self, migration};
use crate::scheduler::capacity::{account_for_vm, capacity_freed};
use crate::scheduler::vm_placement::{VmPlacement, place, place_on_current_node};
use crate::volume::named;
use crate::{
    ActualState, Contents, EventKind, HealthState, Node, NodeId, ObjectKind, OperationKind, Reply, Vm, VmSpec,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

/// How to handle a VM that should start but does not fit on any node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnNoCapacity {
    /// Reject the request.
    Refuse,
    /// Queue the VM, whose desired state is already running.
    Wait,
}

pub(crate) fn apply_vm_change(
    tx: &mut Transaction<'_>,
    vm: Vm,
    change: VmTransition,
    on_no_capacity: OnNoCapacity,
) -> Result<Reply, Refusal> {
    match change {
        VmTransition::Unchanged => return Ok(Reply::Unchanged),
        VmTransition::Changed(event_kind) => store_vm(tx, vm, event_kind),
        VmTransition::Start => start_vm(tx, vm, on_no_capacity)?,
        VmTransition::Restart => restart_vm_in_place(tx, vm)?,
        VmTransition::Remove => remove_vm(tx, vm),
    }
    Ok(Reply::Done)
}

/// Stores a changed VM, emits its event and updates its allocations.
pub(crate) fn store_vm(tx: &mut Transaction<'_>, mut vm: Vm, event: EventKind) {
    track(tx, &mut vm);
    let (old, new) = tx.state.vms.store(tx.cx, vm, event);
    archive_vm_change(tx, old.as_ref(), Some(&new));
    account_for_vm(tx, old.as_deref(), Some(&new));
    // Every transition that ends a run passes here, so none has to remember the migration.
    if new.operations.migration().is_some() && new.actual != ActualState::Running {
        let mut vm = Vm::clone(&new);
        let event = migration::fail(&mut vm, "the VM stopped running");
        store_vm(tx, vm, event);
    }
}

/// Updates the records that follow from a VM's transition.
pub(crate) fn track(tx: &mut Transaction<'_>, vm: &mut Vm) {
    if !tx.rules().tracks_operations() {
        return;
    }
    // Its node has created or relabelled the volume before the launch.
    if vm.run.pid.is_some() && vm.effective_spec().disk_bytes.is_some() {
        vm.volume.contents = Contents::Present;
        vm.volume.found_as = None;
    }
    if !vm.operations.has(OperationKind::Clone) {
        vm.volume.reserved_bytes = 0;
    }
    vm.follow_resume();
    if vm.actual == ActualState::Stopped && !vm.sleeps_reserved() {
        vm.release_resources();
    }
    vm.store_devices(vm.mac());
    plug::track(tx, vm);
    operation::track::track(tx, vm);
}

fn remove_vm(tx: &mut Transaction<'_>, mut vm: Vm) {
    vm.operations.fail_all("the VM was deleted");
    vm.plugs.clear();
    vm.volume.snapshots.clear();
    track(tx, &mut vm);
    if tx.rules().tracks_disk_contents() && vm.actual == ActualState::Deleting && !vm.is_diskless() {
        tx.state.deleted_volumes.record(&vm);
    }
    tx.state.ingress.forks.remove(&vm.id);
    let old = tx.state.vms.remove(tx.cx, vm.id);
    archive_vm_change(tx, old.as_ref(), None);
    account_for_vm(tx, old.as_deref(), None);
    // Wake the scheduler: jobs that target this VM can never run now, and a drain may have been waiting for the
    // removal.
    capacity_freed(tx);
    tx.state.ipam.release_holder(vm.id.0, tx.cx.now, tx.cx.seq);
    tx.cx.touch(ObjectKind::Pool);
}

/// Places a VM and starts its next generation.
fn start_vm(tx: &mut Transaction<'_>, mut vm: Vm, on_no_capacity: OnNoCapacity) -> Result<(), Refusal> {
    vm.reset_failures_if_stable(tx.cx.now);
    named::attach::repeat_searches(tx, &vm);
    if vm.volume.is_missing() {
        vm.volume.contents.repeat_search(tx.cx.seq);
        vm.generation = vm.generation.max(1);
        let event = vm.enter_waiting("the nodes are looking for its disk");
        store_vm(tx, vm, event);
        return Ok(());
    }
    // A revert, for one, must not leave the VM waiting because its node is cordoned.
    let restarts_in_job = vm.is_active() && vm.operations.disk_job().is_some() && vm.pinned_node(tx.state).is_some();
    // The heir of a forgotten node has only the VM's shared disk, and may not suit the VM.
    let is_heir = tx.rules().checks_heirs() && tx.state.vms.get(vm.id).is_some_and(|stored| stored.node != vm.node);
    let stays = restarts_in_job && (!is_heir || injected(Mutant::HeirUnchecked));
    let placed = if stays { place_on_current_node(tx.state, &vm) } else { place(tx.state, &vm, None) };
    if placed.is_err() && start_with_admitted_size(tx, &vm).is_some() {
        return Ok(());
    }
    match (placed, on_no_capacity) {
        (Ok(placed), _) => start_vm_on(tx, vm, &placed, false),
        (Err(refusal), OnNoCapacity::Refuse) => return Err(refusal),
        (Err(refusal), OnNoCapacity::Wait) => {
            let event = vm.enter_waiting(&refusal.message);
            store_vm(tx, vm, event);
        }
    }
    Ok(())
}

/// Completes a drain's move of a VM that has since been given a size that fits nowhere. That size stays pending.
fn start_with_admitted_size(tx: &mut Transaction<'_>, vm: &Vm) -> Option<()> {
    let size = vm.operations.relocation()?.size?;
    let spec = VmSpec { memory_bytes: size.memory_bytes, cpus: size.cpus.try_into().ok()?, ..VmSpec::clone(&vm.spec) };
    let mut admitted = Vm { spec: Arc::new(spec), ..vm.clone() };
    let placed = place(tx.state, &admitted, None).ok()?;
    let event = admitted.start_generation(placed.node, &placed.reason, false, tx.cx.seq);
    admitted.run.started_spec = Some(std::mem::replace(&mut admitted.spec, vm.spec.clone()));
    store_vm(tx, admitted, event);
    Some(())
}

/// Starts a VM's next generation on its current node.
fn restart_vm_in_place(tx: &mut Transaction<'_>, vm: Vm) -> Result<(), Refusal> {
    let placed = place_on_current_node(tx.state, &vm)?;
    start_vm_on(tx, vm, &placed, true);
    Ok(())
}

pub(crate) fn start_vm_on(tx: &mut Transaction<'_>, mut vm: Vm, placed: &VmPlacement, is_restart: bool) {
    let event = vm.start_generation(placed.node, &placed.reason, is_restart, tx.cx.seq);
    store_vm(tx, vm, event);
}

/// Applies a change to every VM on a node, after the node's own state has changed.
pub(crate) fn change_vms_on(
    tx: &mut Transaction<'_>,
    id: NodeId,
    transition: impl Fn(&mut Vm) -> VmTransition,
) -> Result<(), Refusal> {
    let node_vms: Vec<Arc<Vm>> = tx.state.vms.on_node(id).cloned().collect();
    let changed = node_vms.iter().map(|vm| {
        let mut vm = Vm::clone(vm);
        let change = transition(&mut vm);
        (vm, change)
    });
    // Placement depends on the other members of a VM's groups, so first apply the changes that remove members from
    // the node.
    let (to_start, others): (Vec<_>, Vec<_>) = changed.partition(|(_, change)| matches!(change, VmTransition::Start));
    // Then start the VMs that must leave the node, so that their affinity does not keep others there.
    let is_schedulable = tx.state.nodes.get(id).is_some_and(|node| node.check_schedulable().is_ok());
    let stays = |vm: &Vm| place(tx.state, vm, None).is_ok_and(|placed| placed.node == id);
    let (to_leave, to_start): (Vec<_>, Vec<_>) = to_start
        .into_iter()
        .partition(|(vm, _)| is_schedulable && vm.spec.constraints.affinity.is_some() && !stays(vm));
    for (vm, change) in others.into_iter().chain(to_leave).chain(to_start) {
        apply_vm_change(tx, vm, change, OnNoCapacity::Wait)?;
    }
    Ok(())
}

/// Voids the health of the VMs of a node that no longer checks them.
pub(crate) fn forget_health_on(tx: &mut Transaction<'_>, id: NodeId) {
    let is_known = |vm: &&Arc<Vm>| vm.health().is_some_and(|health| health != HealthState::Unknown);
    let checked: Vec<Arc<Vm>> = tx.state.vms.on_node(id).filter(is_known).cloned().collect();
    for vm in checked {
        let mut vm = Vm::clone(&vm);
        vm.forget_health(tx.cx.now);
        store_vm(tx, vm, EventKind::health(HealthState::Unknown, "its node is down"));
    }
}

/// Marks the disks that were being copied from a forgotten node as lost.
pub(crate) fn lose_disks_of(tx: &mut Transaction<'_>, node: &Node) -> Result<(), Refusal> {
    named::report::node_forgotten(tx, node.id, &node.name);
    let lost: Vec<Arc<Vm>> = tx.state.vms.outgoing_disks(node.id).cloned().collect();
    for vm in lost {
        let mut vm = Vm::clone(&vm);
        let change = vm.disk_lost(&node.name, tx.moment());
        apply_vm_change(tx, vm, change, OnNoCapacity::Wait)?;
    }
    Ok(())
}

/// Cancels all moves to this node. This scans every VM, because a move whose drain was cancelled continues but is
/// in no index. Node removal is rare.
pub(crate) fn cancel_moves_to(tx: &mut Transaction<'_>, id: NodeId) {
    let reserved = |vm: &&Arc<Vm>| vm.operations.reserved() == Some(id);
    let moving: Vec<Arc<Vm>> = tx.state.vms.iter().filter(reserved).cloned().collect();
    for vm in moving {
        let mut vm = Vm::clone(&vm);
        vm.operations.end(OperationKind::Relocate, Err("its target was removed"));
        store_vm(tx, vm, EventKind::StartingAgain);
    }
}
