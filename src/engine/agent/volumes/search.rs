//! Answers the cluster's searches for missing volumes. It changes no disk.

use super::Volumes;
use blixard_engine_state::{Disk, DiskKey, FoundSnapshot, FoundVolume, Search, Vm, VmId, VmReport, VolumeReport};
use blixard_engine_volumes::{Companion, Data, Labelled, Layout, Result, VolumeError, take_directory_back};
use blixard_text::Refusal;
use blixard_util::blocking;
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
        futures::stream::iter(asked)
            .for_each_concurrent(CONCURRENT_SEARCHES_MAX, |id| answer(volumes, DiskKey::Root(id)))
            .await;
        changes.changed().await?;
    }
}

/// Does nothing unless the disk's search awaits this node.
pub(super) async fn answer(volumes: &Volumes, key: DiskKey) {
    let Ok(disk) = volumes.disk(key) else { return };
    let Some(search) = disk.contents.search().filter(|search| search.awaits(volumes.node)) else { return };
    let answered = async { report(volumes, key, search.round, find(volumes, &disk, search).await?).await };
    let Err(error) = answered.await else { return };
    blixard_util::warn!(disk = disk.name, %error, "this node has no usable copy of a missing disk");
    if let Err(error) = report(volumes, key, search.round, None).await {
        blixard_util::info!(disk = disk.name, %error, "the answer to a search was not recorded");
    }
}

async fn report(volumes: &Volumes, key: DiskKey, round: u64, found: Option<FoundVolume>) -> Result<()> {
    match key {
        DiskKey::Root(id) => volumes.report(&*volumes.vm(id)?, VmReport::VolumeSearched { round, found }).await,
        DiskKey::Named(id) => volumes.report_volume(id, VolumeReport::Searched { round, found }).await,
    }
}

/// The complete copy in the disk's place, if its label has the disk's time of creation.
async fn find(volumes: &Volumes, disk: &Disk, search: &Search) -> Result<Option<FoundVolume>> {
    let volume = match volumes.reach(disk).await {
        Err(VolumeError::NoStorage(_)) => return Ok(None),
        reached => reached?,
    };
    if disk.key.is_root() && !volume.is_shared() {
        // This host may have had the disk before it was forgotten, and has joined again since.
        let _writer = volumes.lock(disk.key).await;
        let (directory, created) = (volume.directory(), disk.created);
        blocking::run(move || take_directory_back(&directory, created)).await.map_err(Refusal::fault)??;
    }
    let copy = volumes.inspect(&volume).await?;
    let id = match copy.label {
        // An incoming copy looks whole long before it is. Only the log knows that it was completed.
        Labelled::As(label) if label.is_incoming && label.disk != search.wanted => return Ok(None),
        Labelled::As(label) if volume.is_shared() && label.disk >= search.wanted => None,
        _ if volume.is_shared() && search.former_storage.is_some() => return Ok(None),
        _ if volume.is_shared() => None,
        Labelled::No => None,
        Labelled::As(label) if label.vm_created == disk.created => Some(label.disk),
        Labelled::As(_) | Labelled::Malformed => return Ok(None),
    };
    let layout = match copy.data {
        Data::Absent => return Ok(None),
        Data::Incomplete(reason) => return Err(VolumeError::Missing(reason)),
        Data::Whole(layout) => layout,
    };
    volumes.driver(&volume).verify(&volume).await?;
    let Layout { disk_bytes, uses_image, snapshots } = layout;
    let snapshots = found_snapshots(disk, snapshots);
    let layers = serde_json::from_slice(&volume.companion(Companion::Layers).await?).unwrap_or_default();
    Ok(Some(FoundVolume { id, disk_bytes, is_self_contained: !uses_image, snapshots, layers }))
}

/// A snapshot is damaged if either the volume or the log says so.
pub(super) fn found_snapshots(disk: &Disk, mut snapshots: Vec<FoundSnapshot>) -> Vec<FoundSnapshot> {
    snapshots.iter_mut().for_each(|found| found.is_damaged |= disk.damaged_layers.contains(&found.id));
    snapshots
}
