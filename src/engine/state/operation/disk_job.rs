//! Disk jobs: changes to a VM's chain of layers that its node carries out.
//!
//! A VM has one job at a time, and its disk stays on its node until the job is over. The node does the job whatever the
//! VM's state, and before a start. It must be able to repeat a job, because it may crash before it reports.

use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::volume::snapshot::fork::add_shared_layer;
use crate::volume::snapshot::{rotate, safety};
use crate::{
    ActualState, Contents, DesiredState, EventKind, MemoryFile, OperationKind, SnapshotId, SnapshotPhase, Vm, VmDraft,
    VmError, VmId, VmOperations, VmTransition, Work,
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The work that a VM's node has to do on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskJob {
    /// Freeze the active layer as this snapshot, and put an empty one on top.
    Take(SnapshotId),
    /// Merge this snapshot's layer with the one above it.
    Remove(SnapshotId),
    /// Give the disk this snapshot's contents, once the VM has no process. All snapshots stay.
    Revert(SnapshotId),
    /// Create the disk as a copy of another VM's snapshot.
    CloneFrom { vm: VmId, snapshot: SnapshotId },
}

impl DiskJob {
    pub fn kind(self) -> OperationKind {
        Work::Disk(self).kind()
    }
}

/// How a disk job ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskJobOutcome {
    Done {
        /// The size of the layer that was taken, that a removed one was merged into, or that a fork shares.
        stored_bytes: u64,
        /// Whether the guest's file systems were frozen for a snapshot. Other jobs ignore it.
        was_frozen: bool,
    },
    /// The disk and its snapshots read as before, except for one whose merge has begun. Carries the reason.
    Failed(String),
    /// The disks of a snapshot with memory have been frozen. Without its memory, the snapshot is removed again.
    Saved { stored_bytes: u64, memory: Result<MemoryFile, String> },
}

words!(
    /// The events of disk jobs. Hooks match these words.
    DiskJobEvent: "disk job event" {
        Taking = "snapshot-taking",
        Taken = "snapshot-taken",
        Removing = "snapshot-removing",
        Removed = "snapshot-removed",
        Reverting = "reverting",
        Reverted = "reverted",
        Cloned = "cloned",
        Failed = "disk-job-failed",
    }
);

impl DiskJobEvent {
    pub fn word(self) -> &'static str {
        DiskJobEvent::WORDS.get(self as usize).copied().unwrap_or_default()
    }

    /// `detail` is the snapshot's name, or the reason for a failure.
    pub(crate) fn with(self, detail: &str) -> VmTransition {
        VmTransition::Changed(EventKind::DiskJob(self, truncate_message(detail, EVENT_MESSAGE_BYTES_MAX)))
    }
}

/// The job in the audit trail.
impl fmt::Display for DiskJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskJob::Take(id) => write!(f, "take={id}"),
            DiskJob::Remove(id) => write!(f, "remove={id}"),
            DiskJob::Revert(id) => write!(f, "revert={id}"),
            DiskJob::CloneFrom { vm, snapshot } => write!(f, "clone={vm}/{snapshot}"),
        }
    }
}

impl Vm {
    /// The VM and the snapshot that its disk or memory is being copied from.
    pub fn clone_source(&self) -> Option<(VmId, SnapshotId)> {
        match self.operations.disk_job() {
            Some(DiskJob::CloneFrom { vm, snapshot }) => Some((vm, snapshot)),
            _ => self.power.fork_source(),
        }
    }
}

impl VmOperations {
    /// True during a job that gives its disk other contents. It cannot run until the job is over.
    pub fn is_disk_being_replaced(&self) -> bool {
        let revert = self.get(OperationKind::Revert);
        self.has(OperationKind::Clone) || revert.is_some_and(|revert| revert.is_irreversible || revert.id.is_none())
    }

    pub(crate) fn record_disk_job_error(&mut self, message: &str) -> VmTransition {
        self.last.disk_job_error = Some(truncate_message(message, ERROR_BYTES_MAX));
        DiskJobEvent::Failed.with(message)
    }
}

impl VmDraft {
    /// Fails all operations, because no node has the volume. If it is found, its files decide which snapshots exist.
    pub(crate) fn abandon_operations(&mut self, reason: &str) {
        self.operations.fail_all(reason);
        self.volume
            .snapshots
            .retain(|snapshot| matches!(snapshot.phase, SnapshotPhase::Ready | SnapshotPhase::Damaged));
    }

    /// Drops the records of a disk that is lost or being deleted.
    pub(crate) fn forget_snapshots(&mut self, reason: &str) {
        while let Some(job) = self.operations.disk_job() {
            self.operations.end(job.kind(), Err(reason));
        }
        self.operations.last.disk_job_error = None;
        self.volume.snapshots.clear();
    }

    pub(crate) fn queue_removal(&mut self, id: SnapshotId) {
        if let Some(snapshot) = self.volume.snapshot_mut(id) {
            snapshot.mark_for_removal();
        }
        self.start_next_removal();
    }

    /// Starts the oldest queued removal, unless there is a job.
    pub(crate) fn start_next_removal(&mut self) {
        let next = self.volume.snapshots.iter().find(|snapshot| snapshot.phase == SnapshotPhase::Removing);
        if let Some(id) = next.map(|snapshot| snapshot.id)
            && self.operations.disk_job().is_none()
        {
            self.operations.begin(Work::Disk(DiskJob::Remove(id)));
        }
    }

