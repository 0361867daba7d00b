//! Copies a local volume to another node, in a move or a live migration. The copy is labelled as incoming, and is valid
//! only once the log confirms it.

use crate::volumes::{Volumes, damaged_snapshots};
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine_state::{Contents, DiskMove, NodeId, SnapshotId, Vm, VmId, VolumeId};
use blixard_engine_volumes::{Chunks, Data, Label, Labelled, Result, Transfer, VolumeError, VolumeRef, read_chunks};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;

/// Streams a whole disk from the node that has it. The daemon's wiring supplies it.
pub type OpenRemoteDisk =
    Arc<dyn Fn(NodeId, DiskKey) -> BoxStream<'static, std::result::Result<Bytes, Refusal>> + Send + Sync>;

/// Fetches the volume of a stopped VM.
pub(crate) async fn fetch(volumes: &Volumes, vm: &Vm, disk_move: DiskMove, open: &OpenRemoteDisk) -> Result<()> {
    let _writer = volumes.lock(vm.id).await;
    let volume = volumes.reach(vm).await?;
    let label = Label::incoming(vm, disk_move.copy);
    let copy = volumes.inspect(&volume).await?;
    // A previous run fetched it but did not report it.
    if copy.label == Labelled::As(label) && matches!(copy.data, Data::Whole(_)) {
        return volume.mark_created().await;
    }
    let chunks = remote_chunks(open, disk_move.from, DiskKey::Root(vm.id)).await?;
    let vm = volumes.vm(vm.id)?;
    if chunks.is_none() && vm.volume.contents == Contents::Present {
        return Err(VolumeError::Missing("the other node does not have the disk".to_owned()));
    }
    volumes.clear_for(&volume, label).await?;
    let Some(chunks) = chunks else { return Ok(()) };
    store(volumes, &volume, Transfer::Move, &damaged_snapshots(&vm), chunks).await
}

/// Waits for the first data, so that an older copy here stays until the source has shown that it has the volume. None
/// if it has none.
pub(crate) async fn remote_chunks(
    open: &OpenRemoteDisk,
    from: NodeId,
    disk: DiskKey,
) -> Result<Option<Chunks<'static>>> {
    let failed = |refusal: Refusal| {
        VolumeError::Refused(Refusal::new(refusal.code, format!("{} (see the old node's log)", refusal.message)))
    };
    let mut chunks = open(from, disk).map_err(failed);
    Ok(chunks.try_next().await?.map(|first| stream::iter([Ok(first)]).chain(chunks).boxed()))
}

/// Streams a running VM's first disk or named volume, without the data that the hypervisor mirrors.
pub(crate) async fn send_frozen(volumes: &Volumes, vm: &Vm, named: Option<VolumeId>) -> Result<Chunks<'static>> {
    let volume = match named {
        Some(id) => volumes.own_named(id).await?.0,
        None => {
            let volume = volumes.reach(vm).await?;
            volumes.own_created(vm, &volume).await.map(|_| volume)?
        }
    };
    volumes.driver(&volume).send(&volume, Transfer::Migration).await.map(read_chunks)
}

pub(crate) async fn receive_frozen(
    volumes: &Volumes,
    vm: &Vm,
    named: Option<VolumeId>,
    copy: u64,
    chunks: Chunks<'_>,
) -> Result<()> {
    if let Some(id) = named {
        let _writer = volumes.lock_named(id).await;
        return store(volumes, &volumes.clear_named_for(id, copy).await?, Transfer::Migration, &[], chunks).await;
    }
    let _writer = volumes.lock(vm.id).await;
    let volume = volumes.reach(vm).await?;
    volumes.clear_for(&volume, Label::incoming(vm, copy)).await?;
    store(volumes, &volume, Transfer::Migration, &damaged_snapshots(vm), chunks).await
}

pub(crate) async fn store(
    volumes: &Volumes,
    volume: &VolumeRef,
    transfer: Transfer,
    damaged: &[SnapshotId],
    chunks: Chunks<'_>,
) -> Result<()> {
    volumes.driver(volume).receive(volume, transfer, damaged, chunks).await?;
    match volumes.driver(volume).inspect(volume).await? {
        Data::Whole(_) if volume.named.is_some() => Ok(()),
        Data::Whole(_) => volume.mark_created().await,
        Data::Incomplete(reason) => Err(VolumeError::Missing(reason)),
        Data::Absent => Err(VolumeError::Missing("the disk has not arrived".to_owned())),
    }
}

/// Clears the label's incoming flag, once the log has confirmed this node's copy.
pub(crate) async fn confirm(volumes: &Volumes, id: VmId) -> Result<()> {
    let Some(vm) = volumes.vm(id).ok().filter(|vm| vm.has_local_disk() || vm.effective_spec().has_tpm()) else {
        return Ok(());
    };
    let volume = volumes.locate(&vm)?;
    if volume.is_shared() {
        return volume.confirm_tpm(vm.run.migration_epoch).await;
    }
    if volume.marks().await?.0 == Labelled::As(Label::incoming(&vm, vm.volume.id.copy)) {
        volume.set_label(Label::of(&vm)).await?;
    }
    Ok(())
}
