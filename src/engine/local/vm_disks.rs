//! The interface between `vms/ID/disk` and the agent that has the disk: export and write-back.

use super::upload::UploadSender;
use crate::ChunkReader;
use async_trait::async_trait;
use blixard_engine_state::{SnapshotId, VmId};
use blixard_text::Refusal;
use blixard_text::chunk_request::ChunkRequest;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The largest UEFI variable store. OVMF's has 528 KiB.
pub const UEFI_VARS_BYTES_MAX: u64 = 1 << 20;

/// An open `snapshots/NAME/chunks`.
#[async_trait]
pub trait SnapshotChunks: Send {
    async fn reply(&mut self, request: ChunkRequest) -> Result<Vec<u8>, Refusal>;
}

/// The disks of the VMs on this host.
#[async_trait]
pub trait VmDisks: Send + Sync + 'static {
    /// The disk as a self-contained qcow2 file; None if it was never created.
    async fn export(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal>;
    /// Like [`VmDisks::export`], for the disk as of a snapshot. The VM may be running.
    async fn export_snapshot(&self, vm: VmId, snapshot: SnapshotId) -> Result<Option<ChunkReader>, Refusal>;
    /// The disk, encoded for the node that its VM moves to; None if it was never created.
    async fn read_for_move(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal>;
    /// The disk as of a snapshot, to be read in chunks.
    async fn snapshot_chunks(&self, vm: VmId, snapshot: SnapshotId) -> Result<Box<dyn SnapshotChunks>, Refusal>;
    /// The UEFI variable store; empty if there is none.
    async fn uefi_vars(&self, vm: VmId) -> Result<Vec<u8>, Refusal>;
    /// Replaces the UEFI variable store of a stopped VM.
    async fn replace_uefi_vars(&self, vm: VmId, store: &[u8]) -> Result<(), Refusal>;
    /// Starts to replace the disk. The outcome is reported in the VM's `disk_write`.
    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal>;
    /// The blobs under the disks on shared storage.
    async fn shared_bases(&self) -> Result<BTreeSet<String>, String>;
}

/// The sending end of a new disk. Dropping it ends the data, which is then checked and committed.
pub type DiskUpload = UploadSender<Bytes>;
