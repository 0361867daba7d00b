//! Moves a disk of a running QEMU to another storage with `blockdev-mirror`.
//!
//! As in a merge, the job is finalized by hand. While it is pending both copies are equal, and the log chooses one.
//!
//! Only the daemon can learn that choice, so no guard can release the guest as in a merge. Nor can the guest go on
//! writing to both copies, because a mirror hides the target's errors from it. It is paused instead, so that its
//! requests do not time out.

use super::block_job::{create_mirror, find, transient, wait_for};
use super::devices::flash::{VARS_NODE, file_node};
use super::disk_chain::{self, Nodes, close_unused_layers};
use super::firmware::prepare_uefi;
use super::migration::{FLUSH_TIMEOUT, flush_once};
use super::qmp::{self, JobStatus, Monitor, RunState};
use crate::{BlockSource, Devices, HypervisorError, LaunchSpec, VarStore};
use serde_json::Value;
use std::path::Path;
use tokio::sync::Mutex;

type Result<T> = std::result::Result<T, HypervisorError>;

/// A VM has one move at a time.
const JOB: &str = "move";

/// What the lock on the vCPUs guards.
#[derive(Debug, Default)]
pub(super) struct Vcpus {
    /// A move has stopped them, and nobody has paused or resumed the guest since.
    pub(super) are_stopped_for_move: bool,
}

fn target_node(device: &str, id: u64) -> String {
    format!("{device}-m{id}")
}

pub(super) async fn open_target(
    monitor: &Monitor,
    spec: &LaunchSpec,
    device: &str,
    id: u64,
    target: &BlockSource,
) -> Result<()> {
    let Nodes { image, frozen, .. } = Nodes::query(monitor, device).await?;
    if !frozen.is_empty() {
        return Err(HypervisorError::Permanent("QEMU still has a layer of a snapshot: restart the VM".to_owned()));
    }
    disk_chain::open(monitor, spec, &target_node(device, id), target, image.into()).await
}

pub(super) async fn mirror(monitor: &Monitor, vcpu_lock: &Mutex<Vcpus>, device: &str, id: u64) -> Result<()> {
    copy(monitor, vcpu_lock, &Nodes::query(monitor, device).await?.active, &target_node(device, id), false).await
}

async fn copy(
    monitor: &Monitor,
    vcpu_lock: &Mutex<Vcpus>,
    device: &str,
    target: &str,
    auto_finalize: bool,
) -> Result<()> {
    // With write-blocking, the copy converges however fast the guest writes.
    let job = qmp::BlockdevMirror {
        job_id: JOB,
        device,
        target,
        sync: "top",
        copy_mode: "write-blocking",
        auto_finalize,
        ..Default::default()
    };
    let turn = vcpu_lock.lock().await;
    create_mirror(monitor, JOB, job).await?;
    drop(turn);
    wait_for(monitor, JOB, &[JobStatus::Ready]).await?;
    check_job(monitor).await
}

/// QEMU flushes all disks when it stops a guest, so their dirty pages would prolong the pause.
pub(super) async fn write_back(devices: &Devices) {
    for device in &devices.list {
        if let Some(BlockSource::Qcow2(chain)) = device.source() {
            // A disk must be able to leave a failing storage.
            let _best_effort = tokio::time::timeout(FLUSH_TIMEOUT, flush_once(&[&chain.active], || {})).await;
        }
    }
}

pub(super) async fn prepare_switch(monitor: &Monitor, vcpu_lock: &Mutex<Vcpus>) -> Result<()> {
    let mut vcpus = vcpu_lock.lock().await;
    if monitor.run_state().await? == RunState::Running {
        // This comes first, because the command takes effect even if this future is dropped.
        vcpus.are_stopped_for_move = true;
        monitor.execute_within(FLUSH_TIMEOUT, qmp::Stop {}).await?;
    }
    drop(vcpus);
    check_job(monitor).await?;
    complete(monitor).await
}

async fn complete(monitor: &Monitor) -> Result<()> {
    monitor.execute(qmp::JobComplete { id: JOB }).await?;
    wait_for(monitor, JOB, &[JobStatus::Pending]).await?;
    check_job(monitor).await
}

async fn check_job(monitor: &Monitor) -> Result<()> {
    let error = find(monitor, JOB).await?.ok_or_else(|| transient("QEMU has no such job"))?.error;
    error.map_or(Ok(()), |error| Err(HypervisorError::Permanent(format!("QEMU cannot copy the disk: {error}"))))
}

/// `switch_to` is the id of a move that the log has confirmed.
pub(super) async fn end(
    monitor: &Monitor,
    vcpu_lock: &Mutex<Vcpus>,
    run_dir: &Path,
    device: &str,
    switch_to: Option<u64>,
) -> Result<()> {
    end_job(monitor, switch_to.is_some()).await?;
    if let Some(id) = switch_to
        && Nodes::query(monitor, device).await?.active != target_node(device, id)
    {
        // The guest must not go on writing to a copy that has been given up.
        let _exited = monitor.execute(qmp::Quit {}).await;
        return Err(transient("QEMU did not switch to the new disk, and was stopped"));
    }
    let mut vcpus = vcpu_lock.lock().await;
    if vcpus.are_stopped_for_move {
        monitor.execute(qmp::Cont {}).await?;
        vcpus.are_stopped_for_move = false;
    }
    drop(vcpus);
    close_unused_layers(monitor, device, run_dir).await
}

async fn end_job(monitor: &Monitor, should_switch: bool) -> Result<()> {
    match find(monitor, JOB).await?.map(|job| job.status) {
        None => return Ok(()),
        Some(JobStatus::Concluded) => {}
        Some(JobStatus::Pending) if should_switch => monitor.execute(qmp::JobFinalize { id: JOB }).await.map(drop)?,
        Some(_) => monitor.execute(qmp::BlockJobCancel { device: JOB, force: true }).await.map(drop)?,
    }
    wait_for(monitor, JOB, &[]).await?;
    monitor.execute(qmp::JobDismiss { id: JOB }).await.map(drop)
}

/// This job finalizes itself, because a write to flash that had to wait would block all of QEMU.
pub(super) async fn move_uefi_vars(
    monitor: &Monitor,
    vcpu_lock: &Mutex<Vcpus>,
    spec: &LaunchSpec,
    id: u64,
    target: &VarStore,
) -> Result<()> {
    let new = target_node(VARS_NODE, id);
    let is_old = |name: &String| name.starts_with(VARS_NODE) && *name != new;
    let in_use = monitor.execute(qmp::QueryBlockstats {}).await?;
    if let Some(old) = in_use.into_iter().map(|top| top.node_name).find(is_old) {
        match target {
            VarStore::File(path) => {
                prepare_uefi(path, false, spec.run_as)?;
                disk_chain::add_node(monitor, &new, file_node(&new, path, spec)).await?;
            }
            VarStore::Rbd(image) => {
                disk_chain::open(monitor, spec, &new, &BlockSource::Rbd((**image).clone()), Value::Null).await?
            }
        }
        copy(monitor, vcpu_lock, &old, &new, true).await?;
        complete(monitor).await?;
        end_job(monitor, true).await?;
    }
    for old in disk_chain::node_names(monitor).await?.into_iter().filter(is_old) {
        monitor.execute(qmp::BlockdevDel { node_name: &old }).await?;
    }
    Ok(())
}
