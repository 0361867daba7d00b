//! Converts the VMs of a cluster that gets the rules for volumes.

use super::{VmTransition, follow_up, ids};
use crate::transaction::Transaction;
use crate::{Contents, DiskWriteStatus, ObjectKind, OperationKind, VmDraft};

pub(crate) fn adopt_volume_rules(tx: &mut Transaction<'_>) {
    for id in ids(tx.state.vms.iter()) {
        tx.update_vm(id, convert);
    }
    tx.cx.touch(ObjectKind::Vm);
}

fn convert(tx: &mut Transaction<'_>, vm: &mut VmDraft) -> VmTransition {
    use OperationKind::{RemoveSnapshot, Revert, Snapshot, WriteDisk};
    // Its node has not asked before taking their steps.
    for kind in [Snapshot, RemoveSnapshot, Revert, WriteDisk] {
        if let Some(operation) = vm.operations.get_mut(kind) {
            operation.is_irreversible = true;
        }
    }
    if !vm.spec.is_diskless() && vm.power.generation > 0 && vm.power.node.is_none() {
        // A restore or the loss of its node has left an error. Otherwise the disk was just added.
        let may_be_blank = vm.power.error.is_none();
        vm.abandon_operations("its disk is missing");
        vm.mark_missing(may_be_blank, tx.moment());
    } else if vm.volume.id.since == 0
        && vm.operations.disk_write().is_some_and(|write| write.status == DiskWriteStatus::Done)
    {
        vm.volume.contents = Contents::Present;
        vm.volume.is_self_contained = true;
    }
    follow_up::before_store(tx, vm);
    vm.changed_seq = tx.cx.seq;
    VmTransition::Bookkeeping
}
