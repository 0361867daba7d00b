//! One running machine.

use super::boot_failure::BootWatch;
use super::console::ConsoleLine;
use super::drives::DISK_NODE;
use super::fence::FenceProcess;
use super::guest_channel::Channel;
use super::launch::complaint;
use super::qmp::{Event, Monitor};
use crate::engine::host::process::Process;
use crate::engine::host::stats::of_process;
use crate::engine::hypervisor::{
    Console, DiskFigures, Exit, HypervisorError, Instance, MachineFigures, Record, Running,
};
use crate::guest::client::Guest;
use async_trait::async_trait;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, broadcast, watch};
use tokio_util::task::AbortOnDropHandle;

/// How long the guest's agent may take to say that it does what it is told. Then the power button has to do.
const TOLD_WITHIN: Duration = Duration::from_secs(2);
/// How long a process whose guest went off may take to end by itself; then it is killed.
const QUITS_WITHIN: Duration = Duration::from_secs(10);

/// A machine's processes and connections, as they were found.
pub(super) struct Parts {
    pub(super) record: Record,
    pub(super) run_dir: PathBuf,
    pub(super) cgroups: Vec<PathBuf>,
    /// True if firmware boots it from its disks.
    pub(super) has_firmware: bool,
    pub(super) process: Process,
    pub(super) fence: Option<FenceProcess>,
    pub(super) monitor: Monitor,
    /// A machine that has none runs all the same.
    pub(super) console: Result<ConsoleLine, HypervisorError>,
    pub(super) complaints: AbortOnDropHandle<()>,
    pub(super) channel: Channel,
}

/// A process, its three connections, and who watches for its end.
#[derive(Debug)]
pub(super) struct QemuInstance {
    record: Record,
    process: Arc<Process>,
    fence: Option<Arc<FenceProcess>>,
    monitor: Arc<Monitor>,
    console: Result<ConsoleLine, HypervisorError>,
    _complaints: AbortOnDropHandle<()>,
    channel: Channel,
    killed: Arc<AtomicBool>,
    exit: watch::Receiver<Option<Exit>>,
    _watcher: AbortOnDropHandle<()>,
}

impl QemuInstance {
    pub(super) async fn new(parts: Parts) -> Result<QemuInstance, HypervisorError> {
        let Parts {
            record,
            run_dir,
            cgroups,
            has_firmware,
            process,
            fence,
            monitor,
            console,
            complaints: _complaints,
            channel,
        } = parts;
        // Listening before asking: an end between the two is seen by one of them.
        let events = monitor.events();
        let found = stopped_for_good(&status(&monitor).await?);
        let (process, monitor, killed) = (Arc::new(process), Arc::new(monitor), Arc::new(AtomicBool::new(false)));
        let (ended, exit) = watch::channel(None);
        let fence = fence.map(Arc::new);
        let output = console.as_ref().ok().filter(|_| has_firmware).and_then(|line| line.open().ok());
        let boot_watch = output.map(|console| BootWatch::new(&run_dir, console.output, monitor.clone()));
        let watching = watch_end(
            process.clone(),
            fence.clone(),
            monitor.clone(),
            events,
            killed.clone(),
            (run_dir, cgroups),
            channel.reset(),
        );
        let watcher = tokio::spawn(async move {
            let exit = match (found, boot_watch) {
                (Some(exit), _) => exit,
                (None, None) => watching.await,
                (None, Some(boot_watch)) => tokio::select! {
                    exit = watching => exit,
                    message = boot_watch.failure() => Exit::Unbootable(message),
                },
            };
            ended.send_replace(Some(exit));
        });
        let _watcher = AbortOnDropHandle::new(watcher);
        Ok(QemuInstance { record, process, fence, monitor, console, _complaints, channel, killed, exit, _watcher })
    }
}

/// QEMU's word for what the machine is doing.
async fn status(monitor: &Monitor) -> Result<String, HypervisorError> {
    let said = monitor.execute("query-status").await?;
    Ok(said.get("status").and_then(serde_json::Value::as_str).unwrap_or_default().to_owned())
}

