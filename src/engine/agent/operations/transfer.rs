//! Copies a local volume to another node, in a move or a live migration. The copy is labelled as incoming, and is valid
//! only once the log confirms it.

use crate::volumes::Volumes;
use blixard_engine_state::{Contents, Disk, DiskKey, NodeId, SnapshotId};
use blixard_engine_volumes::{Chunks, Data, Label, Labelled, Result, Transfer, VolumeError, VolumeRef, read_chunks};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;

/// Streams a whole disk from the node that has it. The daemon's wiring supplies it.
pub type OpenRemoteDisk =
    Arc<dyn Fn(NodeId, DiskKey) -> BoxStream<'static, std::result::Result<Bytes, Refusal>> + Send + Sync>;

/// Fetches a disk that no guest uses, as the copy that the entry `copy` has requested. The caller holds its lock.
pub(crate) async fn fetch(volumes: &Volumes, disk: &Disk, copy: u64, open: &OpenRemoteDisk) -> Result<()> {
    let volume = volumes.reach(disk).await?;
    let label = Label::of(disk).for_copy(copy);
    let found = volumes.inspect(&volume).await?;
    // A previous run fetched it but did not report it.
    if found.label == Labelled::As(label) && matches!(found.data, Data::Whole(_)) {
        return volume.mark_created().await;
    }
    let from = disk.node.ok_or_else(|| Refusal::stale("no node has the disk"))?;
    let chunks = remote_chunks(open, from, disk.key).await?;
    let disk = volumes.disk(disk.key)?;
    if chunks.is_none() && disk.contents == Contents::Present {
        return Err(VolumeError::Missing("the other node does not have the disk".to_owned()));
    }
    volumes.clear_for(&volume, label).await?;
    let Some(chunks) = chunks else { return Ok(()) };
    store(volumes, &volume, Transfer::Move, &disk.damaged_layers, chunks).await
}

/// Waits for the first data, so that an older copy here stays until the source has shown that it has the volume. None
/// if it has none.
async fn remote_chunks(open: &OpenRemoteDisk, from: NodeId, disk: DiskKey) -> Result<Option<Chunks<'static>>> {
    let failed = |refusal: Refusal| {
        VolumeError::Refused(Refusal::new(refusal.code, format!("{} (see the old node's log)", refusal.message)))
    };
    let mut chunks = open(from, disk).map_err(failed);
    Ok(chunks.try_next().await?.map(|first| stream::iter([Ok(first)]).chain(chunks).boxed()))
}

/// Streams a disk of a running VM, without the data that the hypervisor mirrors.
pub(crate) async fn send_frozen(volumes: &Volumes, key: DiskKey) -> Result<Chunks<'static>> {
    let (volume, _) = volumes.own_created(&volumes.disk(key)?).await?;
    volumes.driver(&volume).send(&volume, Transfer::Migration).await.map(read_chunks)
}

pub(crate) async fn receive_frozen(volumes: &Volumes, key: DiskKey, copy: u64, chunks: Chunks<'_>) -> Result<()> {
    let _writer = volumes.lock(key).await;
    let disk = volumes.disk(key)?;
    let volume = volumes.reach(&disk).await?;
    volumes.clear_for(&volume, Label::of(&disk).for_copy(copy)).await?;
    store(volumes, &volume, Transfer::Migration, &disk.damaged_layers, chunks).await
}

async fn store(
    volumes: &Volumes,
    volume: &VolumeRef,
    transfer: Transfer,
    damaged: &[SnapshotId],
    chunks: Chunks<'_>,
) -> Result<()> {
    volumes.driver(volume).receive(volume, transfer, damaged, chunks).await?;
    match volumes.driver(volume).inspect(volume).await? {
        Data::Whole(_) => volume.mark_created().await,
        Data::Incomplete(reason) => Err(VolumeError::Missing(reason)),
        Data::Absent => Err(VolumeError::Missing("the disk has not arrived".to_owned())),
    }
}

/// Clears the label's incoming flag, once the log has confirmed this node's copy.
pub(crate) async fn confirm(volumes: &Volumes, key: DiskKey) -> Result<()> {
    let Ok(disk) = volumes.disk(key) else { return Ok(()) };
    if disk.storage.is_some() {
        // On shared storage, only the TPM's state is copied.
        if let DiskKey::Root(id) = key
            && let Ok(vm) = volumes.vm(id)
            && vm.effective_spec().has_tpm()
        {
            volumes.locate(&disk)?.confirm_tpm(vm.power.run().migration_epoch).await?;
        }
        return Ok(());
    }
    let volume = volumes.locate(&disk)?;
    let confirmed = Label::of(&disk);
    let (label, _) = volume.marks().await?;
    if label == Labelled::As(confirmed.for_copy(disk.id.copy)) {
        volume.set_label(confirmed).await?;
    } else if label != Labelled::As(confirmed) {
        return Ok(());
    }
    volumes.record_layers(&volume).await
}
