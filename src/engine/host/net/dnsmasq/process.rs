//! One dnsmasq process: unprivileged, and terminated by the kernel when the daemon dies.

use crate::parent_thread::{self, ParentThread};
use crate::{GUEST_UID_BASE, HostError};
use blixard_util::task::{LinkedTask, TaskKind};
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Split};
use tokio::process::{Child, ChildStderr, Command};

static LOGGER: TaskKind = TaskKind::new("dnsmasq-log");

/// dnsmasq's uid and gid. No guest or job has it.
pub(super) const UID: u32 = GUEST_UID_BASE - 1;
const START_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Logged once its sockets are bound and its signal handlers are installed.
const STARTED: &str = "started, version";

type Log = Split<BufReader<ChildStderr>>;

/// A running dnsmasq.
#[derive(Debug)]
pub(super) struct Dnsmasq {
    child: Child,
    _parent: ParentThread,
    logger: LinkedTask,
}

impl Dnsmasq {
    /// Starts dnsmasq and waits until it is serving.
    pub(super) async fn start(arguments: &[String], capabilities: &str) -> Result<Dnsmasq, HostError> {
        let spawned = parent_thread::spawn(command(arguments, capabilities)?).await;
        let (mut child, _parent) = spawned.map_err(|error| HostError::io("cannot run setpriv for dnsmasq", error))?;
        let stderr = child.stderr.take().ok_or_else(|| HostError("dnsmasq has no stderr".to_owned()))?;
        let mut log = BufReader::new(stderr).split(b'\n');
        let started = tokio::time::timeout(START_TIMEOUT, await_start(&mut log)).await;
        started.map_err(|_| HostError(format!("dnsmasq did not start within {}s", START_TIMEOUT.as_secs())))??;
        let logger = LOGGER.link(async move {
            while next_line(&mut log).await.is_some() {}
            Ok(())
        });
        Ok(Dnsmasq { child, _parent, logger })
    }

    /// Makes dnsmasq reread its hosts files.
    pub(super) fn reload(&self) {
        self.signal(Signal::HUP);
    }

    /// Resolves when the process has exited, or must be replaced because its log is no longer read.
    pub(super) async fn exited(&mut self) {
        tokio::select! {
            // An error means that there is no such child any more.
            _ = self.child.wait() => {}
            _ = self.logger.failed() => {}
        }
    }

    /// SIGTERM also ends the children that serve DNS over TCP. Dropping the process kills it if that takes too long.
    pub(super) async fn stop(mut self) {
        self.signal(Signal::TERM);
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.exited()).await;
    }

    fn signal(&self, signal: Signal) {
        // The child has an id only until it is reaped, so the id cannot have been reused.
        let pid = self.child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        if let Some(Err(error)) = pid.map(|pid| kill_process(pid, signal)) {
            blixard_util::warn!(%error, "cannot signal dnsmasq");
        }
    }
}

/// dnsmasq can drop privileges itself, but changing the uid clears the parent-death signal. setpriv sets it afterwards.
fn command(arguments: &[String], capabilities: &str) -> Result<Command, HostError> {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={UID}"), format!("--regid={UID}")]);
    command.args(["inh-caps", "ambient-caps", "bounding-set"].map(|set| format!("--{set}={capabilities}")));
    command.args(["--clear-groups", "--no-new-privs"]).args(parent_thread::death_signal_args("TERM"));
    command.arg(find_dnsmasq()?).args(arguments);
    // Its own process group keeps a terminal's signals away.
    command.env("LC_ALL", "C").current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    Ok(command)
}

fn find_dnsmasq() -> Result<PathBuf, HostError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|directory| directory.join("dnsmasq")).find(|file| file.is_file());
    found.ok_or_else(|| HostError("dnsmasq was not found: apt-get install dnsmasq-base".to_owned()))
}

async fn await_start(log: &mut Log) -> Result<(), HostError> {
    let mut reason = "dnsmasq exited without a message".to_owned();
    while let Some(line) = next_line(log).await {
        if line.contains(STARTED) {
            return Ok(());
        }
        if !line.is_empty() {
            reason = line;
        }
    }
    Err(HostError(reason))
}

async fn next_line(log: &mut Log) -> Option<String> {
    let line = String::from_utf8_lossy(&log.next_segment().await.ok()??).into_owned();
    blixard_util::debug!(line, "dnsmasq");
    Some(line)
}
