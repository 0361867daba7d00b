//! The source of a migration: mirrors the disk, copies memory until little remains, stops the guest, ends the mirror,
//! and sends the rest.

use super::control::{Control, DISK_FD, MEMORY_FD};
use super::convergence::{Convergence, THROTTLE_PERCENT_MAX};
use super::mirror::{self, MirrorStatus};
use super::reply::Reply;
use super::watchdog::Watchdog;
use super::{relay, writeback};
use crate::migration::{STALL_TIMEOUT, stall_error};
use crate::qemu::qmp::{self, MigrationInfo, MigrationStatus, Monitor, RunState};
use crate::qemu::sockets::socket_pair;
use crate::{Channel, Devices, HypervisorError, MigrationChannels, ProgressCallback, TransferProgress};
use futures::future::try_join_all;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::{AsyncRead, BufReader};
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// QEMU stops the guest once it expects to send the rest within this time.
const DOWNTIME_MS: u64 = 50;
/// The limit at full throttle, when a longer pause harms the guest less than further passes.
const THROTTLED_DOWNTIME_MS: u64 = 500;
/// The first throttle, and each increase. QEMU's defaults need nine steps of two passes each.
const THROTTLE_STEP_PERCENT: u8 = 25;
/// In bytes a second. QEMU's default is 128 MiB.
pub(super) const UNLIMITED_BANDWIDTH: u64 = 1 << 40;
/// With its sockets closed, QEMU needs only milliseconds to give up a migration, unless it is flushing the disk.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
/// QEMU leaves the run state `finish-migrate` just after it has reported the outcome, without an event.
const SETTLE_INTERVAL: Duration = Duration::from_millis(5);

/// Each channel can stall while the other one moves.
struct Watchdogs {
    /// The bulk copy: first the disk, then memory.
    copy: Watchdog,
    /// One per disk, armed while an NBD request, and so possibly the guest, waits for a response.
    requests: Vec<Watchdog>,
}

impl Watchdogs {
    fn reset(&self) {
        self.copy.reset();
        self.requests.iter().for_each(Watchdog::reset);
    }
}

pub(crate) async fn send(
    monitor: &Monitor,
    devices: &Devices,
    channels: MigrationChannels,
    bandwidth: Option<u64>,
    progress: ProgressCallback<'_>,
) -> Result<(), HypervisorError> {
    let files = Vec::from_iter(devices.disks().map(|(_, chain)| &*chain.active));
    let (memory_socket, memory_fd) = socket_pair()?;
    let (replies, mut memory_channel) = tokio::io::split(channels.memory);
    let requests = channels.disks.iter().map(|_| Watchdog::default()).collect();
    let watchdogs = Watchdogs { copy: Watchdog::armed(), requests };
    let mut disks = Vec::new();
    let mut relays = Vec::new();
    for ((name, channel), watchdog) in channels.disks.into_iter().zip(&watchdogs.requests) {
        let (socket, fd) = socket_pair()?;
        disks.push((name, fd));
        relays.push(relay_disk(socket, channel, watchdog));
    }
    let target_ready = Notify::new();
    let steps = async {
        writeback::flush_once(&files, || watchdogs.reset()).await?;
        // QEMU blocks the guest during the NBD handshake, so the server must be there first.
        target_ready.notified().await;
        let bandwidth = bandwidth.unwrap_or(u64::MAX).min(UNLIMITED_BANDWIDTH);
        let mut sender = Sender { control: Control::new(monitor), bandwidth, progress, mirrors: Vec::new() };
        sender.copy_disks(disks, &watchdogs.copy).await?;
        sender.start_memory(memory_fd).await?;
        sender.follow_memory().await
    };
    tokio::select! {
        sent = futures::future::try_join(read_replies(replies, &target_ready, &watchdogs), steps) => sent.map(drop),
        Err(error) = relay::from_qemu(memory_socket, &mut memory_channel, || watchdogs.copy.reset()) => Err(error),
        Err(error) = try_join_all(relays) => Err(error),
        Err(error) = writeback::run(&files, || watchdogs.reset()) => Err(error),
        () = watchdogs.copy.expired(STALL_TIMEOUT) => Err(stall_error()),
    }
}

