//! A guest that QEMU has stopped because the host refused a write. QEMU keeps the request, and `cont` repeats it.

use super::qmp::{self, IoStatus, Monitor, RunState};
use crate::{Devices, HypervisorError, WriteFault};
use blixard_util::blocking;
use std::path::PathBuf;
use std::time::Duration;

/// File systems send no notification of free space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With less, the guest would stop again at once, and take the space that the daemon frees for its own writes.
const RESUME_BYTES: u64 = 32 << 20;

pub(super) async fn cause(monitor: &Monitor) -> Result<WriteFault, HypervisorError> {
    let disks = monitor.execute(qmp::QueryBlock {}).await?;
    let is_full = disks.iter().any(|disk| disk.io_status == Some(IoStatus::Nospace));
    Ok(if is_full { WriteFault::NoSpace } else { WriteFault::Other })
}

pub(super) async fn wait(monitor: &Monitor) -> WriteFault {
    loop {
        let mut events = monitor.events();
        match current(monitor).await {
            Ok(Some(fault)) => return fault,
            Ok(None) => drop(events.recv().await),
            Err(_unresponsive) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn current(monitor: &Monitor) -> Result<Option<WriteFault>, HypervisorError> {
    if monitor.run_state().await? == RunState::IoError { cause(monitor).await.map(Some) } else { Ok(None) }
}

/// Always waits a little, because a write can also fail with space to spare.
pub(super) async fn await_space(devices: &Devices) {
    let is_full = |file: &PathBuf| {
        rustix::fs::statvfs(file).is_ok_and(|stat| stat.f_bavail.saturating_mul(stat.f_frsize) < RESUME_BYTES)
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let files: Vec<PathBuf> = devices.disks().map(|(_, chain)| chain.active.clone()).collect();
        if blocking::run(move || files.iter().any(is_full)).await != Ok(true) {
            return;
        }
    }
}
