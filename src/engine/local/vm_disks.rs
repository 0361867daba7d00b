//! The interface between `vms/ID/disk` and the agent that has the disk: export and write-back.

use crate::engine::ChunkReader;
use crate::engine::state::VmId;
use crate::text::Refusal;
use async_trait::async_trait;
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

/// The writes that may wait for the host's disk.
const QUEUED_WRITES_MAX: usize = 4;

/// The disks of stopped VMs on this host.
#[async_trait]
pub trait VmDisks: Send + Sync + 'static {
    /// The disk as a self-contained qcow2 file; None if it was never created.
    async fn export(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal>;
    /// Starts to replace the disk. The outcome is reported in the VM's `disk_write`.
    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal>;
}

/// The sending end of a new disk. Dropping it ends the data, which is then checked and committed.
pub struct DiskUpload {
    chunks: mpsc::Sender<Bytes>,
    failure: Arc<OnceLock<Refusal>>,
}

/// The receiving end of a [`DiskUpload`].
pub(crate) struct UploadReceiver {
    chunks: mpsc::Receiver<Bytes>,
    failure: Arc<OnceLock<Refusal>>,
}

impl DiskUpload {
    pub(crate) fn channel() -> (DiskUpload, UploadReceiver) {
        let ((sender, receiver), failure) = (mpsc::channel(QUEUED_WRITES_MAX), Arc::new(OnceLock::new()));
        (DiskUpload { chunks: sender, failure: failure.clone() }, UploadReceiver { chunks: receiver, failure })
    }

    /// Appends data.
    ///
    /// # Errors
    /// The write has failed, possibly because of earlier data.
    pub async fn write(&self, data: Bytes) -> Result<(), Refusal> {
        self.chunks.send(data).await.map_err(|_closed| {
            self.failure.get().cloned().unwrap_or_else(|| Refusal::again("interrupted: the node is shutting down"))
        })
    }
}

impl UploadReceiver {
    /// The next data; None at the end.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        self.chunks.recv().await
    }

    /// Makes further writes fail with this error.
    pub(crate) fn fail(self, refusal: Refusal) {
        self.failure.get_or_init(|| refusal);
    }
}
