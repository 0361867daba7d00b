//! Volume drivers, which store the data of disks: [`DirDriver`] in files, [`RbdDriver`] in Ceph, and
//! [`MemoryDriver`] for simulations.
//!
//! A driver does not know the log. The agent decides which copy of a volume is valid, from the [`Label`] in its
//! directory, and when a copy may be created or deleted.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod ceph;
pub mod chunks;
#[cfg(test)]
mod conformance;
pub mod dir;
mod directory;
mod error;
mod label;
mod live;
mod locks;
pub mod memory;
mod nbd;
pub mod rbd;
mod scratch;
mod shared;
mod transfer;

pub use chunks::ChunkSet;
pub use dir::DirDriver;
pub use directory::{
    Companion, NAMED_DIR, Place, VolumeRef, create_searchable, holds_data, markers_dir, names_in, set_directory_aside,
    take_directory_back,
};
pub use error::{Result, VolumeError};
pub use label::{LABEL_FILE, Label, Labelled};
pub use live::{LiveDisk, flush_guest};
pub use locks::Locks;
pub use memory::MemoryDriver;
pub use rbd::RbdDriver;
pub use shared::SharedStorage;
pub use transfer::{Chunks, Reader, Transfer, UploadParts, read_chunks, upload_parts};

use async_trait::async_trait;
use blixard_engine_hypervisor::{BlockSource, Instance};
use blixard_engine_state::{FoundSnapshot, OperationId, SnapshotId};
use std::fs::File;
use std::ops::Range;

