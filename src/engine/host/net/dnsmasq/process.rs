//! dnsmasq's processes. They are unprivileged, and outlive the daemon.

use super::config::INTERFACE_OPTION;
use crate::net::names::Names;
use crate::process::command_line::command_line;
use crate::process::{Process, sees_same_dir, start_ticks};
use crate::{GUEST_UID_BASE, HostError};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// dnsmasq's uid and gid. No guest or job has it.
pub(super) const UID: u32 = GUEST_UID_BASE - 1;
const START_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a process despite pid reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsmasqId {
    pub pid: u32,
    start_ticks: u64,
}

/// A running dnsmasq. Dropping it leaves the process alone.
#[derive(Debug)]
pub(super) struct Dnsmasq {
    pub(super) id: DnsmasqId,
    process: Process,
}

impl Dnsmasq {
    /// Starts dnsmasq and waits until it is serving. If this fails or is cancelled, the process may stay.
    pub(super) async fn start(arguments: &[String], capabilities: &str) -> Result<Dnsmasq, HostError> {
        let failed = |error: io::Error| HostError::io("cannot run dnsmasq", error);
        let spawned = command(arguments, capabilities)?.spawn();
        let mut child = spawned.map_err(|error| HostError::io("cannot run setpriv for dnsmasq", error))?;
        let started = timeout(START_TIMEOUT, await_start(&mut child)).await;
        started.map_err(|_| HostError(format!("dnsmasq did not start within {}s", START_TIMEOUT.as_secs())))??;
        let has_exited = || HostError("dnsmasq exited without a message".to_owned());
        let pid = child.id().ok_or_else(has_exited)?;
        let start_ticks = start_ticks(pid).map_err(failed)?.ok_or_else(has_exited)?;
        Dnsmasq::open(DnsmasqId { pid, start_ticks }).map_err(failed)?.ok_or_else(has_exited)
    }

    /// None if it has exited.
    pub(super) fn open(id: DnsmasqId) -> io::Result<Option<Dnsmasq>> {
        Ok(Process::open(id.pid, id.start_ticks)?.map(|process| Dnsmasq { id, process }))
    }

    /// True if an upgrade has replaced its program or one of its libraries.
    pub(super) fn is_outdated(&self) -> bool {
        std::fs::read_to_string(format!("/proc/{}/maps", self.id.pid)).is_ok_and(|maps| runs_deleted_code(&maps))
    }

    /// Makes dnsmasq reread its hosts files.
    pub(super) fn reload(&self) {
        self.signal(Signal::HUP);
    }

    pub(super) async fn exited(&self) {
        self.process.exited().await;
    }

    /// Unlike SIGKILL, SIGTERM also ends the children that serve DNS over TCP.
    pub(super) async fn stop(self) {
        for signal in [Signal::TERM, Signal::KILL] {
            self.signal(signal);
            if timeout(EXIT_TIMEOUT, self.exited()).await.is_ok() {
                return;
            }
        }
        blixard_util::warn!(pid = self.id.pid, "dnsmasq was killed, but has not exited");
    }

    fn signal(&self, signal: Signal) {
        if let Err(error) = self.process.signal(signal) {
            blixard_util::warn!(%error, "cannot signal dnsmasq");
        }
    }
}

/// The dnsmasq processes of this node, each with its pool. It needs no record, so it also finds a process whose daemon
/// died while starting it. Blocks.
pub fn dnsmasq_processes(names: &Names) -> io::Result<Vec<(u64, DnsmasqId)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        // Any process can claim the arguments, but not the uid.
        if !entry.metadata().is_ok_and(|process| process.uid() == UID) {
            continue;
        }
        // Read first, so that a process which takes over the pid afterwards does not match.
        let Some(start_ticks) = start_ticks(pid)? else { continue };
        let Some(pool) = pool_in(names, &command_line(pid)?.unwrap_or_default()) else { continue };
        // A node in a container may have the same data directory, and so the same names.
        if sees_same_dir(pid, Path::new("/run")) {
            found.push((pool, DnsmasqId { pid, start_ticks }));
        }
    }
    Ok(found)
}

/// `maps` has lines of `ADDRESSES PERMISSIONS OFFSET DEVICE INODE PATH`; see proc_pid_maps(5).
fn runs_deleted_code(maps: &str) -> bool {
    let is_code = |line: &&str| line.split(' ').nth(1).is_some_and(|permissions| permissions.contains('x'));
    maps.lines().filter(is_code).any(|line| line.ends_with(" (deleted)"))
}

fn pool_in(names: &Names, command_line: &[u8]) -> Option<u64> {
    let line = String::from_utf8_lossy(command_line);
    let bridge = line.split('\0').find_map(|word| word.strip_prefix(INTERFACE_OPTION))?;
    names.pool_of_bridge(bridge)
}

/// dnsmasq could drop its privileges itself, but would read its files and open its sockets as root.
fn command(arguments: &[String], capabilities: &str) -> Result<Command, HostError> {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={UID}"), format!("--regid={UID}")]);
    command.args(["inh-caps", "ambient-caps", "bounding-set"].map(|set| format!("--{set}={capabilities}")));
    command.args(["--clear-groups", "--no-new-privs"]).arg(find_dnsmasq()?).args(arguments);
    // Its own process group keeps a terminal's signals away.
    command.env("LC_ALL", "C").current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    Ok(command)
}

fn find_dnsmasq() -> Result<PathBuf, HostError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|directory| directory.join("dnsmasq")).find(|file| file.is_file());
    found.ok_or_else(|| HostError("dnsmasq was not found: apt-get install dnsmasq-base".to_owned()))
}

/// dnsmasq closes its stderr once its sockets are bound and its signal handlers are installed.
async fn await_start(child: &mut Child) -> Result<(), HostError> {
    let mut stderr = child.stderr.take().ok_or_else(|| HostError("dnsmasq has no stderr".to_owned()))?;
    let mut output = Vec::new();
    stderr.read_to_end(&mut output).await.map_err(|error| HostError::io("cannot read from dnsmasq", error))?;
    let text = String::from_utf8_lossy(&output).into_owned();
    let Some(reason) = text.lines().rfind(|line| !line.is_empty()) else { return Ok(()) };
    // The text may also be a warning of the dynamic linker.
    if timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
        return Ok(());
    }
    Err(HostError(reason.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_library_is_outdated_code_but_a_deleted_data_file_is_not() {
        assert!(runs_deleted_code("7f00-7f10 r-xp 00026000 fe:00 1317   /usr/lib/libc.so.6 (deleted)\n"));
        assert!(!runs_deleted_code("7f00-7f10 r--s 00000000 fe:00 1317   /var/cache/nscd/hosts (deleted)\n"));
        assert!(!runs_deleted_code("7f00-7f10 r-xp 00026000 fe:00 1317   /usr/lib/libc.so.6\n"));
    }

    #[test]
    fn a_process_belongs_to_the_node_of_its_bridge() {
        let line = b"/usr/sbin/dnsmasq\0--except-interface=lo\0--interface=bxabcde-p7\0--port=0\0";
        assert_eq!(pool_in(&Names::new("abcde"), line), Some(7));
        assert_eq!(pool_in(&Names::new("fffff"), line), None);
    }
}
