//! [`VmDisks`] for the volumes that this agent can reach.

use crate::Agent;
use crate::operations::backup::Backup;
use crate::operations::write_disk::{replace_uefi_vars, write_refusal};
use async_trait::async_trait;
use blixard_engine::ChunkReader;
use blixard_engine::local::vm_disks::{DiskUpload, SnapshotChunks, VmDisks};
use blixard_engine_state::{SnapshotId, VmId};
use blixard_engine_volumes::VolumeError;
use blixard_text::Refusal;
use std::collections::BTreeSet;

impl Agent {
    fn unreadable(&self, vm: VmId) -> impl FnOnce(VolumeError) -> Refusal {
        move |error| self.0.volumes.read_refusal(vm, error)
    }
}

#[async_trait]
impl VmDisks for Agent {
    async fn export(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal> {
        self.0.volumes.export(vm, None).await.map_err(self.unreadable(vm))
    }

    async fn export_snapshot(&self, vm: VmId, snapshot: SnapshotId) -> Result<Option<ChunkReader>, Refusal> {
        self.0.volumes.export(vm, Some(snapshot)).await.map_err(self.unreadable(vm))
    }

    async fn read_for_move(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal> {
        // The other node learns only the errno.
        let log = |error: &VolumeError| blixard_util::warn!(%vm, %error, "cannot send the vm's disk to its new node");
        self.0.volumes.read_for_move(vm).await.inspect_err(log).map_err(self.unreadable(vm))
    }

    async fn snapshot_chunks(&self, vm: VmId, snapshot: SnapshotId) -> Result<Box<dyn SnapshotChunks>, Refusal> {
        Ok(Box::new(Backup::open(&self.0.volumes, vm, snapshot).await.map_err(self.unreadable(vm))?))
    }

    async fn uefi_vars(&self, vm: VmId) -> Result<Vec<u8>, Refusal> {
        self.0.volumes.uefi_vars(vm).await.map_err(self.unreadable(vm))
    }

    async fn replace_uefi_vars(&self, vm: VmId, store: &[u8]) -> Result<(), Refusal> {
        replace_uefi_vars(&self.0.volumes, vm, store).await.map_err(write_refusal)
    }

    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal> {
        self.0.disk_writes.start(vm).await.map_err(write_refusal)
    }

    async fn shared_bases(&self) -> Result<BTreeSet<String>, String> {
        self.0.volumes.shared_bases().await.map_err(|error| error.to_string())
    }
}
