//! Creates a disk as a copy of a VM's snapshot on this node.
//!
//! The state keeps the snapshot until the outcome is reported, so a copy that is interrupted at any point starts over.
//! It destroys nothing, and so can be cancelled to the end.

use crate::volumes::{Occasion, Volumes};
use blixard_engine_state::{Disk, DiskKey, SnapshotId, VmId, VolumeId};
use blixard_engine_volumes::{Change, Companion, Data, Origin, Result, VolumeRef};
use tokio_util::sync::CancellationToken;

#[derive(Clone, Copy)]
pub(crate) struct Source {
    pub(crate) vm: VmId,
    pub(crate) snapshot: SnapshotId,
    /// None for the VM's first disk.
    pub(crate) volume: Option<VolumeId>,
}

/// Returns the size of the layer that a fork starts with.
pub(crate) async fn run(volumes: &Volumes, disk: &Disk, volume: &VolumeRef, from: Source) -> Result<u64> {
    let at = from.snapshot;
    let driver = volumes.driver(volume);
    // The log lists the layer of a fork's volume in advance, and that of its first disk afterwards.
    let needs_layer = disk.layers.contains(&at);
    // This must not depend on the fork's own state, which can change between two attempts.
    let has_memory = volumes.vm(from.vm)?.volume.snapshot(at).is_some_and(|snapshot| snapshot.memory.is_some());
    let is_fork = needs_layer || has_memory && disk.key.is_root();
    // The first fork makes the copy that the others share.
    let _turn = if is_fork { Some(volumes.fork_locks.of((from.vm, at)).lock_owned().await) } else { None };
    let _slot = volumes.reader_slot().await;
    let _pinned = volumes.pin(from.vm, Some(at)).await?;
    let source = volumes.readable(DiskKey::of(from.vm, from.volume)).await?;
    volumes.claim(disk, volume, Occasion::Create).await?;
    if needs_layer
        && let Data::Whole(layout) = driver.inspect(volume).await?
        && let Some(layer) = layout.snapshots.first()
    {
        // An earlier attempt has taken the last step.
        return Ok(layer.stored_bytes);
    }
    if disk.key.is_root() {
        volume.set_companion(Companion::MachineType, source.companion(Companion::MachineType).await?).await?;
    }
    let mut layer_bytes = 0;
    if is_fork {
        layer_bytes = driver.fork(volume, &source, at).await?;
    } else {
        driver.create(volume, Origin::Snapshot(&source, at)).await?;
    }
    // The pin does not hold back a merge on another node.
    volumes.confirm_assigned(&source).await?;
    if needs_layer && layer_bytes == 0 {
        // Its storage shares no layers, but a revert of the fork must include this disk.
        driver.prepare(volume, Change::Snapshot(at)).await?;
        layer_bytes = volumes.complete(volume, Change::Snapshot(at), None, &CancellationToken::new()).await?;
    }
    volume.mark_created().await?;
    Ok(layer_bytes)
}
