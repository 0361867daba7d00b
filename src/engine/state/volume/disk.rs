//! One read-only view of a VM's first disk and of a named volume, which are the same thing to a host.

use super::named::{NamedVolume, VolumeTask};
use super::{Contents, DiskId};
use crate::{
    ActualState, DiskImage, NodeId, OperationId, OperationKind, SnapshotId, SnapshotPhase, State, StorageMove, Vm,
    VmId, VmOperations, VolumeId,
};
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskKey {
    /// The first disk of a VM.
    Root(VmId),
    Named(VolumeId),
}

impl DiskKey {
    /// One of the VM's volumes, or with None its first disk.
    pub fn of(vm: VmId, volume: Option<VolumeId>) -> DiskKey {
        volume.map_or(DiskKey::Root(vm), DiskKey::Named)
    }

    pub fn is_root(self) -> bool {
        matches!(self, DiskKey::Root(_))
    }

    /// Names the disk's files. The time of creation keeps it apart from those that had its number before a restore.
    pub fn identity(self, created: u64) -> String {
        let (DiskKey::Root(VmId(number)) | DiskKey::Named(VolumeId(number))) = self;
        format!("{number}-{created}")
    }
}

/// What the log says about a disk. It is a copy, so that long work does not keep a whole state alive.
#[derive(Debug, Clone)]
pub struct Disk {
    pub key: DiskKey,
    /// For a message, such as `volume 'data'`.
    pub name: String,
    pub vm: Option<VmId>,
    pub created: u64,
    /// Identifies the authoritative copy.
    pub id: DiskId,
    /// The id on the label of the copy that a search has adopted.
    pub found_as: Option<DiskId>,
    pub contents: Contents,
    /// None if it is local.
    pub storage: Option<Arc<str>>,
    /// The node with the authoritative copy. On shared storage, the only node that may write it.
    pub node: Option<NodeId>,
    /// The nodes that have it, or that a move or a migration is bringing it to.
    pub expected_on: Vec<NodeId>,
    pub storage_move: Option<StorageMove>,
    /// None for a VM without a disk, which still has a directory.
    pub bytes: Option<u64>,
    /// The VM's disk image or ISO, with its name.
    pub image: Option<(String, Arc<DiskImage>)>,
    /// The snapshots whose layers must exist.
    pub layers: Vec<SnapshotId>,
    pub damaged_layers: Vec<SnapshotId>,
    pub write: Option<PendingWrite>,
    /// Work under way needs the files that were prepared for it.
    pub needs_prepared: bool,
    /// The node that has to delete it before its record goes.
    pub deleter: Option<NodeId>,
}

/// A write that replaces a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingWrite {
    /// Names the uploaded file, and reports repeat it. None under older rules.
    pub id: Option<OperationId>,
    /// Its node must commit that it is irreversible before it installs the upload.
    pub is_cancellable: bool,
}

impl State {
    pub fn disk(&self, key: DiskKey) -> Option<Disk> {
        match key {
            DiskKey::Root(id) => Some(self.vms.get(id)?.disk()),
            DiskKey::Named(id) => Some(self.volumes.get(id)?.disk(self)),
        }
    }
}

impl Vm {
    pub fn disk(&self) -> Disk {
        let ready = self.volume.snapshots.iter().filter(|one| one.phase == SnapshotPhase::Ready);
        let damaged = self.volume.snapshots.iter().filter(|one| one.phase == SnapshotPhase::Damaged || one.was_damaged);
        let write = self.operations.get(OperationKind::WriteDisk);
        Disk {
            key: DiskKey::Root(self.id),
            name: format!("the disk of vm {}", self.id),
            vm: Some(self.id),
            created: self.created.0,
            id: self.volume.id,
            found_as: self.volume.found_as,
            contents: self.volume.contents.clone(),
            storage: self.volume.shared_storage.clone(),
            node: self.disk_node(),
            expected_on: [
                self.disk_node(),
                self.power.node,
                self.operations.migration_target(),
                self.operations.recovery_target_of(None),
            ]
            .into_iter()
            .flatten()
            .collect(),
            storage_move: self.operations.storage_move_of(None),
            bytes: self.spec.disk_bytes,
            image: self.boot.image.clone().map(|image| (self.first_image().to_owned(), image)),
            layers: ready.map(|snapshot| snapshot.id).collect(),
            damaged_layers: damaged.map(|snapshot| snapshot.id).collect(),
            write: write.map(|write| PendingWrite {
                id: write.id,
                is_cancellable: write.id.is_some() && !write.is_irreversible,
            }),
            needs_prepared: write.is_some() || self.operations.has_irreversible_disk_job(),
            deleter: self.power.node.filter(|_| self.power.actual == ActualState::Deleting),
        }
    }
}

impl VmOperations {
    fn storage_move_of(&self, volume: Option<VolumeId>) -> Option<StorageMove> {
        self.storage_move().filter(|moving| moving.volume == volume).cloned()
    }

    fn has_irreversible_disk_job(&self) -> bool {
        let job = self.disk_job().and_then(|job| self.get(job.kind()));
        job.is_some_and(|job| job.is_irreversible)
    }
}

impl NamedVolume {
    pub fn disk(&self, state: &State) -> Disk {
        let vm = self.vm.and_then(|id| state.vms.get(id));
        let taken = self.layers.iter().filter(|layer| layer.vm.is_some() && layer.stored_bytes.is_some());
        let write = self.work.as_ref().filter(|work| work.task == VolumeTask::Write);
        let arriving = vm.map(|vm| [vm.operations.migration_target(), vm.operations.recovery_target_of(Some(self.id))]);
        Disk {
            key: DiskKey::Named(self.id),
            name: format!("volume '{}'", self.name),
            vm: self.vm,
            created: self.created.0,
            id: self.copy,
            found_as: self.found_as,
            contents: self.contents.clone(),
            storage: self.shared_storage.clone(),
            node: self.node,
            expected_on: self.nodes().chain(arriving.into_iter().flatten().flatten()).collect(),
            storage_move: vm.and_then(|vm| vm.operations.storage_move_of(Some(self.id))),
            bytes: Some(self.settings.bytes),
            image: None,
            layers: taken.map(|layer| layer.id).collect(),
            damaged_layers: Vec::new(),
            write: write.map(|work| PendingWrite {
                id: Some(OperationId(work.id)),
                is_cancellable: work.operation.is_some() && !work.is_irreversible,
            }),
            needs_prepared: self.work.is_some() || vm.is_some_and(|vm| vm.operations.has_irreversible_disk_job()),
            deleter: None,
        }
    }
}
