//! A running QEMU VM.

use super::boot_failure::BootWatch;
use super::console::SerialConsole;
use super::exit::{terminal_exit, watch_exit};
use super::fence::FenceProcess;
use super::guest_channel::GuestChannel;
use super::hot_plug::LiveDevices;
use super::qemu_ga_port::QemuGaPort;
use super::qmp::{self, Monitor, RunState};
use super::screen::QemuScreen;
use super::{disk_chain, disk_merge, disk_move, migration, stats, stderr, write_fault};
use crate::migration::incomplete_error;
use crate::{
    BlockControl, BlockSource, BootWarning, Console, DeviceKind, GuestLink, HotPlug, HypervisorError, Instance,
    LaunchSpec, LayerMerge, Migratable, MigrationChannels, Power, ProgressCallback, SavedGuest, Screen, VarStore,
    VcpuState, VmExit, VmProcessId, VmStats, WriteFault,
};
use async_trait::async_trait;
use blixard_engine_host::net::Port;
use blixard_engine_host::process::Process;
use blixard_guest::client::GuestClient;
use blixard_guest::qemu_ga::QemuGa;
use blixard_util::task::{LinkedTask, TaskKind};
use bytes::Bytes;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

static EXIT_WATCH: TaskKind = TaskKind::new("exit-watch");

/// How long the guest agent may take to acknowledge `poweroff`, before the ACPI power button is used.
const POWEROFF_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a kill waits for the monitor, which a hung storage can block.
const STATE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long QEMU may take to exit after `quit`, before it is killed.
const QUIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The processes and connections of a VM that was just launched or adopted.
pub(super) struct InstanceParts {
    pub(super) record: VmProcessId,
    pub(super) spec: LaunchSpec,
    pub(super) process: Process,
    pub(super) fence: Option<FenceProcess>,
    pub(super) monitor: Monitor,
    /// The VM keeps running even if its console cannot be opened.
    pub(super) console: Result<SerialConsole, HypervisorError>,
    pub(super) stderr_trimmer: LinkedTask,
    pub(super) channel: GuestChannel,
}

/// A QEMU process, its connections (QMP, console, guest channel), and the task that watches for its exit.
#[derive(Debug)]
pub(super) struct QemuInstance {
    record: VmProcessId,
    run_dir: PathBuf,
    is_incoming: bool,
    devices: LiveDevices,
    screen: Option<QemuScreen>,
    /// Held while a merge may have stopped the guest, and while the guest is being paused or resumed.
    vcpu_lock: Mutex<disk_move::Vcpus>,
    /// Its memory was loaded from a file, and its disks may have grown since that was saved.
    has_stale_sizes: AtomicBool,
    /// The guest may come from another host, and its next resume must tell the network so.
    needs_announcement: AtomicBool,
    process: Arc<Process>,
    fence: Option<Arc<FenceProcess>>,
    monitor: Arc<Monitor>,
    console: Result<SerialConsole, HypervisorError>,
    stderr_trimmer: LinkedTask,
    channel: GuestChannel,
    /// None if its hardware has no such port.
    qemu_ga: Option<QemuGaPort>,
    killed: Arc<AtomicBool>,
    exit: watch::Receiver<Option<VmExit>>,
    boot_warning: watch::Receiver<Option<BootWarning>>,
    watcher: LinkedTask,
}

