//! Invariants of a VM's snapshots and its disk job.

use super::{CHAIN_MAX, Snapshot, SnapshotPhase};
use crate::support::check::Invariant;
use crate::{ActualState, DiskJob, OperationKind, Vm};

pub(crate) fn snapshot_invariants(vm: &Vm) -> [Invariant; 9] {
    let (snapshots, job) = (&vm.volume.snapshots, vm.operations.disk_job());
    let is_unique = |one: &Snapshot| {
        snapshots.iter().filter(|other| other.name == one.name || other.number == one.number).count() == 1
    };
    let is_in = |id, phase| vm.volume.snapshot(id).is_some_and(|snapshot| snapshot.phase == phase);
    let has_subject = |job| match job {
        DiskJob::Take(id) => is_in(id, SnapshotPhase::Taking),
        DiskJob::Remove(id) => is_in(id, SnapshotPhase::Removing),
        DiskJob::Revert(id) => is_in(id, SnapshotPhase::Ready),
        DiskJob::CloneFrom { .. } => snapshots.is_empty(),
    };
    let has_job = |snapshot: &Snapshot| match snapshot.phase {
        SnapshotPhase::Taking => job == Some(DiskJob::Take(snapshot.id)),
        SnapshotPhase::Ready | SnapshotPhase::Damaged => true,
        SnapshotPhase::Removing => job.is_some(),
    };
    let has_disk = !vm.spec.is_diskless() && vm.power.actual != ActualState::Deleting;
    let is_running = matches!(vm.power.actual, ActualState::Running | ActualState::Paused);
    [
        (snapshots.len() <= CHAIN_MAX, "its chain of snapshots is bounded"),
        (snapshots.is_sorted_by(|older, newer| older.id < newer.id), "its snapshots are ordered by id"),
        (snapshots.iter().all(is_unique), "the names and numbers of its snapshots are unique"),
        (vm.operations.disk_jobs().all(has_subject), "the snapshot of its disk job is in the matching phase"),
        (snapshots.iter().all(has_job), "a snapshot that is not ready has a job"),
        (has_disk || snapshots.is_empty() && job.is_none(), "only a disk has snapshots and jobs"),
        (
            job.is_none() || vm.operations.disk_move().is_none() && vm.operations.reserved().is_none(),
            "a disk does not move during a job",
        ),
        (
            vm.operations.get(OperationKind::WriteDisk).is_none_or(|write| write.is_irreversible)
                || snapshots.is_empty()
                || vm.volume.is_missing()
                || vm.operations.has(OperationKind::Restore),
            "only a restore replaces a disk with snapshots",
        ),
        (!is_running || !vm.operations.is_disk_being_replaced(), "it does not run while a job replaces its disk"),
    ]
}