/// The sum of what QEMU says of each disk.
fn disks(said: &serde_json::Value) -> DiskFigures {
    let all = said.as_array().map(Vec::as_slice).unwrap_or_default();
    let sum = |key: &str| {
        let of = all.iter().filter_map(|disk| disk.get("stats")?.get(key)?.as_u64());
        of.fold(0, u64::saturating_add)
    };
    DiskFigures {
        reads: sum("rd_operations"),
        read_bytes: sum("rd_bytes"),
        writes: sum("wr_operations"),
        written_bytes: sum("wr_bytes"),
        errors: ["failed_rd_operations", "failed_wr_operations", "failed_flush_operations"].map(sum).iter().sum(),
    }
}

/// Has the kernel ended a process of these cgroups for want of memory? Both versions say so in a line, in files of their own (cgroups(7)).
fn ran_out_of_memory(cgroups: &[PathBuf]) -> bool {
    let says = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    let killed = |text: String| text.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|many| many != "0"));
    let files = ["memory.events", "memory.oom_control"];
    cgroups.iter().flat_map(|group| files.map(|file| group.join(file))).any(|file| killed(says(file)))
}

fn panicked() -> Exit {
    Exit::Crashed("the guest's kernel has panicked: the end of its log says why".to_owned())
}

/// What a machine came to that will never run again, though its process is there.
fn stopped_for_good(status: &str) -> Option<Exit> {
    match status {
        "shutdown" => Some(Exit::PoweredOff),
        "guest-panicked" => Some(panicked()),
        "internal-error" => Some(Exit::Crashed(
            "QEMU stopped the guest for an error of its own or of KVM: what it did can't be run here; see the log"
                .to_owned(),
        )),
        _ => None,
    }
}

