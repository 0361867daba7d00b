//! The verbs that take, revert to and remove snapshots.

use super::{CHAIN_MAX, SNAPSHOTS_MAX, Snapshot, SnapshotOrigin, SnapshotPhase};
use crate::operation::admit::{admit, check_not_read};
use crate::transaction::Transaction;
use crate::vm::change::check_quota;
use crate::vm::last_boot::{last_boot_for_snapshot, spec_with_image_of};
use crate::volume::named::attach::prepare_snapshot;
use crate::{
    ActualState, DesiredState, DiskJob, DiskJobEvent, OperationKind, SnapshotId, State, Vm, VmDraft, VmTransition, Work,
};
use blixard_text::{Refusal, name};
use std::sync::Arc;

/// A note is a column of the list of snapshots.
const NOTE_CHARS_MAX: usize = 200;

/// Starts to take a snapshot. The caller checks the quota.
pub(crate) fn take(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    name: Option<&str>,
    origin: SnapshotOrigin,
    note: Option<&str>,
) -> Result<VmTransition, Refusal> {
    if let Some(note) = note {
        check_note(note)?;
    }
    if let Some(name) = name {
        name::check(name)?;
        if vm.snapshot_named(name).is_ok() {
            return Err(Refusal::exists(format!(
                "snapshot '{name}' of {} already exists: remove it or choose another name",
                vm.display_name()
            )));
        }
    }
    // Only the backup command of older releases asks for this.
    if origin == SnapshotOrigin::Backup && (vm.devices.has_volumes() || vm.spec.has_tpm()) {
        return Err(Refusal::invalid("invalid origin=backup: this client would save no volume and no TPM; upgrade it"));
    }
    let prefix = match origin {
        SnapshotOrigin::User => "snap",
        SnapshotOrigin::Schedule => "auto",
        SnapshotOrigin::Backup => "backup",
        SnapshotOrigin::Update | SnapshotOrigin::Revert | SnapshotOrigin::Rollback => {
            return Err(Refusal::invalid(format!(
                "invalid origin={origin}: only the verb '{origin}' takes those; leave it out"
            )));
        }
    };
    let (id, change) = begin(tx, vm, name, prefix, origin, false)?;
    if let Some(snapshot) = vm.volume.snapshots.iter_mut().find(|snapshot| snapshot.id == id) {
        snapshot.note = note.map(Arc::from);
    }
    Ok(change)
}

fn check_note(note: &str) -> Result<(), Refusal> {
    if note.chars().count() > NOTE_CHARS_MAX || note.contains(char::is_control) {
        return Err(Refusal::invalid(format!("invalid note=: give one line of up to {NOTE_CHARS_MAX} characters")));
    }
    Ok(())
}

/// Starts to take the snapshot of a backup or a clone.
pub(crate) fn take_temporary(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    prefix: &str,
) -> Result<(SnapshotId, VmTransition), Refusal> {
    begin(tx, vm, None, prefix, SnapshotOrigin::Backup, true)
}

/// Starts to take the snapshot of an update or a rollback. The caller checks the quota.
pub(crate) fn take_for_update(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    prefix: &str,
    origin: SnapshotOrigin,
) -> Result<(SnapshotId, VmTransition), Refusal> {
    begin(tx, vm, None, prefix, origin, false)
}

pub(super) fn begin(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    name: Option<&str>,
    prefix: &str,
    origin: SnapshotOrigin,
    is_temporary: bool,
) -> Result<(SnapshotId, VmTransition), Refusal> {
    // Older rules report a migration before the lack of a disk.
    vm.check_not_in(OperationKind::Migrate)?;
    vm.check_has_disk()?;
    admit(tx.state, vm, OperationKind::Snapshot)?;
    let lasting = vm.volume.snapshots.iter().filter(|snapshot| !snapshot.is_temporary).count();
    if vm.volume.snapshots.len() >= CHAIN_MAX || lasting >= SNAPSHOTS_MAX && !is_temporary {
        return Err(Refusal::no_space(format!(
            "no capacity: {} has the limit of {SNAPSHOTS_MAX} snapshots; remove one first",
            vm.display_name()
        )));
    }
    prepare_snapshot(tx, vm, is_temporary)?;
    let id = vm.volume.next_snapshot_id(tx.cx.seq);
    let (number, default_name) = vm.volume.next_snapshot_number(prefix);
    let name = name.unwrap_or(&default_name);
    let snapshot = Snapshot::new(id, number, name, vm.spec.disk_bytes.unwrap_or_default(), origin, tx.cx.now);
    let last_boot = last_boot_for_snapshot(vm, tx.state);
    vm.volume.snapshots.push(Snapshot { is_temporary, last_boot, ..snapshot });
    vm.operations.last.disk_job_error = None;
    vm.operations.begin(Work::Disk(DiskJob::Take(id)));
    Ok((id, DiskJobEvent::Taking.with(name)))
}

