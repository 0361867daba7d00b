//! Creates the volume of a clone from another VM's snapshot on this node.
//!
//! The state keeps the snapshot until the outcome is reported, so a copy that is interrupted at any point starts over.
//! It destroys nothing, and so can be cancelled to the end.

use crate::volumes::Volumes;
use blixard_engine_state::{SnapshotId, Vm, VmId};
use blixard_engine_volumes::{Companion, Labelled, Origin, Result, VolumeRef};
use futures::future::OptionFuture;

/// Returns the size of the layer that a fork shares.
pub(super) async fn run(volumes: &Volumes, vm: &Vm, volume: &VolumeRef, source: VmId, at: SnapshotId) -> Result<u64> {
    // The first fork makes the copy that the others share.
    let _turn = OptionFuture::from(vm.fork_source().map(|source| volumes.fork_locks.of(source).lock_owned())).await;
    let _slot = volumes.reader_slot().await;
    let (source_vm, _pinned) = volumes.pin(source, Some(at)).await?;
    let source = volumes.readable(&source_vm, None).await?;
    // Nothing says that an unlabelled disk is an earlier attempt.
    if !volume.is_shared() && volume.marks().await?.0 == Labelled::No {
        volumes.driver(volume).set_aside(volume).await?;
    }
    volumes.claim(vm, volume, &volumes.inspect(volume).await?).await?;
    volume.set_companion(Companion::MachineType, source.companion(Companion::MachineType).await?).await?;
    let driver = volumes.driver(volume);
    // This must not depend on the VM's state, which can change between two attempts.
    let shared_bytes = if source_vm.volume.snapshot(at).is_some_and(|snapshot| snapshot.memory.is_some()) {
        driver.fork(volume, &source, at).await?
    } else {
        driver.create(volume, Origin::Snapshot(&source, at)).await.map(|()| 0)?
    };
    // The pin does not hold back a merge on another node.
    volumes.confirm_assigned(&source).await?;
    volume.mark_created().await.map(|()| shared_bytes)
}