    fn disk_job_done(
        &mut self,
        tx: &Transaction<'_>,
        job: DiskJob,
        stored_bytes: u64,
        was_frozen: bool,
    ) -> VmTransition {
        let has_safety_snapshot = safety::was_taken_for_revert(tx.state, self);
        self.operations.end(job.kind(), Ok(()));
        let name_of = |id| self.volume.snapshot(id).map(|snapshot| snapshot.name.clone()).unwrap_or_default();
        match job {
            DiskJob::Take(id) => {
                let name = name_of(id);
                if let Some(taken) = self.volume.snapshot_mut(id) {
                    (taken.phase, taken.stored_bytes, taken.was_frozen) =
                        (SnapshotPhase::Ready, stored_bytes, was_frozen);
                }
                rotate(tx.state, self, id);
                DiskJobEvent::Taken.with(&name)
            }
            DiskJob::Remove(id) => {
                let name = name_of(id);
                self.volume.snapshots.retain(|snapshot| snapshot.id != id);
                if let Some(above) = self.volume.snapshots.iter_mut().find(|snapshot| snapshot.id > id) {
                    above.stored_bytes = stored_bytes;
                }
                DiskJobEvent::Removed.with(&name)
            }
            DiskJob::Revert(id) => {
                let name = name_of(id);
                self.revert_last_boot(id, tx.rules());
                self.revert_settings(tx.state, id);
                self.revert_memory(id, tx.rules());
                self.volume.renew_generation_id(tx);
                if has_safety_snapshot {
                    safety::remove_superseded(tx.state, self);
                }
                DiskJobEvent::Reverted.with(&name)
            }
            DiskJob::CloneFrom { vm, snapshot } => {
                self.volume.is_unfinished_clone = false;
                if tx.rules().tracks_disk_contents() {
                    self.volume.contents = Contents::Present;
                    if stored_bytes > 0 {
                        add_shared_layer(self, tx, snapshot, stored_bytes);
                    }
                }
                DiskJobEvent::Cloned.with(&format!("vms/{vm}"))
            }
        }
    }
}

/// Its disk job in words, such as `taking snapshot nightly`.
pub fn disk_job_text(vm: &Vm) -> Option<String> {
    vm.operations.disk_job().map(|job| Work::Disk(job).describe(vm))
}

fn memory_failed(vm: &mut VmDraft, id: SnapshotId, reason: &str) -> VmTransition {
    let message = format!("{} failed: {reason}", disk_job_text(vm).unwrap_or_default());
    vm.operations.end(OperationKind::Snapshot, Err(reason));
    if let Some(snapshot) = vm.volume.snapshot_mut(id) {
        snapshot.memory = None;
        snapshot.mark_for_removal();
    }
    vm.operations.record_disk_job_error(&message)
}

fn disk_job_failed(tx: &Transaction<'_>, vm: &mut VmDraft, job: DiskJob, reason: &str) -> VmTransition {
    let message = format!("{} failed: {reason}", Work::Disk(job).describe(vm));
    if job.kind() == OperationKind::Revert {
        safety::discard_unneeded(tx.state, vm);
    }
    let has_begun = vm.operations.end(job.kind(), Err(reason)).is_some_and(|ended| ended.is_irreversible);
    match job {
        DiskJob::Take(id) => vm.volume.snapshots.retain(|snapshot| snapshot.id != id),
        DiskJob::Remove(id) => {
            if let Some(kept) = vm.volume.snapshot_mut(id) {
                kept.phase = if has_begun || kept.was_damaged { SnapshotPhase::Damaged } else { SnapshotPhase::Ready };
                // Otherwise the removal would be repeated at once.
                kept.is_temporary = false;
            }
        }
        DiskJob::Revert(_) => {}
        // It must not boot from an empty disk in place of the copy.
        DiskJob::CloneFrom { .. } => {
            vm.power.error = Some(VmError::new(&message));
            if vm.power.actual != ActualState::Stopped {
                vm.power.desired = DesiredState::Stopped;
                vm.ended();
            }
        }
    }
    vm.operations.record_disk_job_error(&message)
}

/// Fails a job without its node. A safety snapshot and its revert fail together, but a snapshot that its node has begun
/// to take goes on.
pub(crate) fn abort(tx: &Transaction<'_>, vm: &mut VmDraft, job: DiskJob, reason: &str) -> VmTransition {
    let mut change = VmTransition::Unchanged;
    for held in Vec::from_iter(vm.operations.disk_jobs()) {
        let is_irreversible = vm.operations.get(held.kind()).is_some_and(|operation| operation.is_irreversible);
        if held == job || !is_irreversible {
            change = disk_job_failed(tx, vm, held, reason);
        }
    }
    vm.start_next_removal();
    change
}

/// Applies the outcome of a job. A report about any other job than the current one has no effect.
pub(crate) fn reported(tx: &Transaction<'_>, vm: &mut VmDraft, job: DiskJob, outcome: &DiskJobOutcome) -> VmTransition {
    if vm.operations.disk_job() != Some(job) {
        return VmTransition::Unchanged;
    }
    let change = match outcome {
        DiskJobOutcome::Done { stored_bytes, was_frozen } => vm.disk_job_done(tx, job, *stored_bytes, *was_frozen),
        DiskJobOutcome::Failed(reason) => disk_job_failed(tx, vm, job, &safety::with_remedy(tx.state, vm, job, reason)),
        DiskJobOutcome::Saved { stored_bytes, memory } => match (job, memory) {
            (DiskJob::Take(id), Ok(file)) => {
                let taken = vm.disk_job_done(tx, job, *stored_bytes, false);
                vm.memory_saved(id, file).unwrap_or(taken)
            }
            (DiskJob::Take(id), Err(reason)) => memory_failed(vm, id, reason),
            _ => return VmTransition::Unchanged,
        },
    };
    vm.start_next_removal();
    change
}
