//! Saves and loads a paused guest, as a migration to and from a descriptor.

use super::control::{Control, MEMORY_FD};
use super::source::UNLIMITED_BANDWIDTH;
use super::target::{start_incoming, wait_until_loaded};
use crate::HypervisorError;
use crate::qemu::qmp::{self, MigrationStatus, Monitor};
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::net::UnixStream;

/// QEMU does not respond while it reads a file. This allows for a terabyte at 100 MB/s.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);

pub(in crate::qemu) async fn save(monitor: &Monitor, to: OwnedFd) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    control.set_capabilities(&[("events", true), ("auto-converge", false), ("pause-before-switchover", false)]).await?;
    control
        .execute(qmp::MigrateSetParameters { max_bandwidth: Some(UNLIMITED_BANDWIDTH), ..Default::default() })
        .await?;
    monitor.pass_fd(MEMORY_FD, to).await?;
    control.execute(qmp::Migrate { uri: format!("fd:{MEMORY_FD}") }).await?;
    loop {
        let info = control.execute(qmp::QueryMigrate {}).await?;
        match info.status {
            Some(MigrationStatus::Completed) => return Ok(()),
            Some(MigrationStatus::Failed | MigrationStatus::Cancelled) => {
                let reason = info.error_desc.as_deref().unwrap_or("no reason given");
                return Err(HypervisorError::Transient(format!("QEMU cannot save the guest: {reason}")));
            }
            _ => control.changed().await,
        }
    }
}

pub(in crate::qemu) async fn load(monitor: &Monitor, from: OwnedFd) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    control.timeout = LOAD_TIMEOUT;
    start_incoming(&control, from).await?;
    wait_until_loaded(&mut control).await
}

/// Pauses and saves the VM of a job, whose QEMU has its monitor on this socket.
pub async fn save_job_vm(socket: UnixStream, to: OwnedFd) -> Result<(), HypervisorError> {
    let monitor = Monitor::connect(socket).await?;
    monitor.execute(qmp::Stop {}).await?;
    save(&monitor, to).await
}

/// Loads and runs such a VM in a QEMU that was started with `-incoming defer`.
pub async fn resume_job_vm(socket: UnixStream, from: OwnedFd) -> Result<(), HypervisorError> {
    let monitor = Monitor::connect(socket).await?;
    load(&monitor, from).await?;
    monitor.execute(qmp::Cont {}).await.map(drop)
}
