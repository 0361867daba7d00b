//! Backups. The engine takes a temporary snapshot, keeps it while a client reads it, and removes it however the
//! backup ends. That snapshot counts against neither the limit of snapshots nor the quota.

use super::admit::{admit, check_not_read};
use crate::machine::transaction::Transaction;
use crate::vm::VmTransition;
use crate::vm::lifecycle::{OnNoCapacity, apply_vm_change};
use crate::volume::snapshot::take_temporary;
use crate::{AccessTarget, EventKind, OperationKind, Permission, SnapshotOrigin, Vm, VmId, Work};
use blixard_text::Refusal;

pub(super) fn begin(tx: &mut Transaction<'_>, id: VmId) -> Result<VmId, Refusal> {
    let mut vm = tx.state.vms.existing(id)?;
    tx.check_permission(AccessTarget::Vm(id), Permission::Control, format_args!("vm {id}"))?;
    vm.check_has_disk()?;
    admit(tx.state, &vm, OperationKind::Backup)?;
    // An older client, or a removal that failed, may have left the snapshot of an earlier backup.
    let left = vm.volume.snapshots.iter().filter(|snapshot| snapshot.origin == SnapshotOrigin::Backup);
    let left: Vec<_> = left.map(|left| left.id).filter(|id| check_not_read(tx.state, &vm, Some(*id)).is_ok()).collect();
    let (snapshot, change) = take_temporary(tx, &mut vm, "backup")?;
    left.into_iter().for_each(|id| vm.queue_removal(id));
    vm.operations.begin(Work::Backup(snapshot));
    apply_vm_change(tx, vm, change, OnNoCapacity::Refuse).map(|_| id)
}

pub(super) fn end(vm: &mut Vm, outcome: Result<(), &str>) -> VmTransition {
    vm.operations.end(OperationKind::Backup, outcome);
    VmTransition::Changed(EventKind::operation_ended(OperationKind::Backup, outcome))
}
