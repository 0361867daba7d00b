//! The block job that copies a disk's active layer to the target, and then repeats each guest write there.

use super::control::{Control, DISK_FD};
use crate::HypervisorError;
use crate::qemu::devices::disk::is_layer_of;
use crate::qemu::qmp::{self, Job, JobStatus};
use serde_json::json;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// The prefixes of the names of a disk's job and NBD client.
const JOB: &str = "migration";

const TARGET_NODE: &str = "migration-target";
/// The bounds of the data in flight. A guest write queues behind it.
const BUFFER_BYTES_MIN: u64 = 128 << 10;
const BUFFER_BYTES_MAX: u64 = 4 << 20;
/// How long the guest may be stopped for a lossy scan. The scan reads 128 KiB of tables for each GiB in use.
pub(in crate::qemu) const SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// No event reports the end of the scan.
pub(in crate::qemu) const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The state of a job that has not failed.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct MirrorStatus {
    /// Both copies are equal, and stay so.
    pub(super) is_ready: bool,
    pub(super) sent_bytes: u64,
    pub(super) remaining_bytes: u64,
}

impl MirrorStatus {
    /// The job reports no figures until it has scanned the layer.
    pub(super) fn is_scanning(self) -> bool {
        self == MirrorStatus::default()
    }
}

/// Opens the target's export, which has the disk's name.
pub(super) async fn connect(control: &Control<'_>, disk: &str, socket: OwnedFd) -> Result<(), HypervisorError> {
    control.monitor.pass_fd(DISK_FD, socket).await?;
    let target = json!({
        "driver": "nbd", "node-name": target_node(disk), "server": {"type": "fd", "str": DISK_FD}, "export": disk,
        "discard": "unmap",
    });
    control.execute(qmp::BlockdevAdd { options: target }).await.map(drop)
}

/// The guest may be left stopped if this fails.
pub(super) async fn start(control: &Control<'_>, disk: &str, bandwidth: u64) -> Result<(), HypervisorError> {
    // Each live snapshot gives the active layer a new name.
    let devices = control.execute(qmp::QueryBlockstats {}).await?;
    let active = devices.iter().map(|device| &device.node_name).find(|name| is_layer_of(disk, name));
    let active = active.ok_or_else(|| failure("QEMU reports no writable disk"))?;
    // QEMU limits the rate by sleeping after each buffer, and a long sleep would look like a stall.
    let buffer_bytes = (bandwidth / 8).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    // With write-blocking, the copy converges however fast the guest writes.
    let job = qmp::BlockdevMirror {
        job_id: &job_id(disk),
        device: active,
        target: &target_node(disk),
        sync: "top",
        copy_mode: "write-blocking",
        speed: bandwidth,
        buf_size: buffer_bytes,
        auto_finalize: true,
        auto_dismiss: false,
    };
    let must_stop = control.execute(qmp::QueryVersion {}).await?.qemu.has_lossy_mirror_scan();
    if must_stop {
        control.execute(qmp::Stop {}).await?;
    }
    control.execute(job).await?;
    if must_stop {
        wait_for_scan(control, disk).await?;
        control.execute(qmp::Cont {}).await?;
    }
    Ok(())
}

async fn wait_for_scan(control: &Control<'_>, disk: &str) -> Result<(), HypervisorError> {
    let started = tokio::time::Instant::now();
    while status(control, disk).await?.is_scanning() {
        if started.elapsed() > SCAN_TIMEOUT {
            let seconds = SCAN_TIMEOUT.as_secs();
            return Err(failure(&format!(
                "starting the copy would stop the guest for more than {seconds}s; try again"
            )));
        }
        tokio::time::sleep(SCAN_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails if the job has ended.
pub(super) async fn status(control: &Control<'_>, disk: &str) -> Result<MirrorStatus, HypervisorError> {
    let job = find_job(control, &job_id(disk)).await?;
    if job.status == JobStatus::Concluded {
        return Err(failure(&job.error.unwrap_or_default()));
    }
    let sent_bytes = job.current_progress;
    let remaining_bytes = job.total_progress.saturating_sub(sent_bytes);
    Ok(MirrorStatus { is_ready: job.status == JobStatus::Ready, sent_bytes, remaining_bytes })
}

/// Ends a ready job while the guest is stopped. The target's copy is then complete, and QEMU has flushed it.
pub(super) async fn finish(control: &mut Control<'_>, disk: &str) -> Result<(), HypervisorError> {
    // Cancelling a ready mirror completes it, without switching the guest to the copy.
    let cancelled = control.execute(qmp::BlockJobCancel { device: &job_id(disk), force: false }).await;
    if cancelled.is_err() {
        return status(control, disk).await.and(cancelled).map(drop);
    }
    match dismiss(control, &job_id(disk)).await?.error {
        None => control.execute(qmp::BlockdevDel { node_name: &target_node(disk) }).await.map(drop),
        Some(error) => Err(failure(&error)),
    }
}

/// Removes all jobs and NBD clients. Their sockets must be closed, or QEMU could hang.
pub(super) async fn remove(control: &mut Control<'_>) -> Result<(), HypervisorError> {
    for job in control.execute(qmp::QueryJobs {}).await?.iter().filter(|job| job.id.starts_with(JOB)) {
        // QEMU refuses this if the job has already failed.
        let _ = control.execute(qmp::BlockJobCancel { device: &job.id, force: true }).await;
        dismiss(control, &job.id).await?;
    }
    let nodes = control.execute(qmp::QueryNodeStats { query_nodes: true }).await?;
    for node in nodes.iter().filter(|node| node.node_name.starts_with(TARGET_NODE)) {
        control.execute(qmp::BlockdevDel { node_name: &node.node_name }).await?;
    }
    Ok(())
}

/// Waits for the job to end, and returns its last state.
async fn dismiss(control: &mut Control<'_>, id: &str) -> Result<Job, HypervisorError> {
    loop {
        let job = find_job(control, id).await?;
        if job.status == JobStatus::Concluded {
            control.execute(qmp::JobDismiss { id }).await?;
            return Ok(job);
        }
        control.changed().await;
    }
}

async fn find_job(control: &Control<'_>, id: &str) -> Result<Job, HypervisorError> {
    let jobs = control.execute(qmp::QueryJobs {}).await?;
    jobs.into_iter().find(|job| job.id == id).ok_or_else(|| failure("QEMU has no such job"))
}

fn job_id(disk: &str) -> String {
    format!("{JOB}-{disk}")
}

fn target_node(disk: &str) -> String {
    format!("{TARGET_NODE}-{disk}")
}

fn failure(reason: &str) -> HypervisorError {
    HypervisorError::Transient(format!("cannot copy the disk to the target: {reason}"))
}
