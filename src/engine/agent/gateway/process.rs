//! The gateway's processes. They outlive the daemon, so each has a socket in the data directory for the next one.

use blixard_engine_host::GATEWAY_UID;
use blixard_engine_host::process::{Process, start_ticks};
use blixard_gateway::link::Link;
use blixard_gateway::protocol::{Order, VERSION};
use blixard_guest::trust::host_roots;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Its sockets are named `PID-START`, with the start time of /proc/PID/stat.
pub(super) const SOCKETS_DIR: &str = "gateways";
/// A stream may last through many restarts, and each leaves a process. Beyond this, the oldest is ended.
const DRAINING_MAX: usize = 8;
/// The node's start waits for this.
const SURRENDER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct GatewayProcess {
    pub(super) link: Arc<Link>,
    process: Process,
    socket: PathBuf,
}

impl GatewayProcess {
    pub(super) async fn spawn(dir: &Path) -> io::Result<GatewayProcess> {
        let (link, far) = Link::pair()?;
        // An upgrade may have replaced the program's file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("blixard").args(["gateway", &GATEWAY_UID.to_string()]).arg(absolute(host_roots())?);
        // Its own process group keeps a terminal's signals away.
        command.env_clear().current_dir("/").process_group(0);
        let pid = command.stdin(far).stdout(Stdio::null()).spawn()?.id();
        drop(command);
        let has_ended = || io::Error::other("its process has ended at once");
        let ticks = start_ticks(pid)?.ok_or_else(has_ended)?;
        let process = Process::open(pid, ticks)?.ok_or_else(has_ended)?;
        let gateway = GatewayProcess { link: Arc::new(link), process, socket: dir.join(format!("{pid}-{ticks}")) };
        if let Err(error) = gateway.prepare_adoption(dir).await {
            blixard_util::warn!(%error, "the gateway's connections will not outlast this daemon");
        }
        Ok(gateway)
    }

    async fn prepare_adoption(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let listener = by_short_path(&self.socket, Link::listen)?;
        self.link.call(&Order::AwaitAdoption, &[listener.as_fd()]).await
    }

    /// Finds the gateways of earlier daemons, and takes their listeners.
    pub(super) async fn adopt_all(dir: &Path) -> (Vec<GatewayProcess>, Vec<OwnedFd>) {
        let (mut adopted, mut listeners) = (Vec::new(), Vec::new());
        for gateway in find_newest_first(dir) {
            match timeout(SURRENDER_TIMEOUT, gateway.surrender()).await {
                Ok(Ok((version, sockets))) if adopted.len() < DRAINING_MAX => {
                    listeners.extend(sockets);
                    if version == VERSION {
                        adopted.push(gateway);
                    }
                }
                // It has just drained, it hangs, or it is one too many.
                _ => drop(gateway.end().await),
            }
        }
        (adopted, listeners)
    }

    async fn surrender(&self) -> io::Result<(u32, Vec<OwnedFd>)> {
        let mut call = self.link.begin(&Order::Surrender, &[]).await?;
        Ok((call.answer().await?, call.take().await?))
    }

    pub(super) async fn end(self) -> io::Result<()> {
        self.process.kill()?;
        self.process.exited().await;
        let _was_never_created = fs::remove_file(&self.socket);
        Ok(())
    }
}

fn find_newest_first(dir: &Path) -> Vec<GatewayProcess> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match connect(&entry.path()) {
            Ok(Some(gateway)) => found.push(gateway),
            Ok(None) => drop(fs::remove_file(entry.path())),
            Err(error) => blixard_util::warn!(%error, "cannot adopt the gateway of an earlier daemon"),
        }
    }
    found.sort_by_key(|(started_ticks, _)| std::cmp::Reverse(*started_ticks));
    found.into_iter().map(|(_, gateway)| gateway).collect()
}

/// Also returns its start time. None if it has ended.
fn connect(socket: &Path) -> io::Result<Option<(u64, GatewayProcess)>> {
    let Some((pid, ticks)) = identity(socket) else { return Ok(None) };
    // After a reboot, only the socket can tell: another process may have the pid and the start time.
    let link = match by_short_path(socket, Link::connect) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(None),
        connected => Arc::new(connected?),
    };
    let Some(process) = Process::open(pid, ticks)? else { return Ok(None) };
    Ok(Some((ticks, GatewayProcess { link, process, socket: socket.to_owned() })))
}

fn identity(socket: &Path) -> Option<(u32, u64)> {
    let (pid, ticks) = socket.file_name()?.to_str()?.split_once('-')?;
    Some((pid.parse().ok()?, ticks.parse().ok()?))
}

/// A socket's address has room for only 107 bytes.
fn by_short_path<T>(socket: &Path, open: fn(&Path) -> io::Result<T>) -> io::Result<T> {
    let (dir, name) = socket.parent().zip(socket.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let dir = File::open(dir)?;
    open(&Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name))
}
