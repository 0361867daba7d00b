//! Serves a snapshot's chunks to a backup. Each request pins the layers anew, so a merge waits for one request at most.

use crate::volumes::Volumes;
use async_trait::async_trait;
use blixard_engine::local::vm_disks::SnapshotChunks;
use blixard_engine_state::{SnapshotId, VmId, VolumeId, Work};
use blixard_engine_volumes::{Result, SnapshotReader, VolumeRef, chunks};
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
    ) -> Result<Backup> {
        let (_, volume) = volumes.for_request(vm).await?;
        Ok(Backup { volumes: volumes.clone(), volume, snapshot, named, open: None, _slot: volumes.try_reader_slot()? })
    }

    async fn try_reply(&mut self, request: ChunkRequest) -> Result<Vec<u8>> {
        let Backup { volumes, volume, snapshot, .. } = self;
        let (vm, pin) = volumes.pin(volume.vm, Some(*snapshot)).await?;
        let version = (*pin, vm.volume.snapshots.partition_point(|older| older.id < *snapshot));
        let mut reader = match self.open.take().filter(|open| open.version == version) {
            Some(open) => open.reader,
            None => volumes.driver.read(&volumes.readable(&vm, self.named).await?, *snapshot).await?,
        };
        let reply = chunks::reply(&mut *reader, request).await?;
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
        self.try_reply(request).await.map_err(|error| self.volumes.read_refusal(self.volume.vm, error))
    }
}
