//! Serves a snapshot's chunks to a backup. Each request pins the layers anew, so a merge waits for one request at most.

use crate::volumes::Volumes;
use async_trait::async_trait;
use blixard_engine::local::vm_disks::{ChunkUse, SnapshotChunks};
use blixard_engine_state::{DiskKey, NamedVolume, SnapshotId, VmId, VolumeId, Work};
use blixard_engine_volumes::{ChunkSet, Result, SnapshotReader, VolumeRef, chunks};
use blixard_text::Refusal;
use blixard_text::chunk_request::ChunkRequest;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock};

pub(crate) struct Backup {
    volumes: Arc<Volumes>,
    volume: VolumeRef,
    snapshot: SnapshotId,
    /// None for the VM's first disk.
    named: Option<VolumeId>,
    /// It is taken when `changes` is computed.
    base: Option<SnapshotId>,
    changes: Option<ChunkSet>,
    /// None during a request, so that a reader whose call has failed or was dropped is not used again.
    open: Option<OpenReader>,
    _slot: OwnedSemaphorePermit,
}

struct OpenReader {
    reader: Box<dyn SnapshotReader>,
    /// The merges on this node, and the number of older snapshots, which shows a merge on another.
    version: (u64, usize),
    /// The count lasts only while it is referenced.
    _merge_count: Arc<RwLock<u64>>,
}

impl Backup {
    pub(crate) async fn open(
        volumes: &Arc<Volumes>,
        vm: VmId,
        snapshot: SnapshotId,
        named: Option<VolumeId>,
        base: Option<SnapshotId>,
        usage: ChunkUse,
    ) -> Result<Backup> {
        let (_, volume) = volumes.for_request(DiskKey::Root(vm)).await?;
        Ok(Backup {
            volumes: volumes.clone(),
            volume,
            snapshot,
            named,
            base,
            changes: None,
            open: None,
            _slot: volumes.try_slot_for(usage)?,
        })
    }

    async fn try_reply(&mut self, request: ChunkRequest) -> Result<Vec<u8>> {
        let Backup { volumes, volume, snapshot, .. } = self;
        let (vm, pin) = volumes.pin(volume.vm, Some(*snapshot)).await?;
        let version = (*pin, vm.volume.snapshots().partition_point(|older| older.id < *snapshot));
        let mut reader = match self.open.take().filter(|open| open.version == version) {
            Some(open) => open.reader,
            None => {
                let place = volumes.readable(DiskKey::of(vm.id, self.named)).await?;
                let driver = volumes.driver(&place);
                let has_layer = |base: &SnapshotId| {
                    self.named.is_none_or(|id| volumes.named(id).is_ok_and(|named| named.layer(vm.id, *base).is_some()))
                };
                if let Some(base) = self.base.take().filter(has_layer) {
                    let changes = driver.changes(&place, base, Some(*snapshot)).await;
                    self.changes = changes
                        .inspect_err(
                            |error| blixard_util::info!(vm = %vm.id, %error, "the backup reads the whole disk"),
                        )
                        .unwrap_or_default();
                }
                driver.read(&place, Some(*snapshot)).await?
            }
        };
        let reply = chunks::reply(&mut *reader, self.changes.as_ref(), request).await?;
        // The pin does not hold back a merge on another node.
        volumes.confirm_assigned(volume).await?;
        // Only the backup's operation keeps a named volume from being merged or moved.
        if self.named.is_some() && volumes.vm(vm.id)?.operations.iter().all(|held| held.work != Work::Backup(*snapshot))
        {
            return Err(
                Refusal::busy("busy: a volume's chunks can be read only during the backup of that snapshot").into()
            );
        }
        self.open = Some(OpenReader { reader, version, _merge_count: OwnedRwLockReadGuard::rwlock(&pin).clone() });
        Ok(reply)
    }
}

#[async_trait]
impl SnapshotChunks for Backup {
    async fn reply(&mut self, request: ChunkRequest) -> std::result::Result<Vec<u8>, Refusal> {
        self.try_reply(request)
            .await
            .map_err(|error| self.volumes.read_refusal(DiskKey::of(self.volume.vm, self.named), error))
    }
}

/// Reads a detached volume in place. It holds nothing up, and fails once the volume has been used or changed.
pub(crate) struct VolumeBackup {
    volumes: Arc<Volumes>,
    volume: NamedVolume,
    reader: Option<Box<dyn SnapshotReader>>,
    _slot: OwnedSemaphorePermit,
}

impl VolumeBackup {
    pub(crate) fn open(volumes: &Arc<Volumes>, id: VolumeId, usage: ChunkUse) -> Result<VolumeBackup> {
        let volume = volumes.named(id)?;
        volume.check_detached().and(volume.check_idle())?;
        Ok(VolumeBackup { volumes: volumes.clone(), volume, reader: None, _slot: volumes.try_slot_for(usage)? })
    }

    async fn try_reply(&mut self, request: ChunkRequest) -> Result<Vec<u8>> {
        let VolumeBackup { volumes, volume, .. } = self;
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let place = volumes.readable(DiskKey::Named(volume.id)).await?;
                volumes.driver(&place).read(&place, None).await?
            }
        };
        let reply = chunks::reply(&mut *reader, None, request).await;
        if !volume.is_local() {
            volumes.engine.sync().await?;
        }
        if volumes.named(volume.id)?.version != volume.version {
            return Err(Refusal::again("interrupted: the volume has changed; try again").into());
        }
        reply.inspect(|_| self.reader = Some(reader))
    }
}

#[async_trait]
impl SnapshotChunks for VolumeBackup {
    async fn reply(&mut self, request: ChunkRequest) -> std::result::Result<Vec<u8>, Refusal> {
        self.try_reply(request).await.map_err(|error| self.volumes.read_refusal(DiskKey::Named(self.volume.id), error))
    }
}
