//! Answers the cluster's searches for missing volumes. It changes no file.

use super::{Volumes, damaged_snapshots};
use blixard_engine_state::{FoundSnapshot, FoundVolume, Search, Vm, VmId, VmReport};
use blixard_engine_volumes::{Companion, Data, Labelled, Layout, Result, VolumeError, VolumeRef};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use futures::StreamExt;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// After a restore every volume is missing, and concurrent reports share their commits.
const CONCURRENT_SEARCHES_MAX: usize = 16;

pub(crate) fn start(volumes: &Arc<Volumes>, supervisor: &Supervisor) -> std::result::Result<(), String> {
    let weak = Arc::downgrade(volumes);
    supervisor.start("volume-search", RestartPolicy::VITAL, move |stop: CancellationToken| {
        let volumes = weak.upgrade();
        async move {
            let Some(volumes) = volumes else { return Ok(()) };
            stop.run_until_cancelled(run(&volumes)).await.unwrap_or(Ok(()))
        }
    })
}

async fn run(volumes: &Volumes) -> std::result::Result<(), String> {
    let mut changes = volumes.engine.coalesced_changes();
    loop {
        changes.mark_seen();
        let awaits = |vm: &&Vm| vm.volume.search().is_some_and(|search| search.awaits(volumes.node));
        let asked: Vec<VmId> =
            volumes.engine.state().vms.with_missing_volume().filter(awaits).map(|vm| vm.id).collect();
        futures::stream::iter(asked).for_each_concurrent(CONCURRENT_SEARCHES_MAX, |id| answer(volumes, id)).await;
        changes.changed().await?;
    }
}

async fn answer(volumes: &Volumes, id: VmId) {
    let Ok(vm) = volumes.vm(id) else { return };
    let Some(round) = vm.volume.search().map(|search| search.round) else { return };
    let report = |found| volumes.report(&vm, VmReport::VolumeSearched { round, found });
    let Err(error) = async { report(find_disk(volumes, &vm).await?).await }.await else { return };
    blixard_util::warn!(vm = %id, %error, "this node has no usable copy of the vm's missing disk");
    if let Err(error) = report(None).await {
        blixard_util::info!(vm = %id, %error, "the answer to a search was not recorded");
    }
}

async fn find_disk(volumes: &Volumes, vm: &Vm) -> Result<Option<FoundVolume>> {
    let Some(search) = vm.volume.search() else { return Ok(None) };
    let found = find(volumes, volumes.reach(vm).await, vm.created.0, search).await?;
    Ok(found.map(|found| FoundVolume { snapshots: found_snapshots(vm, found.snapshots), ..found }))
}

/// The complete copy in a place, if its label has this creation time.
pub(super) async fn find(
    volumes: &Volumes,
    reached: Result<VolumeRef>,
    created: u64,
    search: &Search,
) -> Result<Option<FoundVolume>> {
    let volume = match reached {
        Err(VolumeError::NoStorage(_)) => return Ok(None),
        reached => reached?,
    };
    let copy = volumes.inspect(&volume).await?;
    let id = match copy.label {
        // An incoming copy looks whole long before it is. Only the log knows that it was completed.
        Labelled::As(label) if label.is_incoming && label.disk != search.wanted => return Ok(None),
        Labelled::As(label) if volume.is_shared() && label.disk >= search.wanted => None,
        _ if volume.is_shared() && search.former_storage.is_some() => return Ok(None),
        _ if volume.is_shared() => None,
        Labelled::No => None,
        Labelled::As(label) if label.vm_created == created => Some(label.disk),
        Labelled::As(_) | Labelled::Malformed => return Ok(None),
    };
    let layout = match copy.data {
        Data::Absent => return Ok(None),
        Data::Incomplete(reason) => return Err(VolumeError::Missing(reason)),
        Data::Whole(layout) => layout,
    };
    volumes.driver(&volume).verify(&volume).await?;
    let Layout { disk_bytes, uses_image, snapshots } = layout;
    let layers = serde_json::from_slice(&volume.companion(Companion::Layers).await?).unwrap_or_default();
    Ok(Some(FoundVolume { id, disk_bytes, is_self_contained: !uses_image, snapshots, layers }))
}

/// A snapshot is damaged if either the volume or the log says so.
pub(super) fn found_snapshots(vm: &Vm, mut snapshots: Vec<FoundSnapshot>) -> Vec<FoundSnapshot> {
    let damaged = damaged_snapshots(vm);
    snapshots.iter_mut().for_each(|found| found.is_damaged |= damaged.contains(&found.id));
    snapshots
}
