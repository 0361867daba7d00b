//! Safety snapshots: a revert of protected data first saves the present disks, so that it can be undone.
//!
//! The snapshot and the revert begin in one entry, as two operations. [`crate::VmOperations::disk_job`] offers the
//! snapshot first, so the node reverts only after that has ended. If the node cannot take it, the revert goes on.

use super::{Snapshot, SnapshotOrigin, SnapshotPhase};
use crate::operation::admit::check_not_read;
use crate::{DiskJob, OperationKind, SnapshotId, State, Vm, VmDraft};

impl State {
    /// True if the VM has `protect=yes`, or a volume has that a revert to this snapshot takes back.
    pub fn reverts_protected_data(&self, vm: &Vm, snapshot: SnapshotId) -> bool {
        let mut volumes = self.volumes.in_snapshot(vm, snapshot);
        vm.spec.is_protected() || volumes.any(|(volume, layer)| volume.is_protected && !layer.was_detached)
    }

    /// The safety snapshot that the VM's running revert is taking, or has taken.
    pub fn safety_snapshot<'v>(&self, vm: &'v Vm) -> Option<&'v Snapshot> {
        let revert = self.operations.get(vm.operations.get(OperationKind::Revert)?.id?)?;
        // No other snapshot can begin during a revert.
        let newest = vm.volume.snapshots.last()?;
        let began_with_revert = newest.created == revert.started && newest.id.0 >= revert.changed_seq;
        (newest.origin == SnapshotOrigin::Revert && began_with_revert).then_some(newest)
    }
}

/// True if the running revert has a safety snapshot of its own. Unlike [`State::safety_snapshot`], this still holds
/// after the revert has begun to change the disks.
pub(crate) fn was_taken_for_revert(state: &State, vm: &Vm) -> bool {
    let Some(id) = vm.operations.get(OperationKind::Revert).and_then(|revert| revert.id) else { return false };
    let (Some(revert), Some(newest)) = (state.operations.get(id), vm.volume.snapshots.last()) else { return false };
    newest.origin == SnapshotOrigin::Revert && newest.created == revert.started
}

/// The reason for the failure of a disk job. A revert needs more space after a safety snapshot, and must be able to
/// read the present data, so it may fail where one without that snapshot would not.
pub(crate) fn with_remedy(state: &State, vm: &Vm, job: DiskJob, reason: &str) -> String {
    if matches!(job, DiskJob::Revert(_)) && was_taken_for_revert(state, vm) {
        return format!("{reason}; with protect=no, a revert does not keep the present data, and needs less space");
    }
    reason.to_owned()
}

/// After a revert with a safety snapshot has succeeded, queues the removal of the earlier ones. One that is being
/// read stays until the next such revert.
pub(crate) fn remove_superseded(state: &State, vm: &mut VmDraft) {
    let mut ids = Vec::new();
    for snapshot in &vm.volume.snapshots {
        if snapshot.origin == SnapshotOrigin::Revert && snapshot.phase != SnapshotPhase::Removing {
            ids.push(snapshot.id);
        }
    }
    ids.pop();
    for id in ids {
        if check_not_read(state, vm, Some(id)).is_ok() {
            vm.queue_removal(id);
        }
    }
}

/// Before a revert fails that has changed nothing, marks its safety snapshot for removal. Otherwise repeated failures
/// would use up the VM's snapshots.
pub(crate) fn discard_unneeded(state: &State, vm: &mut VmDraft) {
    let Some(&Snapshot { id, phase, .. }) = state.safety_snapshot(vm) else { return };
    let has_changed_disks = vm.operations.get(OperationKind::Revert).is_some_and(|revert| revert.is_irreversible);
    if has_changed_disks || phase != SnapshotPhase::Ready || check_not_read(state, vm, Some(id)).is_err() {
        return;
    }
    if let Some(snapshot) = vm.volume.snapshot_mut(id) {
        snapshot.mark_for_removal();
    }
}
