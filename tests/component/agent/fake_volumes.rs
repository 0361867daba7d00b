//! The fake host's volumes: the `memory` driver, with faults in creating and deleting.

use super::fake_host::FakeHost;
use async_trait::async_trait;
use blixard::engine::host::HostError;
use blixard::engine::hypervisor::{BlockSource, Instance};
use blixard::engine::state::{OperationId, SnapshotId};
use blixard::engine::volumes::*;

impl FakeHost {
    fn driver(&self) -> MemoryDriver {
        MemoryDriver::Resident { local: self.disks.clone(), shared: Default::default(), delay: Default::default() }
    }
}

#[async_trait]
impl VolumeDriver for FakeHost {
    async fn inspect(&self, volume: &VolumeRef) -> Result<Data> {
        self.driver().inspect(volume).await
    }
    async fn verify(&self, volume: &VolumeRef) -> Result<()> {
        self.driver().verify(volume).await
    }
    async fn adopt(&self, volume: &VolumeRef, taken: Vec<SnapshotId>) -> Result<()> {
        self.driver().adopt(volume, taken).await
    }
    async fn create(&self, volume: &VolumeRef, from: Origin<'_>) -> Result<()> {
        self.call("make disk", |text| HostError(text).into(), (), self.driver().create(volume, from)).await
    }
    async fn activate(&self, volume: &VolumeRef, access: Access) -> Result<BlockSource> {
        self.driver().activate(volume, access).await
    }
    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()> {
        self.driver().prepare(volume, change).await
    }
    async fn upload(
        &self,
        volume: &VolumeRef,
        id: Option<OperationId>,
        bytes: u64,
        data: UploadParts<'_>,
    ) -> Result<()> {
        self.driver().upload(volume, id, bytes, data).await
    }
    async fn apply(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<Progress> {
        self.driver().apply(volume, change, live).await
    }
    async fn take_snapshot(
        &self,
        disks: &[(&VolumeRef, &str)],
        id: SnapshotId,
        live: Option<&dyn Instance>,
    ) -> Result<Taken> {
        self.driver().take_snapshot(disks, id, live).await
    }
    async fn copy(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<()> {
        self.driver().copy(volume, change, live).await
    }
    async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        self.driver().discard(volume).await
    }
    async fn export(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Option<(Reader, u64)>> {
        self.driver().export(volume, at).await
    }
    async fn read(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Box<dyn SnapshotReader>> {
        self.driver().read(volume, at).await
    }
    async fn send(&self, volume: &VolumeRef, transfer: Transfer) -> Result<Reader> {
        self.driver().send(volume, transfer).await
    }
    async fn receive(&self, volume: &VolumeRef, how: Transfer, damaged: &[SnapshotId], data: Chunks<'_>) -> Result<()> {
        self.driver().receive(volume, how, damaged, data).await
    }
    async fn set_aside(&self, volume: &VolumeRef) -> Result<()> {
        self.driver().set_aside(volume).await
    }
    async fn delete(&self, volume: &VolumeRef) -> Result<()> {
        self.call("remove disk", |text| HostError(text).into(), (), self.driver().delete(volume)).await
    }
}
