//! The `rbd` driver: a volume is the image `disk` in [its namespace](crate::ceph), with a snapshot named by each id.
//!
//! An image is built under a temporary name and then renamed. The caller fences earlier writers before it changes a
//! volume that no local process has open.

mod create;
mod memory;
mod replace;
mod snapshot;

pub use create::{BASE_PREFIX, remove_unused_base};

use crate::ceph::{DISK, Namespace, PARTIAL};
use crate::nbd::{Extents, NBD_SCRIPT, NbdReader};
use crate::scratch::{ScratchFile, private_socket};
use crate::{
    Access, Change, ChunkSet, Chunks, Data, Layout, LiveDisk, Origin, Progress, Reader, Result, SnapshotReader, Taken,
    Transfer, UploadParts, VolumeDriver, VolumeError, VolumeRef,
};
use async_trait::async_trait;
use blixard_engine_hypervisor::{BlockSource, Instance};
use blixard_engine_state::{OperationId, SnapshotId};

/// Starts the keys of the records of a change that is under way.
const PREPARED: &str = "prepared-";
/// Starts the names of the images that were set aside.
const ASIDE: &str = "removed-";

/// Stores volumes in a Ceph pool.
#[derive(Debug, Clone, Copy)]
pub struct RbdDriver;

fn namespace(volume: &VolumeRef) -> Result<&Namespace> {
    volume.namespace().ok_or_else(|| VolumeError::invalid("the volume is not in Ceph"))
}

fn no_transfer() -> VolumeError {
    VolumeError::invalid("a volume in Ceph is not copied between nodes")
}

#[async_trait]
impl VolumeDriver for RbdDriver {
    async fn inspect(&self, volume: &VolumeRef) -> Result<Data> {
        let disk = namespace(volume)?.image(DISK);
        let Some(info) = disk.info().await? else { return Ok(Data::Absent) };
        // A VM's key can change its image's header, and this node's key would follow that to any other volume.
        let parent = info.parent.map(|parent| parent.pool_namespace);
        if parent.is_some() && parent != create::base(volume).map(|base| base.name) {
            return Ok(Data::Incomplete(format!("{} is a clone of something other than its image", disk.path)));
        }
        let snapshots = if info.snapshot_count > 0 { disk.snapshots().await? } else { Vec::new() };
        Ok(Data::Whole(Layout { disk_bytes: info.size, uses_image: parent.is_some(), snapshots }))
    }

    /// Ceph keeps an image consistent.
    async fn verify(&self, _volume: &VolumeRef) -> Result<()> {
        Ok(())
    }

    /// Nothing in an image belongs to a node.
    async fn adopt(&self, _volume: &VolumeRef, _taken: Vec<SnapshotId>) -> Result<()> {
        Ok(())
    }

    async fn prepare_image(&self, volume: &VolumeRef) -> Result<()> {
        create::upload_base(volume).await
    }

    async fn create(&self, volume: &VolumeRef, from: Origin<'_>) -> Result<()> {
        create::run(volume, from).await
    }

    async fn activate(&self, volume: &VolumeRef, access: Access) -> Result<BlockSource> {
        let namespace = namespace(volume)?;
        if let Access::Exclusive { bytes } = access {
            namespace.image(DISK).grow(bytes).await?;
        }
        namespace.grant(volume.vm, create::base(volume)).await.map(BlockSource::Rbd)
    }

    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()> {
        self.discard(volume).await?;
        if let Change::Revert(id) = change { snapshot::prepare_revert(namespace(volume)?, id).await } else { Ok(()) }
    }

    async fn upload(
        &self,
        volume: &VolumeRef,
        id: Option<OperationId>,
        bytes: u64,
        data: UploadParts<'_>,
    ) -> Result<()> {
        replace::receive(volume, id, bytes, data).await
    }