impl QemuInstance {
    pub(super) async fn new(parts: InstanceParts) -> Result<QemuInstance, HypervisorError> {
        let InstanceParts { record, spec, process, fence, monitor, console, stderr_trimmer, channel } = parts;
        let LaunchSpec { run_dir, cgroups, is_incoming, .. } = spec.clone();
        let has_firmware = spec.boot.firmware().is_some();
        // Subscribe before querying, so that a shutdown in between is not missed.
        let events = monitor.events();
        let run_state = monitor.run_state().await?;
        let has_stale_sizes = AtomicBool::new(spec.is_resumed && run_state != RunState::Running);
        // After an adoption, a paused guest that has never run here cannot be told from one that has.
        let needs_announcement = AtomicBool::new(is_incoming && run_state != RunState::Running);
        let initial_exit = terminal_exit(run_state);
        let start_channel = channel.start();
        if !is_incoming || run_state == RunState::Running {
            start_channel.notify_one();
        }
        let (process, monitor, killed) = (Arc::new(process), Arc::new(monitor), Arc::new(AtomicBool::new(false)));
        let (exit_sender, exit) = watch::channel(None);
        let fence = fence.map(Arc::new);
        let output = console.as_ref().ok().filter(|_| has_firmware).and_then(|line| line.open().ok());
        let (warn_of_boot, boot_warning) = watch::channel(None);
        let boot_watch = output.map(|console| BootWatch::new(&spec, console, monitor.clone(), warn_of_boot));
        let qemu_ga = spec.has_qemu_ga_port.then(|| QemuGaPort::new(monitor.clone(), &run_dir, &channel));
        let watching = watch_exit(
            process.clone(),
            fence.clone(),
            monitor.clone(),
            events,
            killed.clone(),
            (run_dir.clone(), cgroups),
            channel.reset(),
        );
        let watcher = EXIT_WATCH.link(async move {
            let exit = match (initial_exit, boot_watch) {
                (Some(exit), _) => exit,
                (None, None) => watching.await,
                (None, Some(boot_watch)) => tokio::select! {
                    exit = watching => exit,
                    message = boot_watch.failure(is_incoming) => VmExit::Unbootable(message),
                },
            };
            exit_sender.send_replace(Some(exit));
            // A channel that is still waiting must notice the exit too.
            start_channel.notify_one();
            Ok(())
        });
        let has_display = spec.devices.list.iter().any(|device| device.kind == DeviceKind::Display);
        Ok(QemuInstance {
            screen: has_display.then(|| QemuScreen { monitor: monitor.clone(), run_dir: run_dir.clone().into() }),
            devices: LiveDevices::new(monitor.clone(), spec),
            vcpu_lock: Mutex::default(),
            has_stale_sizes,
            needs_announcement,
            record,
            run_dir,
            is_incoming,
            process,
            fence,
            monitor,
            console,
            stderr_trimmer,
            channel,
            qemu_ga,
            killed,
            exit,
            boot_warning,
            watcher,
        })
    }
}

#[async_trait]
impl BlockControl for QemuInstance {
    async fn write_failed(&self) -> WriteFault {
        write_fault::wait(&self.monitor).await
    }

    async fn await_space(&self) {
        write_fault::await_space(&self.devices.current()).await;
    }

    async fn grow(&self, device: &str, bytes: u64) -> Result<(), HypervisorError> {
        disk_chain::grow(&self.monitor, device, bytes).await
    }

    async fn add_layers(&self, id: u64, overlays: &[(&str, PathBuf)]) -> Result<(), HypervisorError> {
        disk_chain::add_layers(&self.monitor, &self.devices.current(), &self.run_dir, id, overlays).await
    }

    async fn guard_merge(
        &self,
        device: &str,
        merge: &LayerMerge,
        upper: &Path,
    ) -> Result<Box<dyn Send>, HypervisorError> {
        Ok(Box::new(disk_merge::guard(&self.monitor, device, merge, &self.run_dir, upper).await?))
    }

    async fn advance_merge(&self, device: &str, merge: &LayerMerge) -> Result<bool, HypervisorError> {
        let _turn = self.vcpu_lock.lock().await;
        disk_merge::advance(&self.monitor, device, merge).await
    }

    async fn await_merge(&self, device: &str) -> Result<(), HypervisorError> {
        disk_merge::wait(&self.monitor, device).await
    }

    async fn end_merge(&self, device: &str, merge: &LayerMerge) -> Result<(), HypervisorError> {
        disk_merge::end(&self.monitor, device, merge, &self.run_dir).await
    }

    async fn has_layer(&self, device: &str, id: u64) -> Result<bool, HypervisorError> {
        disk_chain::has_layer(&self.monitor, device, id).await
    }

