//! The block job that merges two layers of a running QEMU's disk: `block-commit` downwards, `block-stream` upwards.
//!
//! A commit of the active layer ends with a pivot, after which the upper file is stale. Nobody could tell after a crash
//! whether that had happened. The job is therefore finalized by hand: while it is pending, both files are equal and
//! QEMU holds back the guest's I/O, and the caller replaces the upper file with the lower one. If the caller dies
//! meanwhile, a [`Guard`] releases the guest.

use super::block_job::{create, create_mirror, find, transient, wait_for};
use super::disk_chain::{Nodes, close_unused_layers};
use super::disk_links;
use super::qmp::{self, JobStatus, Monitor};
use crate::{HypervisorError, LayerMerge, MergeDirection, ROOT_DISK};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::timeout;

type Result<T> = std::result::Result<T, HypervisorError>;

/// How long one call waits for a job to catch up with the guest's last writes, or to end.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A process that ends a pending commit once its input closes.
pub(super) struct Guard(Child);

impl Drop for Guard {
    /// The signal comes before the input closes, so the guard never acts beside a live daemon.
    fn drop(&mut self) {
        let _exited = self.0.start_kill();
    }
}

/// None for a merge that never holds up the guest.
pub(super) async fn guard(
    monitor: &Monitor,
    device: &str,
    merge: &LayerMerge,
    run_dir: &Path,
    upper: &Path,
) -> Result<Option<Guard>> {
    if merge.direction == MergeDirection::Up || merge.index + 1 != merge.frozen_layers {
        return Ok(None);
    }
    let Nodes { frozen, active, .. } = Nodes::query(monitor, device).await?;
    let Some(lower) = frozen.get(merge.index) else {
        // QEMU has switched already.
        return Ok(None);
    };
    let mut command = Command::new("/bin/sh");
    command.args(["-c", include_str!("merge-guard.sh"), "merge-guard", &job_id(device)]).arg(upper);
    command.args([lower, &active].map(|node| run_dir.join(disk_links::name(node))));
    command.stdin(Stdio::piped()).stdout(monitor.share_socket()?).stderr(Stdio::null()).process_group(0);
    Ok(Some(Guard(command.spawn().map_err(transient)?)))
}

pub(super) async fn advance(monitor: &Monitor, device: &str, merge: &LayerMerge) -> Result<bool> {
    let id = &*job_id(device);
    match find(monitor, id).await?.map(|job| job.status) {
        None => start(monitor, device, merge).await?,
        Some(JobStatus::Ready) => {
            monitor.execute(qmp::JobComplete { id }).await?;
            timeout(SETTLE_TIMEOUT, wait_for(monitor, id, &[JobStatus::Pending])).await.unwrap_or(Ok(()))?;
        }
        Some(_) => {}
    }
    match find(monitor, id).await?.map(|job| (job.status, job.error)) {
        Some((JobStatus::Working | JobStatus::Ready, _)) => Ok(false),
        Some((JobStatus::Pending, _)) => Ok(true),
        Some((JobStatus::Concluded, Some(error))) => {
            let written = merge.index + usize::from(merge.direction == MergeDirection::Up);
            monitor.execute(qmp::JobDismiss { id }).await?;
            freeze_again(monitor, device, written).await?;
            Err(HypervisorError::Permanent(format!("QEMU cannot copy the layer: {error}")))
        }
        // The job may leave new metadata in QEMU's cache.
        Some((JobStatus::Concluded, None)) | None => {
            let Nodes { frozen, active, .. } = Nodes::query(monitor, device).await?;
            qemu_io(monitor, frozen.get(merge.index).unwrap_or(&active), "flush").await.map(|()| true)
        }
    }
}

pub(super) async fn wait(monitor: &Monitor, device: &str) -> Result<()> {
    let id = &*job_id(device);
    wait_for(monitor, id, &[JobStatus::Ready, JobStatus::Pending]).await
}

pub(super) async fn end(monitor: &Monitor, device: &str, merge: &LayerMerge, run_dir: &Path) -> Result<()> {
    let id = &*job_id(device);
    if find(monitor, id).await?.is_some_and(|job| job.status == JobStatus::Pending) {
        monitor.execute(qmp::JobFinalize { id }).await?;
        timeout(SETTLE_TIMEOUT, wait_for(monitor, id, &[])).await.map_err(transient)??;
    }
    if let Some(job) = find(monitor, id).await? {
        monitor.execute(qmp::JobDismiss { id }).await?;
        job.error.map_or(Ok(()), |error| Err(transient(format!("QEMU cannot switch to the merged layer: {error}"))))?;
    }
    if merge.direction == MergeDirection::Up {
        freeze_again(monitor, device, merge.index).await?;
    }
    close_unused_layers(monitor, device, run_dir).await
}

/// A failed commit, and any stream in QEMU 10, leaves the frozen layer that it wrote writable. That locks out its
/// readers. The job must have been dismissed.
async fn freeze_again(monitor: &Monitor, device: &str, index: usize) -> Result<()> {
    let nodes = Nodes::query(monitor, device).await?;
    let Some(layer) = nodes.frozen.get(index) else { return Ok(()) };
    qemu_io(monitor, layer, "flush").await?;
    if let Err(error) = qemu_io(monitor, layer, "reopen -r").await {
        blixard_util::warn!(layer, %error, "a layer stays locked until the VM stops");
    }
    Ok(())
}

/// Starts the job, unless a layer has already left the chain.
async fn start(monitor: &Monitor, device: &str, merge: &LayerMerge) -> Result<()> {
    let id = &*job_id(device);
    let Nodes { image, frozen, active, .. } = Nodes::query(monitor, device).await?;
    if frozen.len() + 1 == merge.frozen_layers {
        return Ok(());
    }
    let Some(lower) = frozen.get(merge.index).filter(|_| frozen.len() == merge.frozen_layers) else {
        return Err(HypervisorError::Permanent("QEMU's layers differ from the files: restart the VM".to_owned()));
    };
    let backing_file = merge.backing_name.as_deref();
    let commit = qmp::BlockCommit { job_id: id, device: &active, base_node: lower, ..Default::default() };
    match (merge.direction, frozen.get(merge.index + 1)) {
        (MergeDirection::Up, upper) => {
            let base = merge.index.checked_sub(1).map_or(image.as_ref(), |below| frozen.get(below));
            let job = qmp::BlockStream {
                job_id: id,
                device: upper.unwrap_or(&active),
                base_node: base.map(String::as_str),
                backing_file: base.and(backing_file),
                auto_dismiss: false,
            };
            create(monitor, id, job).await
        }
        (MergeDirection::Down, Some(upper)) => {
            create(monitor, id, qmp::BlockCommit { top_node: Some(upper), backing_file, auto_finalize: true, ..commit })
                .await
        }
        (MergeDirection::Down, None) => create_mirror(monitor, id, commit).await,
    }
}

/// QMP cannot flush a single node, nor reopen one without being given all of its options.
async fn qemu_io(monitor: &Monitor, node: &str, command: &str) -> Result<()> {
    let line = format!("qemu-io {node} \"{command}\"");
    let output = monitor.execute(qmp::HumanMonitorCommand { command_line: &line }).await;
    match output?.as_str() {
        "" => Ok(()),
        error => Err(transient(format!("QEMU cannot {command} the disk: {error}"))),
    }
}

/// A disk has one such job at a time. An older release may have started that of the first disk.
fn job_id(device: &str) -> String {
    if device == ROOT_DISK { "merge".to_owned() } else { format!("merge-{device}") }
}
