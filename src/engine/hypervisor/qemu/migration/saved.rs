//! Saves and loads a paused guest, as a migration to and from a descriptor.

use super::control::{Control, MEMORY_FD};
use super::source::UNLIMITED_BANDWIDTH;
use super::target::{start_incoming, wait_until_loaded};
use crate::HypervisorError;
use crate::qemu::qmp::{self, MigrationStatus, Monitor};
use crate::qemu::sockets::socket_pair;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::net::UnixStream;

/// QEMU does not respond while it has data to load. This allows for a terabyte at 100 MB/s.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);
/// Less than the socket holds, so that QEMU loads one chunk while the next is read.
const READ_BYTES: usize = 64 << 10;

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

pub(in crate::qemu) async fn load(monitor: &Monitor, from: Box<dyn Read + Send>) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    control.timeout = LOAD_TIMEOUT;
    // QEMU 11 takes only sockets and pipes, and the `file:` that it offers instead is missing from 7.2.
    let (socket, qemu_end) = socket_pair()?;
    control.set_capabilities(&[("events", true)]).await?;
    start_incoming(&control, qemu_end).await?;
    tokio::select! {
        loaded = wait_until_loaded(&mut control) => loaded?,
        Err(error) = feed(from, socket) => {
            return Err(HypervisorError::Transient(format!("cannot read the file: {error}")));
        }
    }
    // The guest may stay paused, and QEMU aborts when an inactive disk is resized.
    if control.execute(qmp::QueryVersion {}).await?.qemu.leaves_loaded_disks_inactive() {
        control.execute(qmp::BlockdevSetActive { active: true }).await?;
    }
    Ok(())
}

/// Copies the rest of the file to QEMU, and closes the socket.
async fn feed(file: Box<dyn Read + Send>, socket: UnixStream) -> io::Result<()> {
    let mut socket = socket.into_std()?;
    socket.set_nonblocking(false)?;
    socket.set_write_timeout(Some(LOAD_TIMEOUT))?;
    let copy = move || {
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        while let chunk @ [_, ..] = file.fill_buf()? {
            if socket.write_all(chunk).is_err() {
                // QEMU has stopped reading, and its monitor reports why.
                break;
            }
            file.consume(READ_BYTES);
        }
        Ok(())
    };
    blixard_util::blocking::run(copy).await.map_err(io::Error::other)?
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
    load(&monitor, Box::new(File::from(from))).await?;
    monitor.execute(qmp::Cont {}).await.map(drop)
}