    async fn apply(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<Progress> {
        match change {
            Change::Snapshot(id) => crate::snapshot_one(self, volume, id, live).await,
            Change::Remove { id, .. } => snapshot::remove(namespace(volume)?, id).await,
            Change::Revert(_) => snapshot::revert_progress(namespace(volume)?).await.map_err(VolumeError::unfinished),
            Change::Replace { id, keeps_old } => {
                match replace::install(volume, id, keeps_old).await.map_err(VolumeError::unfinished)? {
                    true => Ok(Progress::done(0)),
                    false => Err(VolumeError::upload_interrupted()),
                }
            }
        }
    }

    /// Some of the disks may be files.
    async fn take_snapshot(
        &self,
        disks: &[(&VolumeRef, &str)],
        id: SnapshotId,
        live: Option<&dyn Instance>,
    ) -> Result<Taken> {
        snapshot::take(disks, id, live).await
    }

    async fn copy(&self, volume: &VolumeRef, change: Change, _live: Option<LiveDisk<'_>>) -> Result<()> {
        let Change::Revert(id) = change else { return Ok(()) };
        snapshot::revert(namespace(volume)?, id).await.map_err(VolumeError::unfinished)
    }

    async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        let namespace = namespace(volume)?;
        tokio::try_join!(remove_images(namespace, |name| name.starts_with(PARTIAL)), namespace.remove_records(PREPARED))
            .map(drop)
    }

    /// The source is raw, so qemu-img parses nothing that a guest has written.
    async fn export(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Option<(Reader, u64)>> {
        let namespace = namespace(volume)?;
        let disk = namespace.image(DISK);
        let copy = ScratchFile::new(volume).await?;
        let limit = format!("--fsize={}", crate::dir::create_output(volume, copy.path().to_owned()).await?);
        let command =
            ["prlimit", &limit, "qemu-img", "convert", "-O", "qcow2", &disk.url(at), &copy.path().to_string_lossy()];
        namespace.pool.run_long(disk.size().await?, &command).await?;
        copy.into_reader().await.map(Some)
    }

    async fn read(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Box<dyn SnapshotReader>> {
        let namespace = namespace(volume)?;
        let (listener, client) = private_socket(volume).await?;
        let (server, _) =
            namespace.pool.spawn(&["sh", "-c", NBD_SCRIPT, &namespace.image(DISK).url(at)], listener.into()).await?;
        Ok(Box::new(NbdReader::open(client, server, Extents::Data).await?))
    }

    async fn changes(&self, volume: &VolumeRef, base: SnapshotId, at: Option<SnapshotId>) -> Result<Option<ChunkSet>> {
        let mut changed = ChunkSet::default();
        for extent in namespace(volume)?.image(DISK).changes(base, at).await? {
            changed.add(extent.offset..extent.offset.saturating_add(extent.length));
        }
        Ok(Some(changed))
    }

    async fn store_memory(&self, volume: &VolumeRef, id: SnapshotId, data: Chunks<'_>) -> Result<()> {
        memory::store(volume, id, data).await
    }

    async fn open_memory(&self, volume: &VolumeRef, id: SnapshotId) -> Result<std::fs::File> {
        memory::open(volume, id).await
    }

    async fn send(&self, _volume: &VolumeRef, _transfer: Transfer) -> Result<Reader> {
        Err(no_transfer())
    }

    async fn receive(
        &self,
        _volume: &VolumeRef,
        _how: Transfer,
        _damaged: &[SnapshotId],
        _data: Chunks<'_>,
    ) -> Result<()> {
        Err(no_transfer())
    }

    async fn set_aside(&self, volume: &VolumeRef) -> Result<()> {
        replace::set_aside(volume).await
    }

    async fn delete(&self, volume: &VolumeRef) -> Result<()> {
        delete(namespace(volume)?).await
    }
}

/// Frees all of a volume except for what was set aside.
async fn delete(namespace: &Namespace) -> Result<()> {
    remove_images(namespace, |name| !name.starts_with(ASIDE)).await?;
    namespace.remove().await
}

async fn remove_images(namespace: &Namespace, is_removed: fn(&str) -> bool) -> Result<()> {
    for name in namespace.image_names().await? {
        if is_removed(&name) {
            namespace.image(&name).remove().await?;
        }
    }
    Ok(())
}
