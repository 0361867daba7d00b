//! The block job that merges two layers of a running QEMU's disk: `block-commit` downwards, `block-stream` upwards.
//!
//! A commit of the active layer ends with a pivot, after which the upper file is stale. Nobody could tell after a crash
//! whether that had happened. The job is therefore finalized by hand: while it is pending, both files are equal and
//! QEMU holds back the guest's I/O, and the caller replaces the upper file with the lower one.

use super::disk_chain::{Nodes, close_unused_layers};
use super::migration::{LOSSY_SCAN_SINCE_VERSION, SCAN_POLL_INTERVAL, SCAN_TIMEOUT};
use super::qmp::{Monitor, QmpEvent};
use crate::{HypervisorError, LayerMerge, MergeDirection};
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

type Result<T> = std::result::Result<T, HypervisorError>;

/// A VM has one such job at a time.
const JOB: &str = "merge";
/// How long one call waits for a job to catch up with the guest's last writes, or to end.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Job {
    id: String,
    status: Status,
    total_progress: u64,
    error: Option<String>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Status {
    /// A commit of the active layer has caught up, and follows the guest's writes.
    Ready,
    Pending,
    Concluded,
    #[serde(other)]
    Working,
}

pub(super) async fn advance(monitor: &Monitor, merge: &LayerMerge) -> Result<bool> {
    match find(monitor).await?.map(|job| job.status) {
        None => start(monitor, merge).await?,
        Some(Status::Ready) => {
            monitor.execute_with("job-complete", json!({"id": JOB})).await?;
            timeout(SETTLE_TIMEOUT, wait_for(monitor, &[Status::Pending])).await.unwrap_or(Ok(()))?;
        }
        Some(_) => {}
    }
    match find(monitor).await?.map(|job| (job.status, job.error)) {
        Some((Status::Working | Status::Ready, _)) => Ok(false),
        Some((Status::Pending, _)) => Ok(true),
        Some((Status::Concluded, Some(error))) => {
            // A failed commit leaves the lower layer writable, which locks out its readers.
            if let Some(lower) = Nodes::query(monitor).await?.frozen.get(merge.index) {
                qemu_io(monitor, lower, "flush").await?;
                let _best_effort = qemu_io(monitor, lower, "reopen -r").await;
            }
            monitor.execute_with("job-dismiss", json!({"id": JOB})).await?;
            Err(HypervisorError::Permanent(format!("QEMU cannot copy the layer: {error}")))
        }
        // The job may leave new metadata in QEMU's cache.
        Some((Status::Concluded, None)) | None => {
            let Nodes { frozen, active, .. } = Nodes::query(monitor).await?;
            qemu_io(monitor, frozen.get(merge.index).unwrap_or(&active), "flush").await.map(|()| true)
        }
    }
}

pub(super) async fn wait(monitor: &Monitor) -> Result<()> {
    wait_for(monitor, &[Status::Ready, Status::Pending]).await
}

pub(super) async fn end(monitor: &Monitor, run_dir: &Path) -> Result<()> {
    if find(monitor).await?.is_some_and(|job| job.status == Status::Pending) {
        monitor.execute_with("job-finalize", json!({"id": JOB})).await?;
        timeout(SETTLE_TIMEOUT, wait_for(monitor, &[])).await.map_err(transient)??;
    }
    if let Some(job) = find(monitor).await? {
        monitor.execute_with("job-dismiss", json!({"id": JOB})).await?;
        job.error.map_or(Ok(()), |error| Err(transient(format!("QEMU cannot switch to the merged layer: {error}"))))?;
    }
    close_unused_layers(monitor, run_dir).await
}

