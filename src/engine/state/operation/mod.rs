//! Operations: long-running work on a VM and its volume.
//!
//! A VM holds its running operations, and [`admit()`] decides which may run together. [`Operations`] numbers them and
//! keeps their outcomes for the tree.
//!
//! ```text
//!   admit ─▶ running ──Irreversible──▶ running ─▶ done or failed
//!               │
//!               └─cancel, node lost, expiry─▶ failed, with nothing changed
//! ```

pub(crate) mod admit;
pub(crate) mod apply;
mod backup;
pub(crate) mod disk_job;
pub(crate) mod migration;
mod restore;
pub(crate) mod routine;
pub(crate) mod storage_move;
pub(crate) mod table;
pub(crate) mod track;
pub mod update;
pub(crate) mod write;

pub use admit::admit;
pub use apply::{OperationRequest, OperationVerb};
pub use disk_job::disk_job_text;
pub use migration::as_running;
pub use restore::{Restore, SavedVm};
pub use storage_move::is_paused_for_move;
pub use table::{CLIENT_TIMEOUT_MS, OperationRecord, OperationState, Operations};
pub use write::check_replaceable;

use crate::recovery::Recovery;
use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::volume::storage_id;
use crate::{
    Allocation, DiskJob, DiskMove, DiskWrite, DiskWriteStatus, Migration, NodeId, OperationId, SnapshotId, Vm, VolumeId,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

words!(
    /// A VM has at most one operation of each kind.
    OperationKind: "operation" {
        Snapshot = "snapshot",
        RemoveSnapshot = "remove-snapshot",
        Revert = "revert",
        Clone = "clone",
        WriteDisk = "write-disk",
        GrowDisk = "grow-disk",
        MoveDisk = "move-disk",
        /// A drain stops the VM in order to start it on another node.
        Relocate = "relocate",
        Migrate = "migrate",
        Backup = "backup",
        Restore = "restore",
        /// Devices are being plugged or changed, or the VM's volumes have work.
        Devices = "devices",
        MoveStorage = "move-storage",
        /// The VM of a lost node is restored on another one.
        Recover = "recover",
        /// A container's VM gets another image, after a snapshot.
        Update = "update",
        /// A kept volume becomes its first disk again.
        UndoRecovery = "undo-recovery",
    }
);

/// The parameters and the progress of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    Disk(DiskJob),
    WriteDisk,
    GrowDisk,
    MoveDisk(DiskMove),
    Relocate(Relocation),
    Migrate(Migration),
    /// A client reads this temporary snapshot.
    Backup(SnapshotId),
    Restore(Restore),
    Devices,
    MoveStorage(storage_move::StorageMove),
    Recover(Recovery),
    Update(update::Update),
    UndoRecovery(VolumeId),
}

/// The capacity that is reserved for a VM that is stopping in order to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    pub target: NodeId,
    /// The admitted memory and CPUs. Under older rules it is None, and the reservation follows the spec.
    pub size: Option<Allocation>,
}

impl Work {
    pub fn kind(&self) -> OperationKind {
        match self {
            Work::Disk(DiskJob::Take(_)) => OperationKind::Snapshot,
            Work::Disk(DiskJob::Remove(_)) => OperationKind::RemoveSnapshot,
            Work::Disk(DiskJob::Revert(_)) => OperationKind::Revert,
            Work::Disk(DiskJob::CloneFrom { .. }) => OperationKind::Clone,
            Work::WriteDisk => OperationKind::WriteDisk,
            Work::GrowDisk => OperationKind::GrowDisk,
            Work::MoveDisk(_) => OperationKind::MoveDisk,
            Work::Relocate(_) => OperationKind::Relocate,
            Work::Migrate(_) => OperationKind::Migrate,
            Work::Backup(_) => OperationKind::Backup,
            Work::Restore(_) => OperationKind::Restore,
            Work::Devices => OperationKind::Devices,
            Work::MoveStorage(_) => OperationKind::MoveStorage,
            Work::Recover(_) => OperationKind::Recover,
            Work::Update(_) => OperationKind::Update,
            Work::UndoRecovery(_) => OperationKind::UndoRecovery,
        }
    }

    /// A phrase that completes "it is", such as `taking snapshot nightly`.
    pub fn describe(&self, vm: &Vm) -> String {
        let name = |id: &SnapshotId| vm.volume.snapshot(*id).map_or("", |snapshot| &snapshot.name);
        match self {
            Work::Disk(DiskJob::Take(id))
                if vm.volume.snapshot(*id).is_some_and(|taken| taken.is_temporary && taken.memory.is_some()) =>
            {
                "suspending".to_owned()
            }
            Work::Disk(DiskJob::Take(id)) => format!("taking snapshot {}", name(id)),
            Work::Disk(DiskJob::Remove(id)) => format!("removing snapshot {}", name(id)),
            Work::Disk(DiskJob::Revert(id)) => format!("reverting to snapshot {}", name(id)),
            Work::Disk(DiskJob::CloneFrom { vm, .. }) => format!("copying a snapshot of vm {vm}"),
            Work::WriteDisk => "receiving a disk that is being written".to_owned(),
            Work::GrowDisk => "growing its disk".to_owned(),
            Work::MoveDisk(_) => "moving to another node with its disk".to_owned(),
            Work::Relocate(_) => "moving to another node".to_owned(),
            Work::Migrate(_) => "migrating".to_owned(),
            Work::Backup(_) => "being backed up".to_owned(),
            Work::Restore(_) => "being restored".to_owned(),
            Work::MoveStorage(disk) => {
                format!("moving a disk to storage {}", storage_id::name_of(disk.to.as_deref()))
            }
            Work::Recover(_) => "being recovered from a lost node".to_owned(),
            Work::Update(update) if update.is_rollback => format!("rolling back to image {}", update.image),
            Work::Update(update) => format!("updating to image {}", update.image),
            Work::UndoRecovery(_) => "returning to its kept disk".to_owned(),
            Work::Devices => "changing its devices or volumes".to_owned(),
        }
    }
}