    async fn open_target(&self, device: &str, id: u64, target: &BlockSource) -> Result<(), HypervisorError> {
        let spec = self.devices.spec().clone();
        disk_move::open_target(&self.monitor, &spec, device, id, target).await
    }

    async fn mirror(&self, device: &str, id: u64) -> Result<(), HypervisorError> {
        disk_move::mirror(&self.monitor, &self.vcpu_lock, device, id).await?;
        disk_move::write_back(&self.devices.current()).await;
        Ok(())
    }

    async fn prepare_switch(&self) -> Result<(), HypervisorError> {
        disk_move::prepare_switch(&self.monitor, &self.vcpu_lock).await
    }

    async fn end_move(&self, device: &str, switch_to: Option<u64>) -> Result<(), HypervisorError> {
        disk_move::end(&self.monitor, &self.vcpu_lock, &self.run_dir, device, switch_to).await
    }

    async fn move_uefi_vars(&self, id: u64, target: &VarStore) -> Result<(), HypervisorError> {
        let spec = self.devices.spec().clone();
        disk_move::move_uefi_vars(&self.monitor, &self.vcpu_lock, &spec, id, target).await
    }
}

#[async_trait]
impl Instance for QemuInstance {
    fn record(&self) -> VmProcessId {
        self.record.clone()
    }

    async fn failed(&self) -> String {
        let monitor = async {
            if let Err(failure) = self.monitor.closed().await {
                return failure;
            }
            // QEMU closes the monitor when it exits. If it runs on, it can no longer be controlled.
            match tokio::time::timeout(QUIT_TIMEOUT, self.exited()).await {
                Ok(_exit) => std::future::pending().await,
                Err(_elapsed) => "QEMU closed its monitor but is still running".to_owned(),
            }
        };
        let console = async {
            match &self.console {
                Ok(console) => console.task.failed().await,
                Err(_) => std::future::pending().await,
            }
        };
        let qemu_ga = async {
            match &self.qemu_ga {
                Some(port) => port.task.failed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            failure = monitor => failure,
            failure = qemu_ga => failure,
            failure = console => failure,
            failure = self.channel.task.failed() => failure,
            failure = self.stderr_trimmer.failed() => failure,
            failure = self.watcher.failed() => failure,
        }
    }

    fn block(&self) -> Option<&dyn BlockControl> {
        Some(self)
    }

    fn hot_plug(&self) -> Option<&dyn HotPlug> {
        Some(&self.devices)
    }

    fn screen(&self) -> Option<&dyn Screen> {
        Some(self.screen.as_ref()?)
    }

    async fn forward_ports(&self, ports: &[Port]) -> Result<(), HypervisorError> {
        super::network::forward_ports(&self.monitor, ports).await
    }

    async fn set_link(&self, up: bool) -> Result<(), HypervisorError> {
        super::network::set_link(&self.monitor, up).await
    }

    async fn set_tap_links(&self, up: bool) -> Result<(), HypervisorError> {
        if !up {
            // An announcement would not reach the network, and would meet a fork while it reconfigures its cards.
            self.needs_announcement.store(false, Ordering::Relaxed);
        }
        for device in self.devices.current().list {
            if matches!(&device.kind, DeviceKind::Nic(nic) if nic.tap.is_some()) {
                self.monitor.execute(qmp::SetLink { name: &device.name, up }).await?;
            }
        }
        Ok(())
    }

    async fn stats(&self) -> Result<VmStats, HypervisorError> {
        stats::query(&self.monitor, &self.devices.current()).await
    }

    fn host_pid(&self) -> Option<u32> {
        Some(self.record.pid)
    }
}

#[async_trait]
impl Power for QemuInstance {
    async fn vcpu_state(&self) -> Result<VcpuState, HypervisorError> {
        match self.monitor.run_state().await? {
            RunState::Running => Ok(VcpuState::Running),
            RunState::IoError => write_fault::cause(&self.monitor).await.map(VcpuState::Blocked),
            status if terminal_exit(status).is_some() => Err(HypervisorError::Gone),
            _ => Ok(VcpuState::Paused),
        }
    }

