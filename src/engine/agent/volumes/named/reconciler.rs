//! Visits each named volume that has changed: answers its search, does its work, and removes an obsolete copy.

use super::work::Worker;
use crate::operations::retry::Retry;
use crate::operations::transfer;
use crate::volumes::{Volumes, search};
use blixard_engine::until;
use blixard_engine_state::volume::named::VolumeWork;
use blixard_engine_state::{DiskKey, NamedVolumes, VolumeId, VolumeReport};
use blixard_engine_volumes::Result;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(crate) fn start(worker: &Arc<Worker>, supervisor: &Supervisor) -> std::result::Result<(), String> {
    let weak = Arc::downgrade(worker);
    supervisor.start("volumes", RestartPolicy::VITAL, move |stop: CancellationToken| {
        let worker = weak.upgrade();
        async move {
            let Some(worker) = worker else { return Ok(()) };
            // A merge must not be left while it holds up a guest.
            let stopped = stop.cancelled().then(|()| worker.volumes.short_steps.write());
            tokio::select! {
                biased;
                _idle = stopped => Ok(()),
                ended = run(&worker) => ended,
            }
        }
    })
}

/// A volume has one visit at a time. One that changes meanwhile gets another afterwards.
async fn run(worker: &Worker) -> std::result::Result<(), String> {
    let engine = &worker.volumes.engine;
    let mut changes = engine.coalesced_changes();
    let mut known = NamedVolumes::default();
    let stored = super::stored(&worker.volumes).await;
    let stored = stored.inspect_err(|error| blixard_util::warn!(%error, "cannot list the directories of volumes"));
    let mut due = BTreeSet::from_iter(stored.unwrap_or_default());
    let mut visited = BTreeSet::new();
    let mut visits = FuturesUnordered::new();
    loop {
        changes.mark_seen();
        let current = engine.state().volumes.clone();
        let changed = current.changed_since(&known).filter_map(|(old, new)| new.or(old));
        due.extend(changed.map(|volume| (volume.id, volume.created.0)));
        known = current;
        for key in &due - &visited {
            due.remove(&key);
            visited.insert(key);
            visits.push(visit(worker, key.0, key.1).map(move |()| key).boxed());
        }
        tokio::select! {
            biased;
            Some(key) = visits.next() => drop(visited.remove(&key)),
            changed = changes.changed() => changed?,
        }
    }
}

async fn visit(worker: &Worker, id: VolumeId, created: u64) {
    let volumes = &worker.volumes;
    let key = DiskKey::Named(id);
    if volumes.disk(key).is_ok_and(|disk| disk.created == created) {
        search::answer(volumes, key).await;
        if let Some(work) = worker.work_of(id) {
            tokio::select! {
                biased;
                () = until(&volumes.engine, || worker.work_of(id).as_ref() != Some(&work)) => {}
                () = work_with_retry(worker, id, &work) => {}
            }
            volumes.tidy(key).await;
        }
    }
    let mut retry = Retry::new();
    while let Err(error) = update_files(volumes, key, created).await
        && worker.work_of(id).is_none()
    {
        let directory_name = key.identity(created);
        blixard_util::warn!(directory_name, %error, "cannot remove the files of a volume; retrying");
        retry.pause().await;
    }
}

/// Removes the files of a volume that was deleted or is elsewhere, and confirms a copy that has arrived.
async fn update_files(volumes: &Volumes, key: DiskKey, created: u64) -> Result<()> {
    volumes.dispose(key, created).await?;
    let _writer = volumes.lock(key).await;
    transfer::confirm(volumes, key).await
}

async fn work_with_retry(worker: &Worker, id: VolumeId, work: &VolumeWork) {
    let mut retry = Retry::new();
    while let Err(error) = worker.advance(id, work).await {
        blixard_util::info!(volume = %id, %error, "its work was interrupted; retrying");
        if let Some(reason) = retry.reason_to_show(&error) {
            let _stale = worker.volumes.report_volume(id, VolumeReport::Stalled { work: work.id, reason }).await;
        }
        retry.pause().await;
    }
}