/// Returns when the target has loaded the guest.
async fn read_replies(
    channel: impl AsyncRead + Unpin,
    target_ready: &Notify,
    watchdogs: &Watchdogs,
) -> Result<(), HypervisorError> {
    let mut channel = BufReader::new(channel);
    loop {
        match Reply::read(&mut channel).await? {
            Reply::Ready => target_ready.notify_one(),
            Reply::Flushing => {}
            Reply::Loaded => return Ok(()),
            Reply::Failed(reason) => return Err(HypervisorError::Transient(format!("on the target: {reason}"))),
        }
        watchdogs.reset();
    }
}

async fn relay_disk(mut socket: UnixStream, channel: Channel, watchdog: &Watchdog) -> Result<(), HypervisorError> {
    let ((from_qemu, to_qemu), (from_target, mut to_target)) = (socket.split(), tokio::io::split(channel));
    let requests = async {
        relay::from_qemu(from_qemu, &mut to_target, || watchdog.set_armed(true)).await?;
        // The request to disconnect has no response.
        watchdog.set_armed(false);
        Ok(())
    };
    tokio::select! {
        Err(error) = requests => Err(error),
        Err(error) = relay::to_qemu(from_target, to_qemu, || watchdog.set_armed(false)) => Err(error),
        () = watchdog.expired(STALL_TIMEOUT) => Err(stall_error()),
    }
}

/// Drives the source's QEMU.
struct Sender<'a> {
    control: Control<'a>,
    bandwidth: u64,
    progress: ProgressCallback<'a>,
    /// The disks whose copies follow the guest's writes.
    mirrors: Vec<String>,
}