/// Until the machine is no more. A guest that went off leaves its process to us.
async fn watch_end(
    process: Arc<Process>,
    fence: Option<Arc<FenceProcess>>,
    monitor: Arc<Monitor>,
    mut events: broadcast::Receiver<Event>,
    killed: Arc<AtomicBool>,
    (run_dir, cgroups): (PathBuf, Vec<PathBuf>),
    reset: Arc<Notify>,
) -> Exit {
    let unfenced = async {
        match &fence {
            Some(fence) => fence.ended().await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(unfenced);
    loop {
        tokio::select! {
            () = process.ended() => break,
            () = &mut unfenced => {
                // The kernel has seen to that already, unless the process has told it not to.
                if let Err(error) = process.kill() {
                    tracing::error!(pid = process.pid(), %error, "its fence is gone, and it can't be killed");
                }
                process.ended().await;
                break;
            }
            event = events.recv() => match event {
                Ok(Event::GuestShutdown) => return Exit::PoweredOff,
                Ok(Event::GuestPanicked) => return panicked(),
                Ok(Event::GuestReset) => {
                    tracing::info!(run_dir = %run_dir.display(), "the guest has reset itself");
                    reset.notify_waiters();
                }
                // Lost events, or stopped CPUs: ask for what.
                Ok(Event::Stopped) | Err(broadcast::error::RecvError::Lagged(_)) => {
                    if let Some(exit) = status(&monitor).await.ok().and_then(|status| stopped_for_good(&status)) {
                        return exit;
                    }
                }
                // A closed monitor: the process is ending.
                Err(broadcast::error::RecvError::Closed) => {
                    process.ended().await;
                    break;
                }
            },
        }
    }
    if let Some(fence) = &fence
        && fence.has_ended_it().await
    {
        return Exit::Fenced;
    }
    if killed.load(Ordering::Relaxed) {
        return Exit::Killed;
    }
    let why = if ran_out_of_memory(&cgroups) {
        "was ended by the kernel for want of memory: the host has too little, or QEMU took more than its cgroup may; the host's log says which".to_owned()
    } else {
        let said = complaint(&run_dir).unwrap_or_else(|| "it said nothing".to_owned());
        format!("ended by itself or was killed from outside: {said}")
    };
    Exit::Crashed(format!("QEMU (process {}) {why}", process.pid()))
}

#[async_trait]
impl Instance for QemuInstance {
    fn record(&self) -> Record {
        self.record.clone()
    }

    async fn running(&self) -> Result<Running, HypervisorError> {
        match status(&self.monitor).await?.as_str() {
            "running" => Ok(Running::Running),
            status if stopped_for_good(status).is_some() => Err(HypervisorError::Gone),
            _ => Ok(Running::Paused),
        }
    }

    async fn pause(&self) -> Result<(), HypervisorError> {
        self.monitor.execute("stop").await.map(drop)
    }

    async fn resume(&self) -> Result<(), HypervisorError> {
        self.monitor.execute("cont").await.map(drop)
    }

    async fn power_down(&self) -> Result<(), HypervisorError> {
        // A stopped CPU hears neither.
        self.resume().await?;
        if self.channel.is_ready() && self.channel.tell("poweroff", TOLD_WITHIN).await.is_ok() {
            return Ok(());
        }
        self.monitor.execute("system_powerdown").await.map(drop)
    }

    async fn kill(&self) -> Result<(), HypervisorError> {
        self.killed.store(true, Ordering::Relaxed);
        self.process.kill().map_err(|e| HypervisorError::Transient(format!("process {}: {e}", self.record.pid)))
    }

    async fn exited(&self) -> Exit {
        let mut exit = self.exit.clone();
        let told = exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        // The watcher lives as long as we do.
        told.unwrap_or_else(|| Exit::Crashed("nobody watched its end".to_owned()))
    }

    async fn discard(&self) {
        let quits = async {
            // It may be gone already, or hang; the deadline is for both.
            let _ = self.monitor.execute("quit").await;
            self.process.ended().await;
        };
        if tokio::time::timeout(QUITS_WITHIN, quits).await.is_err()
            && let Err(error) = self.process.kill()
        {
            tracing::warn!(pid = self.record.pid, %error, "does not quit and can't be killed");
        }
        // Whoever waits for it takes it off the kernel's list of processes.
        if let Some(fence) = &self.fence {
            fence.ends_too().await;
        }
    }

    async fn guest_ready(&self) -> Result<(), HypervisorError> {
        self.channel.guest().await.map(drop)
    }

    async fn guest_reset(&self, seen: u32) -> u32 {
        self.channel.resets_beyond(seen).await
    }

    async fn guest(&self) -> Result<Arc<Guest>, HypervisorError> {
        self.channel.guest().await
    }

    async fn grow_disk(&self, bytes: u64) -> Result<(), HypervisorError> {
        let nodes = self.monitor.execute_with("query-named-block-nodes", json!({"flat": true})).await?;
        let is_disk = |node: &&Value| node.get("node-name").and_then(Value::as_str) == Some(DISK_NODE);
        let disk = nodes.as_array().and_then(|nodes| nodes.iter().find(is_disk));
        match disk.and_then(|disk| disk.pointer("/image/virtual-size")?.as_u64()) {
            // block_resize would shrink it without complaint.
            Some(size) if size >= bytes => Ok(()),
            Some(_) => self
                .monitor
                .execute_with("block_resize", json!({"node-name": DISK_NODE, "size": bytes}))
                .await
                .map(drop),
            None => Err(HypervisorError::Transient("QEMU reports no writable disk".to_owned())),
        }
    }

    async fn forward_ports(&self, ports: &[crate::engine::host::net::Port]) -> Result<(), HypervisorError> {
        super::network::forward_ports(&self.monitor, ports).await
    }

    async fn figures(&self) -> Result<MachineFigures, HypervisorError> {
        let said = self.monitor.execute("query-blockstats").await?;
        let process = of_process(self.record.pid).map_err(|error| HypervisorError::Transient(error.to_string()))?;
        Ok(MachineFigures { process: Some(process.ok_or(HypervisorError::Gone)?), disks: Some(disks(&said)) })
    }

    async fn console(&self) -> Result<Console, HypervisorError> {
        self.console.as_ref().map_err(Clone::clone)?.open()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_added_up() {
        let disk = |bytes: u64| serde_json::json!({"device": "d", "stats": {"rd_bytes": bytes, "rd_operations": 2, "wr_bytes": 1, "wr_operations": 1, "failed_wr_operations": 3}});
        let said = serde_json::json!([disk(512), disk(1024), {"device": "empty"}]);
        let expected = DiskFigures { reads: 4, read_bytes: 1536, writes: 2, written_bytes: 2, errors: 6 };
        assert_eq!(disks(&said), expected);
        assert_eq!(disks(&serde_json::json!({})), DiskFigures::default());
    }
}
