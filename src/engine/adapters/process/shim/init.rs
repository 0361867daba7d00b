//! The shim's duties as init (PID 1) of the job's PID namespace. It reaps orphans, and when it exits the kernel kills
//! all other processes in the namespace (pid_namespaces(7)).
//!
//! It runs as root, so the job can neither signal nor inspect it.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Pid, WaitOptions, WaitStatus, wait};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// A signalfd that becomes readable when a child exits. SIGCHLD stays blocked, also in forks of this process, which
/// read their own signals from the same descriptor.
///
/// It also receives SIGTERM, which the host sends at shutdown and which a namespace's init would otherwise ignore.
pub(crate) struct ChildReaper(SignalFd);

impl ChildReaper {
    pub(crate) fn new() -> io::Result<ChildReaper> {
        let signals: SigSet = [Signal::SIGCHLD, Signal::SIGTERM].into_iter().collect();
        signals.thread_block()?;
        Ok(ChildReaper(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?))
    }

    /// Reaps all exited children and returns their statuses. Fails if SIGTERM was received; the process should then
    /// exit.
    pub(super) fn reap(&self) -> io::Result<Vec<(Pid, WaitStatus)>> {
        while let Some(signal) = self.0.read_signal()? {
            if signal.ssi_signo == Signal::SIGTERM as u32 {
                return Err(io::Error::other("received SIGTERM"));
            }
        }
        wait_all(WaitOptions::NOHANG)
    }
}

impl AsFd for ChildReaper {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Sends SIGTERM to all other processes in the namespace, and SIGCONT so that stopped ones handle it.
pub(super) fn terminate_all() -> io::Result<()> {
    signal_all(Signal::SIGTERM)?;
    signal_all(Signal::SIGCONT)
}

/// Sends SIGKILL to all other processes in the namespace. None of them can fork after that.
pub(super) fn kill_all() -> io::Result<()> {
    signal_all(Signal::SIGKILL)
}

/// Like [`kill_all`], and reaps them. Returns how many it has killed, without those that were ending anyway.
pub(super) fn kill_and_reap_all() -> io::Result<usize> {
    kill_all()?;
    let reaped = wait_all(WaitOptions::empty())?;
    Ok(reaped.iter().filter(|(_, status)| status.terminating_signal() == Some(Signal::SIGKILL as i32)).count())
}

fn signal_all(signal: Signal) -> io::Result<()> {
    // From any other process, kill(-1) would signal the whole host.
    if std::process::id() != 1 {
        return Err(io::Error::other("this process is not PID 1 of its namespace"));
    }
    match kill(nix::unistd::Pid::from_raw(-1), signal) {
        // ESRCH: there are no other processes.
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reaps children until none remain or, with NOHANG, until none has exited.
fn wait_all(options: WaitOptions) -> io::Result<Vec<(Pid, WaitStatus)>> {
    let mut all = Vec::new();
    loop {
        match wait(options) {
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(all),
            Ok(Some(ended)) => all.push(ended),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
