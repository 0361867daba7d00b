//! The `dir` driver: a volume is a chain of qcow2 files, `[image] <- layer-ID.qcow2 ... <- disk.qcow2`, with one frozen
//! layer per snapshot.
//!
//! The files in the directory define the chain, in the order of their ids. A layer that the state does not know
//! therefore stays in the chain, and its data is never lost. Each header names the file below it.

mod chain;
mod create;
mod export;
mod files;
mod fork;
pub mod format;
mod former;
mod merge;

mod owner;
pub mod qcow2;
mod revert;
mod snapshot;
mod space;
#[cfg(test)]
mod tests;
mod transfer;
mod upload;

pub(crate) use chain::create_output;
pub(crate) use export::read_image;
pub use files::{bases, is_layer, layer_name};
pub(crate) use space::write_sparse;
pub(crate) use upload::read_upload;

use std::fs::File;

use crate::directory::{is_temporary, remove_matching};
use crate::nbd::Extents;
use crate::{
    Access, Change, ChunkSet, Chunks, Data, LiveDisk, Origin, Progress, Reader, Result, SnapshotReader, Taken,
    Transfer, UploadParts, VolumeDriver, VolumeRef,
};
use async_trait::async_trait;
use blixard_engine_hypervisor::{BlockSource, Instance};
use blixard_engine_state::{OperationId, SnapshotId};
use files::Files;

/// Stores volumes in the data directory or on shared storage.
#[derive(Debug, Clone, Copy)]
pub struct DirDriver;

#[async_trait]
impl VolumeDriver for DirDriver {
    async fn inspect(&self, volume: &VolumeRef) -> Result<Data> {
        Files::of(volume).run(Files::inspect).await
    }

    async fn verify(&self, volume: &VolumeRef) -> Result<()> {
        Files::of(volume).run(Files::verify).await
    }

    async fn adopt(&self, volume: &VolumeRef, taken: Vec<SnapshotId>) -> Result<()> {
        let adopt = move |files: &Files| {
            files.volume.create_directory()?;
            files.promote_successors(|id| taken.contains(&id))?;
            files.take_ownership()
        };
        Files::of(volume).run(adopt).await
    }

    async fn create(&self, volume: &VolumeRef, from: Origin<'_>) -> Result<()> {
        volume.io(VolumeRef::create_directory).await?;
        match from {
            Origin::Image { bytes } => create::from_image(&Files::of(volume), bytes).await,
            Origin::ImageCopy => create::copy_image(&Files::of(volume)).await,
            Origin::Snapshot(source, id) => create::from_snapshot(&Files::of(volume), Files::of(source), id).await,
            Origin::Former(source) => former::create(&Files::of(volume), &Files::of(source)).await,
        }
    }

    async fn fork(&self, volume: &VolumeRef, source: &VolumeRef, id: SnapshotId) -> Result<u64> {
        if volume.is_shared() {
            return self.create(volume, Origin::Snapshot(source, id)).await.map(|()| 0);
        }
        fork::create(&Files::of(volume), Files::of(source), id).await
    }

    async fn activate(&self, volume: &VolumeRef, access: Access) -> Result<BlockSource> {
        let files = Files::of(volume);
        if let Access::Exclusive { bytes } = access {
            files.run(|files| files.promote_successors(|_| true).and_then(|()| files.take_ownership())).await?;
            create::grow(&files, bytes).await?;
        }
        files.run(Files::block_source).await
    }

    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()> {
        self.discard(volume).await?;
        let files = Files::of(volume);
        match change {
            Change::Snapshot(id) => snapshot::prepare(&files, id).await,
            Change::Remove { id, may_damage } => files.run(move |files| merge::prepare(files, id, may_damage)).await,
            Change::Revert(id) => revert::prepare(&files, id).await,
            Change::Replace { .. } => files.run(upload::prepare).await,
        }
    }

    async fn upload(
        &self,
        volume: &VolumeRef,
        id: Option<OperationId>,
        bytes: u64,
        data: UploadParts<'_>,
    ) -> Result<()> {
        upload::receive(&Files::of(volume), id, bytes, data).await
    }

    async fn apply(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<Progress> {
        let files = Files::of(volume);
        match change {
            Change::Snapshot(id) => crate::snapshot_one(self, volume, id, live).await,
            Change::Remove { id, .. } => merge::apply(&files, id, live).await,
            Change::Revert(id) => revert::apply(&files, id).await,
            Change::Replace { id, keeps_old } => files.run(move |files| upload::apply(files, id, keeps_old)).await,
        }
    }

    async fn take_snapshot(
        &self,
        disks: &[(&VolumeRef, &str)],
        id: SnapshotId,
        live: Option<&dyn Instance>,
    ) -> Result<Taken> {
        let disks = Vec::from_iter(disks.iter().map(|(volume, device)| (Files::of(volume), *device)));
        snapshot::take(&disks, id, live).await
    }

    async fn copy(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<()> {
        match change {
            Change::Remove { id, .. } => merge::copy(&Files::of(volume), id, live).await,
            Change::Revert(id) => revert::prepare(&Files::of(volume), id).await,
            Change::Snapshot(_) | Change::Replace { .. } => Ok(()),
        }
    }

    async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        let discard = |files: &Files| {
            remove_matching(&files.directory, is_temporary)?;
            files.remove_unused_links()
        };
        Files::of(volume).run(discard).await
    }

    async fn export(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Option<(Reader, u64)>> {
        export::flatten(&Files::of(volume), at).await.map(Some)
    }

    async fn read(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Box<dyn SnapshotReader>> {
        let chain = Files::of(volume).run(move |files| files.chain(at)).await?;
        Ok(Box::new(export::serve(&chain, Extents::Data).await?))
    }

    async fn changes(&self, volume: &VolumeRef, base: SnapshotId, at: Option<SnapshotId>) -> Result<Option<ChunkSet>> {
        export::changes(&Files::of(volume), base, at).await.map(Some)
    }

    async fn store_memory(&self, volume: &VolumeRef, id: SnapshotId, data: Chunks<'_>) -> Result<()> {
        snapshot::store_memory(&Files::of(volume), id, data).await
    }

    async fn open_memory(&self, volume: &VolumeRef, id: SnapshotId) -> Result<File> {
        Files::of(volume).run(move |files| Ok(File::open(files.memory(id))?)).await
    }

    async fn send(&self, volume: &VolumeRef, transfer: Transfer) -> Result<Reader> {
        Files::of(volume).run(move |files| transfer::send(files, transfer)).await
    }

    async fn receive(&self, volume: &VolumeRef, how: Transfer, damaged: &[SnapshotId], data: Chunks<'_>) -> Result<()> {
        transfer::receive(&Files::of(volume), how, damaged, data).await
    }

    async fn set_aside(&self, volume: &VolumeRef) -> Result<()> {
        Files::of(volume).run(Files::set_aside).await
    }

    async fn delete(&self, volume: &VolumeRef) -> Result<()> {
        volume.io(VolumeRef::delete_files).await
    }
}
