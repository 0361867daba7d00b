//! The snapshots that an update takes of the VMs in its `after=`, such as a database that the new version will migrate.
//!
//! They are taken while the updated VM is stopped, so they have all that its old version has written. Nothing reverts
//! them unasked, because other clients may have written to those VMs since.

use crate::operation::admit::{admit, check_not_read};
use crate::transaction::Transaction;
use crate::vm::change::check_quota;
use crate::volume::snapshot::{self, DependentUpdate, SNAPSHOTS_MAX};
use crate::{
    DiskJobEvent, OperationKind, Permission, Snapshot, SnapshotId, SnapshotOrigin, SnapshotPhase, State, Vm, VmId,
    VmTransition,
};
use blixard_text::Refusal;
use blixard_text::attrs::shown;

/// Leaves room for the rest of a snapshot's name.
const LABEL_BYTES_MAX: usize = 40;

/// What an update must do next about the snapshots of its predecessors.
pub(super) enum Progress {
    Done,
    Waiting,
    Due(VmId),
    Failed(String),
}

/// The VMs that `snapshot=` names, except for those without a disk.
pub(super) fn resolve(tx: &Transaction<'_>, vm: &Vm, names: &[String]) -> Result<Vec<VmId>, Refusal> {
    let mut ids = Vec::new();
    for name in names {
        let other = tx.state.predecessor(&vm.owner, name).filter(|_| vm.spec.service.after.contains(name));
        let Some(other) = other else {
            return Err(Refusal::invalid(format!("invalid snapshot={}: it must be a VM of after=", shown(name))));
        };
        tx.check_vm_permission(other.id, Permission::Control)?;
        if other.spec.is_diskless() || ids.contains(&other.id) {
            continue;
        }
        if other.volume.snapshots.iter().filter(|snapshot| !snapshot.is_temporary).count() >= SNAPSHOTS_MAX {
            let other = other.display_name();
            return Err(Refusal::no_space(format!("no capacity: {other} has {SNAPSHOTS_MAX} snapshots; remove one")));
        }
        // A snapshot or a merge ends by itself, and the update waits for it.
        if other.operations.disk_job().is_none() {
            admit(tx.state, other, OperationKind::Snapshot)?;
        }
        ids.push(other.id);
    }
    Ok(ids)
}

pub(super) fn progress(state: &State, predecessors: &[(VmId, Option<SnapshotId>)]) -> Progress {
    for (id, snapshot) in predecessors {
        let Some(other) = state.vms.get(*id) else { return Progress::Failed(format!("VM {id} was deleted")) };
        let failed = |reason: &str| Progress::Failed(format!("the snapshot of {} has failed: {reason}", other.label()));
        let phase = snapshot.and_then(|id| other.volume.snapshot(id)).map(|snapshot| snapshot.phase);
        match phase {
            Some(SnapshotPhase::Ready) => {}
            _ if state.is_on_lost_node(other) => return failed("its node was lost"),
            Some(SnapshotPhase::Taking) => return Progress::Waiting,
            _ if snapshot.is_some() => {
                return failed(other.operations.last.disk_job_error.as_deref().unwrap_or("it was removed"));
            }
            _ if other.operations.disk_job().is_some() => return Progress::Waiting,
            _ => return Progress::Due(*id),
        }
    }
    Progress::Done
}

/// Begins the snapshot of `other`, which belongs with the snapshot `own` of the updated VM.
pub(super) fn take(tx: &mut Transaction<'_>, vm: VmId, own: SnapshotId, other: VmId) -> Result<SnapshotId, Refusal> {
    let label = tx.state.vms.existing(vm)?.label();
    let prefix = format!("before-{}", label.get(..LABEL_BYTES_MAX).unwrap_or(&label));
    let mut taken = own;
    tx.edit_vm(other, |tx, other| {
        let (id, taking) = snapshot::take_for_update(tx, other, &prefix, SnapshotOrigin::Update)?;
        check_quota(tx.state, other, other.usage())?;
        if let Some(snapshot) = other.volume.snapshot_mut(id) {
            snapshot.taken_for = Some(DependentUpdate { vm, snapshot: own, has_outlived_success: false });
        }
        taken = id;
        Ok(taking)
    })?;
    Ok(taken)
}

/// After an update has succeeded, removes the snapshots from before its previous success. Those of the updates that
/// have failed in between stay, because the first of them may have the only undamaged data.
pub(super) fn expire(tx: &mut Transaction<'_>, id: VmId) {
    let Some(vm) = tx.state.vms.get(id).cloned() else { return };
    for name in &vm.spec.service.after {
        let Some(other) = tx.state.predecessor(&vm.owner, name).map(|other| other.id) else { continue };
        tx.update_vm(other, |tx, other| {
            let is_own = |snapshot: &&Snapshot| snapshot.taken_for.is_some_and(|update| update.vm == id);
            let own = Vec::from_iter(other.volume.snapshots.iter().filter(is_own).map(|snapshot| snapshot.id));
            let may_remove = admit(tx.state, other, OperationKind::RemoveSnapshot).is_ok();
            let mut change = if own.is_empty() { VmTransition::Unchanged } else { VmTransition::Bookkeeping };
            for snapshot in own {
                let is_read = check_not_read(tx.state, other, Some(snapshot)).is_err();
                let update = other.volume.snapshot_mut(snapshot).and_then(|snapshot| snapshot.taken_for.as_mut());
                let is_due = update.is_some_and(|update| std::mem::replace(&mut update.has_outlived_success, true));
                if is_due && may_remove && !is_read {
                    other.queue_removal(snapshot);
                    change = DiskJobEvent::Removing.with(other.volume.snapshot(snapshot).map_or("", |one| &one.name));
                }
            }
            change
        });
    }
}

/// The snapshots of other VMs that were taken together with this one of the VM.
pub fn taken_with<'s>(state: &'s State, vm: &Vm, own: SnapshotId) -> Vec<(&'s Vm, &'s Snapshot)> {
    let mut found = Vec::new();
    for other in vm.spec.service.after.iter().filter_map(|name| state.predecessor(&vm.owner, name)) {
        for snapshot in other.volume.snapshots.iter().filter(|snapshot| snapshot.phase == SnapshotPhase::Ready) {
            if snapshot.taken_for.is_some_and(|update| (update.vm, update.snapshot) == (vm.id, own)) {
                found.push((other, snapshot));
            }
        }
    }
    found
}

/// For each VM in `after=`, its snapshot from before the first update that has failed since the last success. A later
/// snapshot has the damage that this update has done.
pub fn taken_before_failures<'s>(state: &'s State, vm: &Vm) -> Vec<(&'s Vm, &'s Snapshot)> {
    let is_since_success = |snapshot: &&Snapshot| {
        snapshot.phase == SnapshotPhase::Ready
            && snapshot.taken_for.is_some_and(|update| update.vm == vm.id && !update.has_outlived_success)
    };
    let others = vm.spec.service.after.iter().filter_map(|name| state.predecessor(&vm.owner, name));
    others.filter_map(|other| Some((other, other.volume.snapshots.iter().find(is_since_success)?))).collect()
}
