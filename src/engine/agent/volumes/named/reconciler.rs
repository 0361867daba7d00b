//! Visits each named volume that has changed: answers its search, does its work, and removes an obsolete copy.

use super::work::Worker;
use crate::follow::until;
use crate::volumes::search::find;
use blixard_engine_state::volume::named::VolumeWork;
use blixard_engine_state::{NamedVolume, NamedVolumes, VolumeId, VolumeReport};
use blixard_engine_volumes::Result;
use blixard_util::backoff::Backoff;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The first retries are quick, because another node may not have applied the entry yet.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// From this delay on, the volume's status shows the reason.
const STALL_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn start(worker: &Arc<Worker>, supervisor: &Supervisor) -> std::result::Result<(), String> {
    let weak = Arc::downgrade(worker);
    supervisor.start("volumes", RestartPolicy::VITAL, move |stop: CancellationToken| {
        let worker = weak.upgrade();
        async move {
            let Some(worker) = worker else { return Ok(()) };
            stop.run_until_cancelled(run(&worker)).await.unwrap_or(Ok(()))
        }
    })
}

/// A volume has one visit at a time. One that changes meanwhile gets another afterwards.
async fn run(worker: &Worker) -> std::result::Result<(), String> {
    let engine = &worker.volumes.engine;
    let mut changes = engine.coalesced_changes();
    let mut known = NamedVolumes::default();
    let stored = worker.volumes.stored_named().await;
    let stored = stored.inspect_err(|error| blixard_util::warn!(%error, "cannot list the directories of volumes"));
    let mut due = BTreeSet::from_iter(stored.unwrap_or_default());
    let mut visited = BTreeSet::new();
    let mut visits = FuturesUnordered::new();
    loop {
        changes.mark_seen();
        let current = engine.state().volumes.clone();
        let changed = current.changed_since(&known).filter_map(|(old, new)| new.or(old));
        due.extend(changed.map(|volume| (volume.id, volume.directory_name())));
        known = current;
        for key in &due - &visited {
            due.remove(&key);
            visited.insert(key.clone());
            visits.push(visit(worker, key.0, key.1.clone()).map(|()| key).boxed());
        }
        tokio::select! {
            biased;
            Some(key) = visits.next() => drop(visited.remove(&key)),
            changed = changes.changed() => changed?,
        }
    }
}

async fn visit(worker: &Worker, id: VolumeId, directory_name: String) {
    let volumes = &worker.volumes;
    if let Some(volume) = volumes.named(id).ok().filter(|volume| volume.directory_name() == directory_name) {
        if let Err(error) = answer_search(worker, &volume).await {
            blixard_util::info!(volume = %volume.name, %error, "the answer to a search was not recorded");
        }
        if let Some(work) = worker.work_of(id) {
            tokio::select! {
                biased;
                () = until(&volumes.engine, || worker.work_of(id).as_ref() != Some(&work)) => {}
                () = work_with_retry(worker, id, &work) => {}
            }
            volumes.tidy_named(id).await;
        }
    }
    let mut backoff = RETRY_BACKOFF;
    while let Err(error) = volumes.dispose_named(id, &directory_name).await
        && worker.work_of(id).is_none()
    {
        blixard_util::warn!(directory_name, %error, "cannot remove the files of a volume; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn answer_search(worker: &Worker, volume: &NamedVolume) -> Result<()> {
    let volumes = &worker.volumes;
    let Some(search) = volume.contents.search().filter(|search| search.awaits(volumes.node)) else { return Ok(()) };
    let found = find(volumes, volumes.reach_named(volume).await, volume.created.0, search).await;
    let found = found.inspect_err(|error| blixard_util::warn!(volume = %volume.name, %error, "its copy is not usable"));
    volumes
        .report_named(volume.id, VolumeReport::Searched { round: search.round, found: found.unwrap_or_default() })
        .await
}

async fn work_with_retry(worker: &Worker, id: VolumeId, work: &VolumeWork) {
    let mut backoff = RETRY_BACKOFF;
    let mut shown = String::new();
    while let Err(error) = worker.advance(id, work).await {
        blixard_util::info!(volume = %id, %error, "its work was interrupted; retrying");
        let delay = backoff.next_delay();
        let reason = format!("{error}; retrying");
        if delay >= STALL_DELAY && std::mem::replace(&mut shown, reason.clone()) != reason {
            let _stale = worker.volumes.report_named(id, VolumeReport::Stalled { work: work.id, reason }).await;
        }
        tokio::time::sleep(delay).await;
    }
}
