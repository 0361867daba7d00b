//! The target of a migration: exports the empty active layer over NBD, and loads the guest without running it.

use super::control::{Control, DISK_FD, MEMORY_FD};
use super::reply::Reply;
use super::watchdog::Watchdog;
use super::{relay, writeback};
use crate::migration::STALL_TIMEOUT;
use crate::qemu::fence::FenceProcess;
use crate::qemu::qmp::{self, Monitor, RunState};
use crate::qemu::{files, sockets, stderr};
use crate::{Channel, Devices, HypervisorError, MigrationChannels};
use futures::future::try_join_all;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// A last resort. The source enforces the deadline on progress, since only it knows whether its own disk is flushing.
const IDLE_TIMEOUT: Duration = writeback::FLUSH_TIMEOUT.saturating_add(STALL_TIMEOUT);

pub(in crate::qemu) async fn receive(
    monitor: &Monitor,
    fence: Option<&FenceProcess>,
    run_dir: &Path,
    devices: &Devices,
    mut channels: MigrationChannels,
) -> Result<(), HypervisorError> {
    let copied = Vec::from_iter(channels.disks.iter().filter_map(|(name, _)| Some(&*devices.disk(name)?.active)));
    let received = match transfer(monitor, run_dir, &copied, &mut channels).await {
        Err(HypervisorError::Gone) => Err(HypervisorError::Transient(explain_exit(fence, run_dir).await)),
        received => received,
    };
    let reply = received.as_ref().map_or_else(|error| Reply::Failed(error.to_string()), |()| Reply::Loaded);
    // The source closes first. Closing here could reset the connection before the reply has arrived.
    let linger = async {
        reply.write(&mut channels.memory).await?;
        relay::to_qemu(&mut channels.memory, tokio::io::sink(), || ()).await
    };
    // A source that misses the reply fails the migration.
    let _ = tokio::time::timeout(STALL_TIMEOUT, linger).await;
    received
}

/// QEMU exits if it cannot load the guest.
async fn explain_exit(fence: Option<&FenceProcess>, run_dir: &Path) -> String {
    if let Some(fence) = fence
        && fence.killed_vm().await
    {
        return "the node could not renew its lease; if the migration overloads it, set bandwidth=".to_owned();
    }
    let output = stderr::tail(run_dir).unwrap_or_else(|| "no error output".to_owned());
    format!("QEMU exited while it received the guest: {output}")
}

async fn transfer(
    monitor: &Monitor,
    run_dir: &Path,
    copied: &[&Path],
    channels: &mut MigrationChannels,
) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    let names = Vec::from_iter(channels.disks.iter().map(|(name, _)| name.clone()));
    let disk_sockets = if names.is_empty() { Vec::new() } else { export_disks(&control, run_dir, &names).await? };
    let (memory_socket, memory_fd) = sockets::socket_pair()?;
    // The source may still resume the guest. So until `cont`, QEMU must not lock and cache a shared disk.
    control.set_capabilities(&[("events", true), ("late-block-activate", true)]).await?;
    start_incoming(&control, memory_fd).await?;
    Reply::Ready.write(&mut channels.memory).await?;

    let (memory_channel, mut replies) = tokio::io::split(&mut channels.memory);
    let (watchdog, slow_flush) = (Watchdog::armed(), Notify::new());
    let ends = disk_sockets.into_iter().zip(&mut channels.disks);
    let relays = try_join_all(ends.map(|(socket, (_, channel))| relay_disk(socket, channel, &watchdog)));
    let report_slow_flushes = async {
        loop {
            slow_flush.notified().await;
            if let Err(error) = Reply::Flushing.write(&mut replies).await {
                return error;
            }
        }
    };
    tokio::select! {
        loaded = wait_until_loaded(&mut control) => loaded,
        Err(error) = relay::to_qemu(memory_channel, memory_socket, || watchdog.reset()) => Err(error),
        Err(error) = relays => Err(error),
        Err(error) = writeback::run(copied, || slow_flush.notify_one()) => Err(error),
        error = report_slow_flushes => Err(error),
        () = watchdog.expired(IDLE_TIMEOUT) => {
            Err(HypervisorError::Transient(format!("the source sent nothing for {}s", IDLE_TIMEOUT.as_secs())))
        }
    }?;
    blixard_util::debug!(step = "load on the target", "done");
    // The source had completed and flushed the disk before it sent the end of the memory.
    if !names.is_empty() {
        control.execute(qmp::NbdServerStop {}).await?;
        blixard_util::debug!(step = "end of the NBD server", "done");
    }
    Ok(())
}

