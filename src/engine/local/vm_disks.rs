//! The interface between the files of disks and the agent that has them: export and write-back.

pub use blixard_engine_host::upload::UploadPart;

use super::upload::UploadSender;
use crate::ChunkReader;
use async_trait::async_trait;
use blixard_engine_state::{DiskKey, SnapshotId, VmId, VolumeId};
use blixard_text::Refusal;
use blixard_text::chunk_request::ChunkRequest;
use std::collections::BTreeSet;

/// The largest [`FirmwareState`]. OVMF's variable store has 528 KiB.
pub const FIRMWARE_STATE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirmwareState {
    UefiVars,
    Tpm,
}

/// What a backup reads.
#[derive(Debug, Clone, Copy)]
pub enum ChunkSource {
    /// Without `volume`, the VM's first disk. `base` is the older snapshot that changes are counted from.
    Snapshot {
        vm: VmId,
        snapshot: SnapshotId,
        volume: Option<VolumeId>,
        base: Option<SnapshotId>,
    },
    Detached(VolumeId),
}

/// Who reads a [`ChunkSource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkUse {
    Backup,
    /// A reader of `/dump`. It has no operation, and must hold up nothing.
    Dump,
}

/// An open `chunks` file.
#[async_trait]
pub trait SnapshotChunks: Send {
    async fn reply(&mut self, request: ChunkRequest) -> Result<Vec<u8>, Refusal>;
}

/// The disks of the VMs on this host.
#[async_trait]
pub trait VmDisks: Send + Sync + 'static {
    /// The disk as a self-contained qcow2 file; None if it was never created.
    async fn export(&self, disk: DiskKey) -> Result<Option<ChunkReader>, Refusal>;
    /// Like [`VmDisks::export`], for the disk as of a snapshot. The VM may be running.
    async fn export_snapshot(&self, vm: VmId, snapshot: SnapshotId) -> Result<Option<ChunkReader>, Refusal>;
    /// The disk, encoded for the node that its VM moves to; None if it was never created.
    async fn read_for_move(&self, disk: DiskKey) -> Result<Option<ChunkReader>, Refusal>;
    async fn chunks(&self, source: ChunkSource, usage: ChunkUse) -> Result<Box<dyn SnapshotChunks>, Refusal>;
    /// Empty if there is none.
    async fn firmware_state(&self, vm: VmId, kind: FirmwareState) -> Result<Vec<u8>, Refusal>;

    /// Says which of the disk's files is gone, if any. Such a disk becomes `missing`, unless a guest has it open.
    async fn find_loss(&self, disk: DiskKey) -> Result<Option<String>, Refusal>;
    /// The VM must be stopped.
    async fn replace_firmware_state(&self, vm: VmId, kind: FirmwareState, store: &[u8]) -> Result<(), Refusal>;
    /// Starts to replace the disk. The outcome is reported to the log.
    async fn start_write(&self, disk: DiskKey) -> Result<DiskUpload, Refusal>;
    /// The blobs under the disks on shared storage.
    async fn shared_bases(&self) -> Result<BTreeSet<String>, String>;
}

/// The sending end of a new disk. Dropping it ends the data, which is then checked and committed.
pub type DiskUpload = UploadSender<UploadPart>;