impl Sender<'_> {
    /// They are copied one after another, to keep to the bandwidth. The server gives each handshake only ten seconds.
    async fn copy_disks(&mut self, disks: Vec<(String, OwnedFd)>, watchdog: &Watchdog) -> Result<(), HypervisorError> {
        let mut connected = Vec::new();
        for (disk, socket) in disks {
            mirror::connect(&self.control, &disk, socket).await?;
            connected.push(disk);
        }
        for disk in connected {
            self.copy_disk(&disk, watchdog).await?;
            self.mirrors.push(disk);
        }
        Ok(())
    }

    /// Fails if a mirror has.
    async fn mirrored_bytes(&self) -> Result<u64, HypervisorError> {
        let mut bytes: u64 = 0;
        for disk in &self.mirrors {
            bytes = bytes.saturating_add(mirror::status(&self.control, disk).await?.sent_bytes);
        }
        Ok(bytes)
    }

    async fn copy_disk(&mut self, disk: &str, watchdog: &Watchdog) -> Result<(), HypervisorError> {
        mirror::start(&self.control, disk, self.bandwidth).await?;
        let started = tokio::time::Instant::now();
        let mut last = None;
        loop {
            let status = mirror::status(&self.control, disk).await?;
            let is_scanning = status.is_scanning() && started.elapsed() < writeback::FLUSH_TIMEOUT;
            if last.replace(status) != Some(status) || is_scanning {
                watchdog.reset();
            }
            let MirrorStatus { is_ready, sent_bytes, remaining_bytes } = status;
            let sent_bytes = sent_bytes.saturating_add(self.mirrored_bytes().await?);
            (self.progress)(TransferProgress { is_disk: true, sent_bytes, remaining_bytes, throttle_percent: 0 });
            if is_ready {
                return Ok(());
            }
            self.control.changed().await;
        }
    }

    async fn start_memory(&self, socket: OwnedFd) -> Result<(), HypervisorError> {
        // The mirror must end after the guest has stopped, and before QEMU deactivates the disk.
        let pause = ("pause-before-switchover", !self.mirrors.is_empty());
        self.control.set_capabilities(&[("events", true), ("auto-converge", true), pause]).await?;
        let parameters = qmp::MigrateSetParameters {
            max_bandwidth: Some(self.bandwidth),
            downtime_limit: Some(DOWNTIME_MS),
            max_cpu_throttle: Some(THROTTLE_PERCENT_MAX),
            cpu_throttle_initial: Some(THROTTLE_STEP_PERCENT),
            cpu_throttle_increment: Some(THROTTLE_STEP_PERCENT),
            announce_rounds: None,
        };
        self.control.execute(parameters).await?;
        self.control.monitor.pass_fd(MEMORY_FD, socket).await?;
        self.control.execute(qmp::Migrate { uri: format!("fd:{MEMORY_FD}") }).await.map(drop)
    }

    async fn follow_memory(&mut self) -> Result<(), HypervisorError> {
        let mut convergence = Convergence::default();
        loop {
            let info = self.control.execute(qmp::QueryMigrate {}).await?;
            match info.status {
                Some(MigrationStatus::Completed) => {
                    blixard_util::debug!(step = "last pass on the source", "done");
                    return Ok(());
                }
                Some(MigrationStatus::Failed | MigrationStatus::Cancelled) => {
                    let reason = info.error_desc.as_deref().unwrap_or("no reason given");
                    return Err(HypervisorError::Transient(format!("QEMU cannot send the guest: {reason}")));
                }
                // QEMU may still report this state just after `migrate-continue`.
                Some(MigrationStatus::PreSwitchover) if !self.mirrors.is_empty() => {
                    blixard_util::debug!(step = "stop and flush on the source", "done");
                    for disk in std::mem::take(&mut self.mirrors) {
                        mirror::finish(&mut self.control, &disk).await?;
                    }
                    blixard_util::debug!(step = "end of the mirrors", "done");
                    self.control.execute(qmp::MigrateContinue { state: "pre-switchover" }).await?;
                }
                Some(MigrationStatus::Active) => self.sample_memory(&info, &mut convergence).await?,
                _ => {}
            }
            self.control.changed().await;
        }
    }

    async fn sample_memory(
        &mut self,
        info: &MigrationInfo,
        convergence: &mut Convergence,
    ) -> Result<(), HypervisorError> {
        let sent_bytes = info.ram.transferred.saturating_add(self.mirrored_bytes().await?);
        let remaining_bytes = info.ram.remaining;
        let throttle_percent = info.cpu_throttle_percentage;
        (self.progress)(TransferProgress { is_disk: false, sent_bytes, remaining_bytes, throttle_percent });
        convergence.record(info.ram.dirty_sync_count, remaining_bytes, throttle_percent);
        if convergence.has_failed() {
            return Err(HypervisorError::Transient(format!(
                "the migration does not converge: the guest changes its memory faster than it is sent, even when \
                 throttled by {throttle_percent}%; allow more bandwidth, or retry when the guest is less busy"
            )));
        }
        if convergence.is_fully_throttled() {
            self.control
                .execute(qmp::MigrateSetParameters {
                    downtime_limit: Some(THROTTLED_DOWNTIME_MS),
                    ..Default::default()
                })
                .await?;
        }
        Ok(())
    }
}

/// Removes the remains of a send, whose sockets are closed. QEMU itself resumes a guest whose last pass failed.
pub(crate) async fn abort(monitor: &Monitor) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    let steps = async {
        if control.execute(qmp::QueryStatus {}).await?.status == RunState::Inmigrate {
            return Ok(());
        }
        while let Some(MigrationStatus::Active | MigrationStatus::PreSwitchover | MigrationStatus::Other) =
            control.execute(qmp::QueryMigrate {}).await?.status
        {
            control.execute(qmp::MigrateCancel {}).await?;
            control.changed().await;
        }
        while monitor.run_state().await? == RunState::FinishMigrate {
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
        for name in [MEMORY_FD, DISK_FD] {
            // QEMU refuses this unless the send ended between passing the socket and using it.
            let _ = control.execute(qmp::CloseFd { fdname: name }).await;
        }
        mirror::remove(&mut control).await
    };
    tokio::time::timeout(ABORT_TIMEOUT, steps).await.map_err(|_| {
        HypervisorError::Transient(format!("QEMU did not cancel the migration within {}s", ABORT_TIMEOUT.as_secs()))
    })?
}
