//! The operations that start or end as a consequence of a VM's transition.

use crate::machine::transaction::Transaction;
use crate::scheduler::capacity::capacity_freed;
use crate::{ObjectKind, OperationKind, SnapshotPhase, Vm, Work};

/// Starts and ends the operations that follow from a VM's transition, and records all of them in the table.
pub(crate) fn track(tx: &mut Transaction<'_>, vm: &mut Vm) {
    match (vm.disk_to_grow(), vm.operations.has(OperationKind::GrowDisk)) {
        (Some(_), false) => vm.operations.begin(Work::GrowDisk),
        (None, true) => drop(vm.operations.end(OperationKind::GrowDisk, Ok(()))),
        _ => {}
    }
    follow_backup(vm);
    let at = tx.moment();
    if tx.state.operations.follow(vm, at) {
        // A write that ended without a volume leaves a start to the search.
        if vm.operations.is_empty() {
            vm.repeat_search(at.seq);
        }
        tx.cx.touch_members(ObjectKind::Operation);
        // A drain, or a start on another node, may have been waiting.
        capacity_freed(tx);
    } else if !vm.operations.is_empty() {
        tx.cx.touch(ObjectKind::Operation);
    }
}

/// Fails a backup whose snapshot has failed, and removes a snapshot whose backup has ended.
fn follow_backup(vm: &mut Vm) {
    let temporary = vm.volume.snapshots.iter().rfind(|snapshot| snapshot.is_temporary);
    match (temporary, vm.operations.has(OperationKind::Backup)) {
        (None, true) => {
            let reason = vm.operations.last.disk_job_error.clone();
            vm.operations.end(OperationKind::Backup, Err(reason.as_deref().unwrap_or("its snapshot is gone")));
        }
        (Some(snapshot), false) if snapshot.phase == SnapshotPhase::Ready && !vm.volume.is_missing() => {
            vm.queue_removal(snapshot.id);
        }
        _ => {}
    }
}
