//! The verbs that take, revert to and remove snapshots.

use super::{DiskJob, DiskJobEvent, SNAPSHOT_NUMBER_MAX, SNAPSHOTS_MAX, Snapshot, SnapshotOrigin, SnapshotPhase};
use crate::transaction::Transaction;
use crate::vm::VmTransition;
use crate::{ActualState, SnapshotId, State, Vm, VmId};
use blixard_text::{Refusal, name};

/// Starts to take a snapshot. The caller checks the quota.
pub(in crate::vm) fn take(
    tx: &Transaction<'_>,
    vm: &mut Vm,
    name: Option<&str>,
    origin: SnapshotOrigin,
) -> Result<VmTransition, Refusal> {
    if let Some(name) = name {
        name::check(name)?;
        if vm.snapshot_named(name).is_ok() {
            return Err(Refusal::exists(format!(
                "snapshot '{name}' of {} already exists: remove it or choose another name",
                vm.display_name()
            )));
        }
    }
    vm.check_may_start_disk_job()?;
    if vm.snapshots.len() >= SNAPSHOTS_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: {} has the limit of {SNAPSHOTS_MAX} snapshots; remove one first",
            vm.display_name()
        )));
    }
    let (id, number) = (SnapshotId(tx.cx.seq), vm.next_snapshot_number(origin));
    let name = name.map_or_else(|| default_name(origin, number), str::to_owned);
    vm.snapshots.push(Snapshot {
        id,
        number,
        name: name.as_str().into(),
        created: tx.cx.now,
        phase: SnapshotPhase::Taking,
        disk_bytes: vm.spec.disk_bytes.unwrap_or_default(),
        stored_bytes: 0,
        was_frozen: false,
        origin,
    });
    (vm.last_snapshot_number, vm.disk_job, vm.disk_job_error) = (number, Some(DiskJob::Take(id)), None);
    Ok(DiskJobEvent::Taking.with(&name))
}

/// Starts to revert the disk. A process is killed, since its writes are discarded anyway. The desired state stays, so
/// a VM that ran starts again.
pub(in crate::vm) fn revert(vm: &mut Vm, name: &str) -> Result<VmTransition, Refusal> {
    let id = vm.ready_snapshot(name)?.id;
    vm.check_may_start_disk_job()?;
    if vm.is_active() {
        (vm.actual, vm.stop_grace_ms) = (ActualState::Stopping, 0);
    }
    (vm.disk_job, vm.disk_job_error) = (Some(DiskJob::Revert(id)), None);
    Ok(DiskJobEvent::Reverting.with(name))
}

/// Queues the removal of a snapshot.
pub(in crate::vm) fn remove(state: &State, vm: &mut Vm, name: &str) -> Result<VmTransition, Refusal> {
    let &Snapshot { id, phase, .. } = vm.snapshot_named(name)?;
    let is_in_job = [DiskJob::Take(id), DiskJob::Remove(id), DiskJob::Revert(id)].map(Some).contains(&vm.disk_job);
    // After the restore of a cluster backup, no node has the layers.
    if vm.node.is_none() {
        vm.snapshots.retain(|snapshot| snapshot.id != id);
        vm.disk_job = vm.disk_job.filter(|_| !is_in_job);
        vm.start_next_removal();
        return Ok(DiskJobEvent::Removed.with(name));
    }
    if phase == SnapshotPhase::Removing {
        return Ok(VmTransition::Unchanged);
    }
    if is_in_job {
        vm.check_no_disk_job()?;
    }
    vm.check_disk_at_rest()?;
    check_not_read(state, vm, Some(id))?;
    if let Some(snapshot) = vm.snapshot_mut(id) {
        snapshot.phase = SnapshotPhase::Removing;
    }
    vm.disk_job_error = None;
    vm.start_next_removal();
    Ok(DiskJobEvent::Removing.with(name))
}

/// Fails with EBUSY while a copy is being made of this snapshot of the VM, or with None of any.
pub(in crate::vm) fn check_not_read(state: &State, vm: &Vm, snapshot: Option<SnapshotId>) -> Result<(), Refusal> {
    state.snapshot_reader(vm.id, snapshot).map_or(Ok(()), |reader| {
        Err(Refusal::busy(format!("{} is busy: {reader} is copying its snapshot; wait for that", vm.display_name())))
    })
}

impl State {
    /// The path of an object that is being made from this snapshot of the VM, or with None from any.
    pub(crate) fn snapshot_reader(&self, vm: VmId, snapshot: Option<SnapshotId>) -> Option<String> {
        let is_wanted = |(from, id): (VmId, SnapshotId)| from == vm && snapshot.is_none_or(|wanted| wanted == id);
        let clone = self.vms.unfinished_clones_of(vm).find(|clone| clone.clone_source().is_some_and(is_wanted));
        clone.map(|clone| format!("vms/{}", clone.id)).or_else(|| {
            let owner = self.vms.get(vm).filter(|owner| !owner.snapshots.is_empty())?;
            let is_read = |(from, name): (VmId, &str)| {
                owner.snapshot_named(name).is_ok_and(|snapshot| is_wanted((from, snapshot.id)))
            };
            let image = self.images.iter().find(|image| image.snapshot_being_imported().is_some_and(is_read))?;
            Some(format!("images/{}", image.name))
        })
    }

    /// Why the VM's disk has to stay on its node for now, if it does.
    pub(crate) fn disk_use(&self, vm: &Vm) -> Option<String> {
        let job = vm.disk_job_text().map(|job| format!("it is {job}"));
        job.or_else(|| self.snapshot_reader(vm.id, None).map(|reader| format!("{reader} is copying its snapshot")))
    }
}

fn default_name(origin: SnapshotOrigin, number: u32) -> String {
    let prefix = match origin {
        SnapshotOrigin::User => "snap",
        SnapshotOrigin::Schedule => "auto",
        SnapshotOrigin::Backup => "backup",
    };
    format!("{prefix}-{number}")
}

impl Vm {
    /// The next number that no snapshot has, and whose default name is free.
    fn next_snapshot_number(&self, origin: SnapshotOrigin) -> u32 {
        let is_free = |number: &u32| {
            let name = default_name(origin, *number);
            self.snapshots.iter().all(|snapshot| snapshot.number != *number && *snapshot.name != *name)
        };
        (self.last_snapshot_number + 1..=SNAPSHOT_NUMBER_MAX).chain(1..=SNAPSHOT_NUMBER_MAX).find(is_free).unwrap_or(1)
    }

    fn check_may_start_disk_job(&self) -> Result<(), Refusal> {
        self.check_disk_at_rest()?;
        self.check_no_disk_job()
    }

    /// Checks that it has a disk on a node, and that the disk is not being deleted, moved or replaced.
    pub(super) fn check_disk_at_rest(&self) -> Result<(), Refusal> {
        let vm = self.display_name();
        if self.actual == ActualState::Deleting {
            return self.being_deleted().map(drop);
        }
        self.check_not_failed_clone()?;
        self.check_not_migrating()?;
        if self.is_diskless() {
            return Err(Refusal::invalid(format!("invalid request: {vm} has no disk; set disk= first")));
        }
        if self.node.is_none() {
            return Err(Refusal::invalid(format!("invalid request: {vm} has no disk on a node yet; start it first")));
        }
        let reason = if self.disk_move.is_some() || self.reserved.is_some() {
            "it is moving to another node"
        } else if self.is_disk_being_written() {
            "its disk is being written"
        } else {
            return Ok(());
        };
        Err(Refusal::busy(format!("{vm} is busy: {reason}; wait for that")))
    }
}