/// Starts to revert the disk. The guest runs on until its node has prepared the new contents.
pub(crate) fn revert(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    name: &str,
    with_image: bool,
) -> Result<VmTransition, Refusal> {
    let id = lasting_snapshot(vm, name)?;
    admit(tx.state, vm, OperationKind::Revert)?;
    tx.state.volumes.attached_to(vm).try_for_each(|volume| volume.check_usable())?;
    let snapshot = vm.snapshot_named(name)?;
    let spec = if with_image { spec_with_image_of(vm, tx, snapshot)?.into() } else { vm.spec.clone() };
    check_memory_revert(tx.state, &Vm { spec, ..Vm::clone(vm) }, snapshot)?;
    if vm.power.is_active() && !tx.rules().kills_when_revert_is_irreversible() {
        vm.power.kill_for_revert();
    }
    take_safety_snapshot(tx, vm, id);
    Ok(begin_revert(vm, id, with_image))
}

/// Begins the safety snapshot of an admitted revert, if it needs one and the limits allow it.
fn take_safety_snapshot(tx: &Transaction<'_>, vm: &mut VmDraft, target: SnapshotId) {
    if !tx.rules().takes_safety_snapshots() || !tx.state.reverts_protected_data(vm, target) {
        return;
    }
    let mut taking = vm.clone();
    let has_begun = begin(tx, &mut taking, None, "before-revert", SnapshotOrigin::Revert, false).is_ok();
    if has_begun && check_quota(tx.state, &taking, taking.usage()).is_ok() {
        *vm = taking;
    }
}

/// Starts a revert that has been admitted.
pub(crate) fn begin_revert(vm: &mut VmDraft, id: SnapshotId, with_image: bool) -> VmTransition {
    let Some(snapshot) = vm.volume.snapshot_mut(id) else { return VmTransition::Unchanged };
    (snapshot.reverts_image, snapshot.reverts_settings) = (with_image, false);
    let reverting = DiskJobEvent::Reverting.with(&snapshot.name);
    vm.operations.last.disk_job_error = None;
    // Ceph's list of changed extents is not reliable across a rollback.
    vm.volume.release_bases(|_| true);
    vm.operations.begin(Work::Disk(DiskJob::Revert(id)));
    reverting
}

/// A VM that runs gets the snapshot's memory too, which needs the same machine.
fn check_memory_revert(state: &State, vm: &Vm, snapshot: &Snapshot) -> Result<(), Refusal> {
    if vm.power.has_suspended_memory() {
        let vm = vm.display_name();
        return Err(Refusal::busy(format!(
            "{vm} is busy: it is suspended; resume it, or kill it to discard its memory"
        )));
    }
    let Some(memory) = snapshot.memory.as_ref().filter(|_| vm.power.desired != DesiredState::Stopped) else {
        return Ok(());
    };
    let detached = || {
        Some(format!(
            "volume '{}', which was detached since",
            state.volumes.outside_snapshot(vm, snapshot.id).next()?.name
        ))
    };
    memory.difference(vm, state.rules()).or_else(detached).map_or(Ok(()), |difference| {
        Err(Refusal::busy(format!(
            "{} is busy: the memory of '{}' was saved with {difference}; stop the VM to revert only its disks",
            vm.display_name(),
            snapshot.name
        )))
    })
}

/// Queues the removal of a snapshot.
pub(crate) fn remove(state: &State, vm: &mut VmDraft, name: &str) -> Result<VmTransition, Refusal> {
    let &Snapshot { id, phase, .. } = vm.snapshot_named(name)?;
    let its_jobs = [DiskJob::Take(id), DiskJob::Remove(id), DiskJob::Revert(id)];
    let job = vm.operations.disk_jobs().find(|job| its_jobs.contains(job));
    // After the restore of a cluster backup, no node has the layers.
    if vm.power.node.is_none() || vm.volume.is_missing() {
        vm.volume.snapshots.retain(|snapshot| snapshot.id != id);
        if let Some(job) = job {
            vm.operations.end(job.kind(), Err("its snapshot was removed"));
        }
        vm.start_next_removal();
        return Ok(DiskJobEvent::Removed.with(name));
    }
    if phase == SnapshotPhase::Removing {
        return Ok(VmTransition::Unchanged);
    }
    if let Some(job) = job {
        vm.check_not_in(job.kind())?;
    }
    admit(state, vm, OperationKind::RemoveSnapshot)?;
    check_not_read(state, vm, Some(id))?;
    vm.operations.last.disk_job_error = None;
    vm.queue_removal(id);
    Ok(DiskJobEvent::Removing.with(name))
}

impl Vm {
    /// Checks that it has a usable disk that is not being deleted.
    pub(crate) fn check_has_disk(&self) -> Result<(), Refusal> {
        if self.power.actual == ActualState::Deleting {
            return self.being_deleted().map(drop);
        }
        if self.spec.is_diskless() {
            let vm = self.display_name();
            let remedy = "set disk=SIZE while it is stopped, and then start it";
            return Err(Refusal::invalid(format!("invalid request: {vm} has no disk; {remedy}")));
        }
        self.check_not_failed_clone()
    }
}

/// A snapshot that is ready, and that the end of a backup will not remove.
pub(super) fn lasting_snapshot(vm: &Vm, name: &str) -> Result<SnapshotId, Refusal> {
    match vm.ready_snapshot(name)? {
        Snapshot { is_temporary: true, .. } => Err(Refusal::busy(format!(
            "snapshot '{name}' is busy: it belongs to a backup, a clone or a suspend; take another one"
        ))),
        snapshot => Ok(snapshot.id),
    }
}
