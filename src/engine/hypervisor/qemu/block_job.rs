//! Starts block jobs, and waits for them.

use super::migration::{SCAN_POLL_INTERVAL, SCAN_TIMEOUT};
use super::qmp::{self, Job, JobStatus, Monitor, QmpEvent, RunState};
use crate::HypervisorError;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

type Result<T> = std::result::Result<T, HypervisorError>;

/// Some versions of QEMU lose the writes of a guest that runs during the first scan of a mirror or an active commit.
pub(super) async fn create_mirror(monitor: &Monitor, id: &str, job: impl qmp::Command) -> Result<()> {
    if !monitor.execute(qmp::QueryVersion {}).await?.qemu.has_lossy_mirror_scan() {
        return create(monitor, id, job).await;
    }
    let was_running = monitor.run_state().await? == RunState::Running;
    let scan = async {
        monitor.execute(qmp::Stop {}).await?;
        create(monitor, id, job).await?;
        timeout(SCAN_TIMEOUT, wait_for_scan(monitor, id)).await.map_err(transient)?
    };
    let scanned = scan.await;
    if scanned.is_err() {
        // QEMU runs commands in order, and refuses this one if there is no job.
        let _ = monitor.execute(qmp::BlockJobCancel { device: id, force: true }).await;
    }
    if was_running {
        monitor.execute(qmp::Cont {}).await?;
    }
    scanned
}

async fn wait_for_scan(monitor: &Monitor, id: &str) -> Result<()> {
    while find(monitor, id).await?.is_some_and(|job| job.status == JobStatus::Working && job.total_progress == 0) {
        tokio::time::sleep(SCAN_POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) async fn create(monitor: &Monitor, id: &str, job: impl qmp::Command) -> Result<()> {
    let Err(error) = monitor.execute(job).await else { return Ok(()) };
    // This also settles a command that timed out.
    find(monitor, id).await?.map(drop).ok_or_else(|| HypervisorError::Permanent(error.to_string()))
}

/// Waits until the job has one of these states, or has ended.
pub(super) async fn wait_for(monitor: &Monitor, id: &str, states: &[JobStatus]) -> Result<()> {
    let mut events = monitor.events();
    while find(monitor, id)
        .await?
        .is_some_and(|job| job.status != JobStatus::Concluded && !states.contains(&job.status))
    {
        let changed =
            async { while !matches!(events.recv().await, Ok(QmpEvent::JobChanged) | Err(RecvError::Lagged(_))) {} };
        tokio::select! {
            () = changed => {}
            _closed = monitor.closed() => return Err(HypervisorError::Gone),
        }
    }
    Ok(())
}

pub(super) async fn find(monitor: &Monitor, id: &str) -> Result<Option<Job>> {
    let jobs = monitor.execute(qmp::QueryJobs {}).await?;
    Ok(jobs.into_iter().find(|job| job.id == id))
}

pub(super) fn transient(error: impl ToString) -> HypervisorError {
    HypervisorError::Transient(error.to_string())
}
