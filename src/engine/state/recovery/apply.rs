//! The verb `recover`, the reports of a recovery's target, and what the loss or return of a node does to recoveries.

use super::policy::wants_restore;
use super::stranded::{CHOOSE_UNSAVED, runs_after_recovery};
use super::switch::{start_after_switch, switch};
use super::{
    Automatic, Choices, Outcome, Recovery, RecoveryRecord, RecoveryReport, RecoveryRequest, SavedBackup, policy,
};
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::vm::device::ATTACHED_VOLUMES_MAX;
use crate::volume::named::settle::store_volume;
use crate::{
    ActualState, DiskKey, EventKind, Node, NodeId, ObjectKind, OperationKind, Power, RecoveryState, Reply, State, Vm,
    VmDraft, VmError, VmId, VmTransition, Work,
};
use blixard_text::{Message, Refusal, message};
use std::sync::Arc;

/// The most VMs that a refusal names.
const VMS_NAMED_MAX: usize = 8;
/// The longest name of a plan, a backup or a volume's identity.
const NAME_BYTES_MAX: usize = 255;

pub(crate) fn recover(tx: &mut Transaction<'_>, id: NodeId, request: &RecoveryRequest) -> Result<Reply, Refusal> {
    let node = tx.state.nodes.existing(id)?;
    check_is_lost(&node)?;
    let chosen = chosen_vms(tx.state, &node, request)?;
    let unfenced =
        Vec::from_iter(chosen.iter().filter(|vm| vm.power.may_run_on(id)).take(VMS_NAMED_MAX).map(Vm::label));
    if !unfenced.is_empty() && !request.host_is_off {
        return Err(Refusal::busy(format!(
            "node '{}' is busy: these VMs have no fence, and may still be running there: {}; make sure that the host \
             is off, then confirm that with the option 'host-off'",
            node.name,
            unfenced.join(", ")
        )));
    }
    if chosen.is_empty() {
        return Ok(Reply::Unchanged);
    }
    for vm in chosen {
        if let Err(refusal) = begin(tx, vm.id, &node, request.choices, None) {
            tx.update_vm(vm.id, |_, vm| VmTransition::Changed(vm.record_failure(&node, &refusal.message)));
        }
    }
    Ok(Reply::Done)
}

fn check_is_lost(node: &Node) -> Result<(), Refusal> {
    let reason = if node.lease.expired {
        return Ok(());
    } else if node.is_live() {
        "it is not lost; to move its VMs, drain it"
    } else if node.lease.is_unbounded() {
        "its lease is unbounded, so its guests may still be running; start its daemon again"
    } else {
        "its lease has not expired, so its guests may still be running; try again when it is lost"
    };
    Err(Refusal::busy(format!("node '{}' is busy: {reason}", node.name)))
}

/// The VMs whose recovery has to start, highest priority first.
fn chosen_vms(state: &State, node: &Node, request: &RecoveryRequest) -> Result<Vec<Vm>, Refusal> {
    let stranded = state.stranded_on(node.id);
    for id in &request.vms {
        let vm = state.vms.existing(*id)?;
        let was_recovered =
            vm.recovery.record.as_ref().is_some_and(|record| record.node == node.id && record.is_done());
        if !was_recovered && stranded.iter().all(|other| other.id != *id) {
            return Err(Refusal::invalid(message!(
                format!("invalid vms=: {} does not depend on node '{}'; see ", vm.display_name(), node.name),
                Message::read(format!("nodes/{}/recovery", node.name))
            )));
        }
    }
    let mut chosen = Vec::new();
    for vm in stranded {
        if request.selects(vm) && !vm.operations.has(OperationKind::Recover) {
            chosen.push(vm.clone());
        }
    }
    // If there is not room for all, the VMs that should run get it.
    chosen.sort_by_key(|vm| std::cmp::Reverse((runs_after_recovery(vm), vm.spec.priority)));
    Ok(chosen)
}