/// Starts the job, unless a layer has already left the chain.
async fn start(monitor: &Monitor, merge: &LayerMerge) -> Result<()> {
    let Nodes { image, frozen, active } = Nodes::query(monitor).await?;
    if frozen.len() + 1 == merge.frozen_layers {
        return Ok(());
    }
    let Some(lower) = frozen.get(merge.index).filter(|_| frozen.len() == merge.frozen_layers) else {
        return Err(HypervisorError::Permanent("QEMU's layers differ from the files: restart the VM".to_owned()));
    };
    let name = merge.backing_name.as_ref();
    match (merge.direction, frozen.get(merge.index + 1)) {
        (MergeDirection::Up, upper) => {
            let base = merge.index.checked_sub(1).map_or(image.as_ref(), |below| frozen.get(below));
            let job = json!({"device": upper.unwrap_or(&active), "base-node": base, "backing-file": base.and(name)});
            create(monitor, "block-stream", job).await
        }
        (MergeDirection::Down, Some(upper)) => {
            let job = json!({"device": active, "top-node": upper, "base-node": lower, "backing-file": name});
            create(monitor, "block-commit", job).await
        }
        (MergeDirection::Down, None) => {
            commit_active(monitor, json!({"device": active, "base-node": lower, "auto-finalize": false})).await
        }
    }
}

/// This job is a mirror, so some versions of QEMU lose the writes of a guest that runs during its first scan.
async fn commit_active(monitor: &Monitor, job: Value) -> Result<()> {
    let major = monitor.execute("query-version").await?.pointer("/qemu/major").and_then(Value::as_u64);
    if major.is_some_and(|major| major < LOSSY_SCAN_SINCE_VERSION) {
        return create(monitor, "block-commit", job).await;
    }
    let was_running = monitor.run_state().await? == "running";
    let scan = async {
        monitor.execute("stop").await?;
        create(monitor, "block-commit", job).await?;
        timeout(SCAN_TIMEOUT, wait_for_scan(monitor)).await.map_err(transient)?
    };
    let scanned = scan.await;
    if scanned.is_err() {
        // QEMU runs commands in order, and refuses this one if there is no job.
        let _ = monitor.execute_with("block-job-cancel", json!({"device": JOB, "force": true})).await;
    }
    if was_running {
        monitor.execute("cont").await?;
    }
    scanned
}

async fn wait_for_scan(monitor: &Monitor) -> Result<()> {
    while find(monitor).await?.is_some_and(|job| job.status == Status::Working && job.total_progress == 0) {
        tokio::time::sleep(SCAN_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Arguments that are null are left out.
async fn create(monitor: &Monitor, command: &'static str, mut job: Value) -> Result<()> {
    if let Some(arguments) = job.as_object_mut() {
        arguments.retain(|_, value| !value.is_null());
        arguments.extend([("job-id".to_owned(), json!(JOB)), ("auto-dismiss".to_owned(), json!(false))]);
    }
    let Err(error) = monitor.execute_with(command, job).await else { return Ok(()) };
    // This also settles a command that timed out.
    find(monitor).await?.map(drop).ok_or_else(|| HypervisorError::Permanent(error.to_string()))
}

/// Waits until the job has one of these states, or has ended.
async fn wait_for(monitor: &Monitor, states: &[Status]) -> Result<()> {
    let mut events = monitor.events();
    while find(monitor).await?.is_some_and(|job| job.status != Status::Concluded && !states.contains(&job.status)) {
        let changed =
            async { while !matches!(events.recv().await, Ok(QmpEvent::JobChanged) | Err(RecvError::Lagged(_))) {} };
        tokio::select! {
            () = changed => {}
            _closed = monitor.closed() => return Err(HypervisorError::Gone),
        }
    }
    Ok(())
}

async fn find(monitor: &Monitor) -> Result<Option<Job>> {
    let jobs: Vec<Job> = serde_json::from_value(monitor.execute("query-jobs").await?).map_err(transient)?;
    Ok(jobs.into_iter().find(|job| job.id == JOB))
}

/// QMP cannot flush a single node, nor reopen one without being given all of its options.
async fn qemu_io(monitor: &Monitor, node: &str, command: &str) -> Result<()> {
    let line = format!("qemu-io {node} \"{command}\"");
    let output = monitor.execute_with("human-monitor-command", json!({"command-line": line})).await;
    match output?.as_str() {
        None | Some("") => Ok(()),
        Some(error) => Err(transient(format!("QEMU cannot {command} the disk: {error}"))),
    }
}

fn transient(error: impl ToString) -> HypervisorError {
    HypervisorError::Transient(error.to_string())
}