/// Stores volumes. Every call can be dropped or fail at any point, and then be repeated. None blocks its thread.
#[async_trait]
pub trait VolumeDriver: Send + Sync + 'static {
    /// Changes nothing.
    async fn inspect(&self, volume: &VolumeRef) -> Result<Data>;
    /// Checks, more slowly, that a whole volume that may have been copied by hand is complete and fits its image.
    async fn verify(&self, volume: &VolumeRef) -> Result<()>;
    /// Makes a volume usable that another node or cluster has left. `taken` are the snapshots that the log records.
    async fn adopt(&self, volume: &VolumeRef, taken: Vec<SnapshotId>) -> Result<()>;
    /// Puts the volume's image where [`VolumeDriver::create`] needs it, which can take long.
    async fn prepare_image(&self, _volume: &VolumeRef) -> Result<()> {
        Ok(())
    }

    /// Creates the volume atomically.
    async fn create(&self, volume: &VolumeRef, from: Origin<'_>) -> Result<()>;
    /// Like [`Origin::Snapshot`], but the volume may have that snapshot too, as a layer that it shares with its
    /// siblings. Returns the size of that layer, or 0.
    async fn fork(&self, volume: &VolumeRef, source: &VolumeRef, id: SnapshotId) -> Result<u64> {
        self.create(volume, Origin::Snapshot(source, id)).await.map(|()| 0)
    }
    /// Readies a whole volume for a new process of its VM.
    async fn activate(&self, volume: &VolumeRef, access: Access) -> Result<BlockSource>;

    /// Makes every check for a change, and takes the space for it. The volume reads as before, and may be in use.
    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()>;
    /// Receives and checks the data for a prepared [`Change::Replace`]: a disk of at most this size.
    async fn upload(
        &self,
        volume: &VolumeRef,
        id: Option<OperationId>,
        bytes: u64,
        data: UploadParts<'_>,
    ) -> Result<()>;
    /// Takes the next short step of a prepared change. It may hold up the guest, so the caller lets it finish.
    async fn apply(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<Progress>;
    /// Applies a prepared [`Change::Snapshot`] to several disks of a VM at one instant. Each comes with its name there.
    async fn take_snapshot(
        &self,
        disks: &[(&VolumeRef, &str)],
        id: SnapshotId,
        live: Option<&dyn Instance>,
    ) -> Result<Taken>;
    /// Does the long part of a change after [`Progress::Copying`]. In a running VM that goes on if the call is dropped.
    async fn copy(&self, volume: &VolumeRef, change: Change, live: Option<LiveDisk<'_>>) -> Result<()>;
    /// Frees what was prepared for changes that have ended, and the remains of interrupted calls.
    async fn discard(&self, volume: &VolumeRef) -> Result<()>;

    /// A snapshot, or the volume of a stopped VM, as an image file with its length. None if the data is simulated.
    async fn export(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Option<(Reader, u64)>>;
    /// Reads the same in place. The reader is invalid once the removal of this or an older snapshot has begun.
    async fn read(&self, volume: &VolumeRef, at: Option<SnapshotId>) -> Result<Box<dyn SnapshotReader>>;
    /// The parts in which a snapshot or the volume may differ from an older snapshot; None if that is unknown.
    async fn changes(
        &self,
        _volume: &VolumeRef,
        _base: SnapshotId,
        _at: Option<SnapshotId>,
    ) -> Result<Option<ChunkSet>> {
        Ok(None)
    }
    /// Stores a guest's memory durably with a snapshot. It is transferred and removed with that.
    async fn store_memory(&self, _volume: &VolumeRef, _id: SnapshotId, _data: Chunks<'_>) -> Result<()> {
        Err(VolumeError::invalid("a simulated disk cannot store memory"))
    }
    async fn open_memory(&self, _volume: &VolumeRef, _id: SnapshotId) -> Result<File> {
        Err(VolumeError::invalid("a simulated disk has no memory"))
    }
    /// Encodes the volume for another node.
    async fn send(&self, volume: &VolumeRef, transfer: Transfer) -> Result<Reader>;
    /// Creates the volume from what [`VolumeDriver::send`] gave. It is whole only once all of it is durable.
    async fn receive(&self, volume: &VolumeRef, how: Transfer, damaged: &[SnapshotId], data: Chunks<'_>) -> Result<()>;

    /// Makes the volume absent and unlabelled, and keeps its data for an operator.
    async fn set_aside(&self, volume: &VolumeRef) -> Result<()>;
    /// Makes the volume absent and unlabelled, and frees its data.
    async fn delete(&self, volume: &VolumeRef) -> Result<()>;
}

/// [`VolumeDriver::apply`] for a snapshot.
async fn snapshot_one(
    driver: &dyn VolumeDriver,
    volume: &VolumeRef,
    id: SnapshotId,
    live: Option<LiveDisk<'_>>,
) -> Result<Progress> {
    let disks = [(volume, live.map_or("", |live| live.device))];
    let taken = driver.take_snapshot(&disks, id, live.map(|live| live.instance)).await?;
    Ok(Progress::Done { stored_bytes: taken.stored_bytes.iter().sum(), was_frozen: taken.was_frozen })
}

/// What a storage has of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    Absent,
    /// A part is missing. The text names it.
    Incomplete(String),
    Whole(Layout),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The size as a guest sees it.
    pub disk_bytes: u64,
    pub uses_image: bool,
    /// Oldest first.
    pub snapshots: Vec<FoundSnapshot>,
}

/// The first contents of a volume.
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    /// Its image if it has one, and zeros up to this size. An existing volume stays as it is.
    Image { bytes: u64 },
    /// A full copy of its image.
    ImageCopy,
    /// A snapshot of another volume. The new one shares at most the image with it.
    Snapshot(&'a VolumeRef, SnapshotId),
    /// All data of a local disk that nothing uses any more, and that is deleted afterwards. The new volume may have its
    /// snapshots too, but not its image.
    Former(&'a VolumeRef),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// No other process has the volume. It grows to this size if it is smaller.
    Exclusive { bytes: u64 },
    /// The target of a migration, which must change nothing.
    Incoming,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Snapshot(SnapshotId),
    /// With `may_damage`, a failure may leave this snapshot, and no other, with wrong contents.
    Remove {
        id: SnapshotId,
        may_damage: bool,
    },
    /// It is applied while the VM has no process. The volume keeps its size and all snapshots.
    Revert(SnapshotId),
    /// Installs the upload of this operation. With `keeps_old`, the present data is set aside.
    Replace {
        id: Option<OperationId>,
        keeps_old: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Call [`VolumeDriver::copy`], and then apply the change again.
    Copying,
    /// The fields are those of a disk job's outcome.
    Done { stored_bytes: u64, was_frozen: bool },
}

impl Progress {
    fn done(stored_bytes: u64) -> Progress {
        Progress::Done { stored_bytes, was_frozen: false }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Taken {
    /// The size of each disk's new layer.
    pub stored_bytes: Vec<u64>,
    pub was_frozen: bool,
}

/// A snapshot as a guest would see it. After a call has failed or was dropped, the reader must not be used again.
#[async_trait]
pub trait SnapshotReader: Send {
    fn disk_bytes(&self) -> u64;
    /// The parts of a range within the disk that may hold other bytes than zeros, in order.
    async fn extents(&mut self, range: Range<u64>) -> Result<Vec<Range<u64>>>;
    /// Fills a buffer of at most a few MiB from within the disk.
    async fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<()>;
}