/// A running operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// None until the cluster has the rules for volumes.
    pub id: Option<OperationId>,
    pub work: Work,
    /// It can no longer be cancelled. Its node commits this before the first step that cannot be undone.
    pub is_irreversible: bool,
    /// Why it makes no progress.
    pub problem: Option<Arc<str>>,
}

/// The operations of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmOperations {
    /// Ordered by kind.
    running: Vec<Operation>,
    /// Those that have ended in this transition, each with its error. Storing the VM moves them to [`Operations`].
    ended: Vec<(OperationId, Option<Arc<str>>)>,
    pub(crate) last: LastOutcomes,
}

/// The outcomes that a VM's status shows until the next request of their kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastOutcomes {
    pub disk_job_error: Option<Arc<str>>,
    pub migration_error: Option<Arc<str>>,
    pub device_error: Option<Arc<str>>,
    pub update_failure: Option<Arc<update::UpdateFailure>>,
    pub(crate) disk_write: Option<DiskWrite>,
}

impl VmOperations {
    pub fn last_outcomes(&self) -> &LastOutcomes {
        &self.last
    }

    pub(crate) fn new(mut running: Vec<Operation>, last: LastOutcomes) -> VmOperations {
        running.sort_by_key(|operation| operation.work.kind());
        VmOperations { running, ended: Vec::new(), last }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Operation> {
        self.running.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// True if an operation may be using the files of the VM's disks. A change of devices does not count: it waits for
    /// the guest, or for work that the volume itself records.
    pub fn may_use_disks(&self) -> bool {
        self.iter().any(|operation| operation.work.kind() != OperationKind::Devices)
    }

    pub fn get(&self, kind: OperationKind) -> Option<&Operation> {
        self.iter().find(|operation| operation.work.kind() == kind)
    }

    pub fn has(&self, kind: OperationKind) -> bool {
        self.get(kind).is_some()
    }

    pub fn numbered(&self, id: OperationId) -> Option<&Operation> {
        self.iter().find(|operation| operation.id == Some(id))
    }

    /// The job that its node has to do now.
    pub fn disk_job(&self) -> Option<DiskJob> {
        self.disk_jobs().next()
    }

    /// The current job, and the revert that follows it if it takes a safety snapshot.
    pub(crate) fn disk_jobs(&self) -> impl Iterator<Item = DiskJob> {
        self.iter().filter_map(|operation| if let Work::Disk(job) = operation.work { Some(job) } else { None })
    }

    /// The VM cannot boot until this copy has arrived.
    pub fn disk_move(&self) -> Option<DiskMove> {
        self.iter().find_map(|operation| if let Work::MoveDisk(disk) = operation.work { Some(disk) } else { None })
    }

    /// Why the disk cannot be copied yet, if its move is stalled.
    pub fn disk_copy_error(&self) -> Option<&str> {
        self.get(OperationKind::MoveDisk)?.problem.as_deref()
    }

    pub fn migration(&self) -> Option<Migration> {
        self.iter().find_map(|operation| if let Work::Migrate(live) = operation.work { Some(live) } else { None })
    }

    pub fn restore(&self) -> Option<&Restore> {
        self.iter()
            .find_map(|operation| if let Work::Restore(restore) = &operation.work { Some(restore) } else { None })
    }

    pub fn recovery(&self) -> Option<&Recovery> {
        self.iter().find_map(|operation| if let Work::Recover(own) = &operation.work { Some(own) } else { None })
    }

    pub fn relocation(&self) -> Option<Relocation> {
        self.iter().find_map(|operation| if let Work::Relocate(cold) = operation.work { Some(cold) } else { None })
    }

    /// The node that the VM moves to once it has stopped.
    pub fn reserved(&self) -> Option<NodeId> {
        self.relocation().map(|relocation| relocation.target)
    }

    /// Why the last write to `vms/ID/disk` has failed. It stays until the next write or restore begins.
    pub fn failed_write(&self) -> Option<&str> {
        let write = self.last.disk_write.as_ref()?;
        (write.status == DiskWriteStatus::Failed).then_some(&write.error)
    }

    /// The current or last write to `vms/ID/disk`.
    pub fn disk_write(&self) -> Option<DiskWrite> {
        let current = self.has(OperationKind::WriteDisk).then(|| DiskWrite::new(DiskWriteStatus::Writing));
        current.or_else(|| self.last.disk_write.clone())
    }

    pub(crate) fn get_mut(&mut self, kind: OperationKind) -> Option<&mut Operation> {
        self.running.iter_mut().find(|operation| operation.work.kind() == kind)
    }

    /// Starts work that has been admitted.
    pub(crate) fn begin(&mut self, work: Work) {
        let position = self.running.partition_point(|operation| operation.work.kind() < work.kind());
        self.running.insert(position, Operation { id: None, work, is_irreversible: false, problem: None });
    }

    /// Ends the operation of this kind, if there is one.
    pub(crate) fn end(&mut self, kind: OperationKind, outcome: Result<(), &str>) -> Option<Operation> {
        let operation = self.running.remove(self.running.iter().position(|operation| operation.work.kind() == kind)?);
        let error = outcome.err().map(|reason| truncate_message(reason, ERROR_BYTES_MAX));
        self.ended.extend(operation.id.map(|id| (id, error)));
        Some(operation)
    }

    pub(crate) fn fail_all(&mut self, reason: &str) {
        self.fail_write(reason);
        for kind in OperationKind::ALL {
            self.end(*kind, Err(reason));
        }
    }
}