    async fn pause(&self) -> Result<(), HypervisorError> {
        let mut vcpus = self.vcpu_lock.lock().await;
        vcpus.are_stopped_for_move = false;
        self.monitor.execute(qmp::Stop {}).await.map(drop)
    }

    async fn resume(&self) -> Result<(), HypervisorError> {
        // QEMU would accept `cont`, and run the guest as soon as it has arrived.
        if self.is_incoming && self.monitor.run_state().await? == RunState::Inmigrate {
            return Err(incomplete_error());
        }
        self.channel.start().notify_one();
        let mut vcpus = self.vcpu_lock.lock().await;
        vcpus.are_stopped_for_move = false;
        self.monitor.execute(qmp::Cont {}).await?;
        blixard_util::debug!(pid = self.record.pid, step = "cont", "done");
        if self.needs_announcement.swap(false, Ordering::Relaxed) {
            migration::announce(&self.monitor).await;
        }
        if self.has_stale_sizes.swap(false, Ordering::Relaxed) {
            disk_chain::announce_sizes(&self.monitor, &self.devices.current()).await;
        }
        Ok(())
    }

    async fn power_down(&self) -> Result<(), HypervisorError> {
        // A paused guest reacts to neither the agent command nor ACPI.
        self.resume().await?;
        if self.channel.is_ready() && self.channel.send_command("poweroff", POWEROFF_ACK_TIMEOUT).await.is_ok() {
            return Ok(());
        }
        if let Some(agent) = self.qemu_ga.as_ref().and_then(QemuGaPort::current) {
            match agent.power_off().await {
                Ok(()) => return Ok(()),
                // The shutdown may also have ended the agent. A second request does no harm.
                Err(error) => blixard_util::debug!(%error, "pressing the power button"),
            }
        }
        self.monitor.execute(qmp::SystemPowerdown {}).await.map(drop)
    }

    async fn kill(&self) -> Result<(), HypervisorError> {
        self.killed.store(true, Ordering::Relaxed);
        // The target of a migration would wait 30 s for the RBD locks of a source that was killed.
        if self.devices.current().uses_ceph()
            && tokio::time::timeout(STATE_TIMEOUT, self.monitor.run_state()).await == Ok(Ok(RunState::Postmigrate))
        {
            self.discard().await;
            return Ok(());
        }

        self.process.kill().map_err(|e| HypervisorError::Transient(format!("process {}: {e}", self.record.pid)))
    }

    async fn exited(&self) -> VmExit {
        let mut exit = self.exit.clone();
        let reported = exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        if let Some(exit) = reported {
            return exit;
        }
        // The watcher has failed, which says nothing about the VM.
        self.process.exited().await;
        VmExit::Crashed(format!("QEMU (process {}) exited for an unknown reason", self.record.pid))
    }

    async fn discard(&self) {
        let quit = async {
            // QEMU may have exited already, or may hang. The timeout covers both.
            let _ = self.monitor.execute(qmp::Quit {}).await;
            self.process.exited().await;
        };
        if tokio::time::timeout(QUIT_TIMEOUT, quit).await.is_err()
            && let Err(error) = self.process.kill()
        {
            blixard_util::warn!(pid = self.record.pid, %error, "QEMU did not quit and cannot be killed");
        }
        // Waiting for the fence also reaps it.
        if let Some(fence) = &self.fence {
            fence.wait_for_exit().await;
        }
    }
}

#[async_trait]
impl GuestLink for QemuInstance {
    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        self.channel.guest().await.map(drop)
    }

    async fn boot_warning(&self, seen: Option<BootWarning>) -> Option<BootWarning> {
        let changed = self.boot_warning.clone().wait_for(|current| *current != seen).await.map(|current| *current);
        match changed {
            Ok(warning) => warning,
            Err(_no_longer_watched) => std::future::pending().await,
        }
    }

    async fn guest_reset(&self, seen: u32) -> u32 {
        self.channel.wait_for_reset(seen).await
    }

    async fn guest(&self) -> Result<Arc<GuestClient>, HypervisorError> {
        self.channel.guest().await
    }