/// Starts the recovery of a stranded VM that cannot be running. Only an automatic one has a schedule. A refusal changes
/// nothing.
pub(super) fn begin(
    tx: &mut Transaction<'_>,
    id: VmId,
    node: &Node,
    choices: Choices,
    schedule: Option<Automatic>,
) -> Result<(), Refusal> {
    let vm = tx.state.vms.existing(id)?;
    let (target, reserved) = tx.state.plan_recovery(&vm, node.id, choices)?;
    let mut lost = Vec::new();
    for key in tx.state.lost_disks(&vm, node.id) {
        lost.push(if let DiskKey::Named(volume) = key { Some(volume) } else { None });
    }
    let (attempt, is_automatic) = (tx.cx.seq, schedule.is_some());
    let recovery = Recovery { from: node.id, target, attempt, lost, reserved, choices, is_automatic, backup: None };
    let mark_pending = |vm: &mut VmDraft| {
        vm.recovery.set_outcome(node, Outcome::Pending);
        if let Some(schedule) = schedule {
            vm.recovery.set_schedule(schedule);
        }
    };
    if recovery.lost.is_empty() {
        tx.edit_vm(id, |tx, vm| {
            mark_pending(vm);
            switch(tx, vm, &recovery, &[])
        })?;
        start_after_switch(tx, id);
        return Ok(());
    }
    // A move from the lost node cannot finish, and would compete for the place on the target.
    for mut volume in Vec::from_iter(recovery.volumes(tx.state).filter(|volume| volume.target().is_some()).cloned()) {
        volume.work = None;
        store_volume(tx, volume, None);
    }
    let is_moving = recovery.has_first_disk() && vm.operations.disk_move().is_some();
    let recovering = VmTransition::Changed(EventKind::Recovering(node.name.as_str().into()));
    tx.update_vm(id, |_, vm| {
        vm.operations.begin(Work::Recover(recovery));
        mark_pending(vm);
        vm.power.explain_wait(&format!("it is being restored from a backup, because node '{}' is lost", node.name));
        if is_moving { vm.abort_disk_move("the node that has the disk is lost") } else { recovering.clone() }
    });
    if is_moving {
        tx.update_vm(id, |_, _| recovering);
    }
    Ok(())
}

pub(crate) fn reported(
    tx: &mut Transaction<'_>,
    id: VmId,
    attempt: u64,
    report: &RecoveryReport,
) -> Result<Reply, Refusal> {
    let vm = tx.state.vms.existing(id)?;
    let current = vm.operations.recovery().filter(|own| own.attempt == attempt && own.target == tx.cx.node);
    let Some(mut recovery) = current.cloned() else {
        return Err(Refusal::stale(message!("the recovery of vm ", id, " has ended, or has moved to another node")));
    };
    let mut problem = None;
    match report {
        RecoveryReport::Chosen(backup) => {
            check_names(backup)?;
            if let Some(reason) = objection(tx.state, &vm, &recovery, backup) {
                return end(tx, vm.id, &reason);
            }
            recovery.backup = Some(backup.clone());
        }
        RecoveryReport::Stalled { reason } => problem = Some(truncate_message(reason, ERROR_BYTES_MAX)),
        RecoveryReport::Failed { reason } => return end(tx, vm.id, reason),
        RecoveryReport::Done { .. } if recovery.backup.is_none() && recovery.needs_backup(tx.state, &vm) => {
            return end(tx, vm.id, "one of its volumes needs a backup by now; try again");
        }
        RecoveryReport::Done { skipped } => {
            // Its owner may have lowered max-loss= meanwhile.
            if let Some(reason) =
                recovery.backup.as_ref().and_then(|backup| objection(tx.state, &vm, &recovery, backup))
            {
                return end(tx, vm.id, &reason);
            }
            tx.edit_vm(id, |tx, vm| switch(tx, vm, &recovery, skipped))?;
            start_after_switch(tx, id);
            return Ok(Reply::Done);
        }
    }
    tx.update_vm(id, |_, vm| {
        if let Some(operation) = vm.operations.get_mut(OperationKind::Recover) {
            operation.work = Work::Recover(recovery);
            operation.problem = problem;
        }
        VmTransition::Observed
    });
    tx.cx.touch(ObjectKind::Operation);
    Ok(Reply::Done)
}

