//! The interface between `vms/ID/disk` and the agent that has the disk: export and write-back.

use super::upload::UploadSender;
use crate::engine::ChunkReader;
use crate::engine::state::{SnapshotId, VmId};
use crate::text::Refusal;
use async_trait::async_trait;
use bytes::Bytes;

/// The disks of the VMs on this host.
#[async_trait]
pub trait VmDisks: Send + Sync + 'static {
    /// The disk as a self-contained qcow2 file; None if it was never created.
    async fn export(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal>;
    /// Like [`VmDisks::export`], for the disk as of a snapshot. The VM may be running.
    async fn export_snapshot(&self, vm: VmId, snapshot: SnapshotId) -> Result<Option<ChunkReader>, Refusal>;
    /// Starts to replace the disk. The outcome is reported in the VM's `disk_write`.
    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal>;
}

/// The sending end of a new disk. Dropping it ends the data, which is then checked and committed.
pub type DiskUpload = UploadSender<Bytes>;