    async fn qemu_ga_ready(&self) {
        match &self.qemu_ga {
            Some(port) => port.ready().await,
            None => std::future::pending().await,
        }
    }

    async fn qemu_ga(&self) -> QemuGa {
        match &self.qemu_ga {
            Some(port) => port.connected().await,
            None => std::future::pending().await,
        }
    }

    async fn console(&self) -> Result<Console, HypervisorError> {
        self.console.as_ref().map_err(Clone::clone)?.open()
    }

    async fn add_to_console(&self, output: Bytes) -> Result<(), HypervisorError> {
        self.console.as_ref().map_err(Clone::clone)?.add(output).await
    }
}

#[async_trait]
impl Migratable for QemuInstance {
    async fn send_migration(
        &self,
        channels: MigrationChannels,
        bandwidth: Option<u64>,
        progress: ProgressCallback<'_>,
    ) -> Result<(), HypervisorError> {
        migration::send(&self.monitor, &self.devices.current(), channels, bandwidth, progress).await
    }

    async fn save_memory(&self, to: OwnedFd) -> Result<(), HypervisorError> {
        migration::save(&self.monitor, to).await
    }

    async fn load_memory(&self, from: SavedGuest) -> Result<(), HypervisorError> {
        migration::load(&self.monitor, from).await.map_err(|error| match stderr::tail(&self.run_dir) {
            Some(output) if error == HypervisorError::Gone => HypervisorError::Permanent(output),
            Some(output) => HypervisorError::Permanent(format!("{error}; {output}")),
            None => error,
        })
    }

    async fn abort_migration(&self) -> Result<(), HypervisorError> {
        migration::abort(&self.monitor).await
    }

    async fn receive_migration(&self, channels: MigrationChannels) -> Result<(), HypervisorError> {
        migration::receive(&self.monitor, self.fence.as_deref(), &self.run_dir, &self.devices.current(), channels).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::file_watch::FileWatcher;
    use super::super::sockets::open_run_dir;
    use super::*;
    use blixard_engine_host::process;
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixStream;

    /// An instance whose process is this one. The returned stream is QEMU's end of the monitor.
    async fn instance(run_dir: &std::path::Path) -> (QemuInstance, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let qemu = tokio::spawn(async move {
            let mut theirs = BufReader::new(theirs);
            theirs.write_all(b"{\"QMP\": {}}\n").await.unwrap();
            for id in 1..=2 {
                theirs.read_line(&mut String::new()).await.unwrap();
                let response = json!({"return": {"status": "running"}, "id": id});
                theirs.write_all(format!("{response}\n").as_bytes()).await.unwrap();
            }
            theirs.into_inner()
        });
        let pid = std::process::id();
        let start_ticks = process::start_ticks(pid).unwrap().unwrap();
        let parts = InstanceParts {
            record: VmProcessId { pid, start_ticks, boot_id: String::new() },
            spec: LaunchSpec { run_dir: run_dir.to_owned(), ..LaunchSpec::default() },
            process: Process::open(pid, start_ticks).unwrap().unwrap(),
            fence: None,
            monitor: Monitor::connect(ours).await.unwrap(),
            console: Err(HypervisorError::Gone),
            stderr_trimmer: stderr::spawn_trimmer(&FileWatcher::default(), run_dir),
            channel: GuestChannel::new(open_run_dir(run_dir).unwrap()),
        };
        (QemuInstance::new(parts).await.unwrap(), qemu.await.unwrap())
    }

    #[tokio::test]
    async fn a_broken_monitor_fails_the_handle_of_a_vm_that_keeps_running() {
        let dir = tempfile::tempdir().unwrap();
        let (garbled, mut qemu) = instance(dir.path()).await;
        let (closed, _) = instance(dir.path()).await;
        qemu.write_all(b"garbage\n").await.unwrap();
        assert!(garbled.failed().await.contains("malformed JSON"));
        closed.monitor.closed().await.unwrap();
        tokio::time::pause();
        assert_eq!(closed.failed().await, "QEMU closed its monitor but is still running");
        assert!(tokio::time::timeout(QUIT_TIMEOUT, garbled.exited()).await.is_err());
    }
}