fn check_names(backup: &SavedBackup) -> Result<(), Refusal> {
    let mut names = [&backup.plan, &backup.name].into_iter().chain(&backup.volumes);
    let is_legal = |name: &String| name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
    if backup.volumes.len() <= ATTACHED_VOLUMES_MAX && names.all(is_legal) {
        return Ok(());
    }
    Err(Refusal::invalid("invalid backup: it has too many volumes, or a name that is too long"))
}

/// Why the VM must not be restored from its newest intact backup.
fn objection(state: &State, vm: &Vm, recovery: &Recovery, backup: &SavedBackup) -> Option<String> {
    if recovery.choices.unsaved.is_none()
        && let Some(volume) = recovery.volumes(state).find(|volume| !backup.has(volume))
    {
        return Some(format!(
            "it needs an admin's choice: volume '{}' is not in the backup {}; {CHOOSE_UNSAVED}",
            volume.name, backup.name
        ));
    }
    if recovery.is_automatic { policy::objection(state, vm, recovery.from, backup) } else { None }
}

fn end(tx: &mut Transaction<'_>, id: VmId, reason: &str) -> Result<Reply, Refusal> {
    tx.edit_vm(id, |tx, vm| Ok(fail(tx, vm, reason)))
}

/// Ends the VM's recovery, which leaves the VM as it was.
fn fail(tx: &mut Transaction<'_>, vm: &mut VmDraft, reason: &str) -> VmTransition {
    let Some(recovery) = vm.operations.recovery().cloned() else { return VmTransition::Unchanged };
    vm.operations.end(OperationKind::Recover, Err(reason));
    announce_volumes(tx, &recovery);
    let Some(node) = tx.state.nodes.get(recovery.from) else { return VmTransition::Changed(EventKind::Set) };
    let event = vm.record_failure(node, reason);
    policy::back_off(vm, tx.cx.now.millis());
    VmTransition::Changed(event)
}

pub(crate) fn cancel(tx: &mut Transaction<'_>, vm: &mut VmDraft, reason: &str) -> VmTransition {
    let change = fail(tx, vm, reason);
    policy::give_up(vm);
    change
}

/// Follows any change of a VM, which may no longer need a recovery.
pub(crate) fn track(tx: &mut Transaction<'_>, vm: &mut VmDraft) {
    let Some(node) = vm.recovery.record.as_ref().filter(|record| !record.is_done()).map(|record| record.node) else {
        return;
    };
    let is_deleted = vm.power.actual == ActualState::Deleting;
    if let Some(recovery) = vm.operations.recovery().cloned() {
        let reason = if is_deleted {
            "the VM was deleted"
        } else if recovery.is_automatic && !wants_restore(vm) {
            // That is how an owner keeps the newer data in use.
            "the VM was stopped, or no longer has ha=restore"
        } else {
            return;
        };
        vm.operations.end(OperationKind::Recover, Err(reason));
        announce_volumes(tx, &recovery);
        drop_recovery_record(vm);
    } else if !tx.state.is_stranded(vm, node) {
        drop_recovery_record(vm);
    }
}

/// A node looks for an abandoned copy of a volume when that volume has changed.
fn announce_volumes(tx: &mut Transaction<'_>, recovery: &Recovery) {
    for volume in Vec::from_iter(recovery.volumes(tx.state).cloned()) {
        store_volume(tx, volume, None);
    }
}

/// Gives other targets to the recoveries onto a node that has just been lost.
pub(crate) fn node_lost(tx: &mut Transaction<'_>, lost: &Node) -> Result<(), Refusal> {
    for id in Vec::from_iter(tx.state.recovering_to(lost.id).iter().map(|vm| vm.id)) {
        tx.edit_vm(id, |tx, vm| change_target(tx, vm, lost))?;
    }
    Ok(())
}