/// Starts the NBD server, and returns the only connections that it will ever have.
async fn export_disks(
    control: &Control<'_>,
    run_dir: &Path,
    disks: &[String],
) -> Result<Vec<UnixStream>, HypervisorError> {
    let dir = sockets::open_run_dir(run_dir)?;
    let listener = sockets::listen(&dir, run_dir, files::NBD)?;
    let connections = try_join_all(disks.iter().map(|_| sockets::connect(&dir, files::NBD))).await?;
    let path = run_dir.join(files::NBD);
    std::fs::remove_file(&path).map_err(|error| HypervisorError::Transient(format!("{}: {error}", path.display())))?;
    control.monitor.pass_fd(DISK_FD, listener).await?;
    let server = qmp::NbdServerStart {
        addr: qmp::FdAddress { data: qmp::FdName { str: DISK_FD } },
        max_connections: disks.len(),
    };
    control.execute(server).await?;
    for name in disks {
        control.execute(qmp::BlockExportAdd { r#type: "nbd", id: name, node_name: name, name, writable: true }).await?;
    }
    Ok(connections)
}

pub(super) async fn start_incoming(control: &Control<'_>, socket: OwnedFd) -> Result<(), HypervisorError> {
    // Nor must it draw the guest's traffic to this host, but it queues a paused guest's announcement until `cont`.
    // With no round at all, it frees the timer of each virtio card, and crashes when the guest resets the card.
    control.execute(qmp::MigrateSetParameters { announce_rounds: Some(1), ..Default::default() }).await?;
    control.monitor.pass_fd(MEMORY_FD, socket).await?;
    control.execute(qmp::MigrateIncoming { uri: format!("fd:{MEMORY_FD}") }).await.map(drop)
}

pub(super) async fn wait_until_loaded(control: &mut Control<'_>) -> Result<(), HypervisorError> {
    loop {
        match control.execute(qmp::QueryStatus {}).await?.status {
            RunState::Inmigrate => control.changed().await,
            RunState::Paused => return Ok(()),
            state => return Err(HypervisorError::Transient(format!("the guest arrived in QEMU's state {state:?}"))),
        }
    }
}

async fn relay_disk(mut socket: UnixStream, channel: &mut Channel, watchdog: &Watchdog) -> Result<(), HypervisorError> {
    let ((from_qemu, to_qemu), (from_source, to_source)) = (socket.split(), tokio::io::split(channel));
    let requests = relay::to_qemu(from_source, to_qemu, || watchdog.reset());
    tokio::try_join!(requests, relay::from_qemu(from_qemu, to_source, || ())).map(drop)
}

/// Updates switches and neighbours: QEMU sends RARP, and asks the guest's driver for gratuitous ARP and NA. The rounds
/// span 1.3 s, since other hosts may learn of the move a little later.
///
/// Send no more of them than needed. Linux 6.12 can deadlock if one arrives while the guest takes the link down: the
/// driver then holds the RTNL lock and waits for its worker, which needs that lock for the announcement.
pub(crate) async fn announce(monitor: &Monitor) {
    let schedule = qmp::AnnounceSelf { initial: 50, step: 100, max: 550, rounds: 6 };
    if let Err(error) = monitor.execute(schedule).await {
        blixard_util::warn!(%error, "cannot announce a migrated guest; switches will find it when it sends a packet");
    }
}