fn change_target(tx: &mut Transaction<'_>, vm: &mut VmDraft, lost: &Node) -> Result<VmTransition, Refusal> {
    let Some(old) = vm.operations.recovery().cloned() else { return Ok(VmTransition::Unchanged) };
    let (target, reserved) = match tx.state.plan_recovery(vm, old.from, old.choices) {
        Ok(planned) => planned,
        Err(refusal) => {
            return Ok(fail(tx, vm, &format!("its target, node '{}', was lost too; {}", lost.name, refusal.message)));
        }
    };
    announce_volumes(tx, &old);
    if let Some(operation) = vm.operations.get_mut(OperationKind::Recover) {
        operation.work = Work::Recover(Recovery { target, reserved, attempt: tx.cx.seq, backup: None, ..old });
        operation.problem = None;
    }
    let name = tx.state.nodes.existing(target)?.name;
    Ok(VmTransition::Changed(EventKind::Moving(name.into())))
}

/// The VMs that have not been switched yet go on with the newer data on their own node.
pub(crate) fn node_back(tx: &mut Transaction<'_>, node: &Node) -> Result<(), Refusal> {
    for vm in Vec::from_iter(tx.state.vms_tied_to(node.id).into_iter().cloned()) {
        if vm.operations.recovery().is_some_and(|recovery| recovery.from == node.id) {
            end(tx, vm.id, &format!("node '{}' is back, and the VM keeps its data there", node.name))?;
        }
    }
    drop_records(tx, node.id);
    policy::retry_now(tx);
    Ok(())
}

/// Refuses to forget a node while its VMs are being recovered, and otherwise drops what waits for its return.
pub(crate) fn node_forgotten(tx: &mut Transaction<'_>, node: &Node) -> Result<(), Refusal> {
    let is_recovering = |vm: &&Vm| vm.operations.has(OperationKind::Recover);
    if let Some(vm) = tx.state.vms_tied_to(node.id).into_iter().find(is_recovering) {
        return Err(Refusal::busy(format!(
            "node '{}' is busy: {} is being recovered; wait for that, or cancel its operation",
            node.name,
            vm.display_name()
        )));
    }
    drop_records(tx, node.id);
    super::kept::drop_awaited(tx, node.id);
    Ok(())
}

/// Removes the records of the recoveries from this node that have not succeeded.
fn drop_records(tx: &mut Transaction<'_>, node: NodeId) {
    let is_stale = |vm: &Vm| vm.recovery.record.as_ref().is_some_and(|record| record.node == node && !record.is_done());
    for id in tx.state.vms.ids_where(is_stale) {
        tx.update_vm(id, |_, vm| {
            drop_recovery_record(vm);
            VmTransition::Observed
        });
    }
}

impl RecoveryState {
    pub(super) fn set_outcome(&mut self, node: &Node, outcome: Outcome) {
        let earlier = self.record.as_ref().filter(|record| record.node == node.id && !record.is_done());
        let automatic = earlier.and_then(|record| record.automatic);
        let record = RecoveryRecord { node: node.id, node_name: node.name.as_str().into(), outcome, automatic };
        self.record = Some(Arc::new(record));
    }
}

impl VmDraft {
    pub(super) fn record_failure(&mut self, node: &Node, reason: &str) -> EventKind {
        self.recovery.set_outcome(node, Outcome::Failed(truncate_message(reason, ERROR_BYTES_MAX)));
        self.power.explain_wait(&format!("it cannot be recovered from node '{}': {reason}", node.name));
        EventKind::operation_ended(OperationKind::Recover, Err(reason))
    }
}

impl Power {
    /// In any other state, the VM's error explains that state.
    pub(super) fn explain_wait(&mut self, reason: &str) {
        if self.actual == ActualState::Waiting {
            self.error = Some(VmError::new(reason));
        }
    }
}

/// Keeps only the record of a recovery that has succeeded.
fn drop_recovery_record(vm: &mut VmDraft) {
    if vm.recovery.record.take_if(|record| !record.is_done()).is_some() && vm.power.actual != ActualState::Failed {
        vm.power.error = None;
    }
}
