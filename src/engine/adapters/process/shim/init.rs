//! The shim as the first process of its job's pid namespace: whoever's parent has ended is its child, and when it is gone the kernel has ended
//! all others (pid_namespaces(7)).
//!
//! It is root, and so nobody in there can signal it or look into it.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Pid, WaitOptions, WaitStatus, wait};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// Hears of the ends of this process's children: readable when there is one. The signal for that is blocked from then on, in copies of this process,
/// too, which hear of their own here.
///
/// And of SIGTERM, by which a host that shuts down asks all to end: the first process of a namespace would not heed it otherwise.
pub(crate) struct ChildReaper(SignalFd);

impl ChildReaper {
    pub(crate) fn new() -> io::Result<ChildReaper> {
        let signals: SigSet = [Signal::SIGCHLD, Signal::SIGTERM].into_iter().collect();
        signals.thread_block()?;
        Ok(ChildReaper(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?))
    }

    /// Waits for all that have ended, and says how.
    ///
    /// # Errors
    /// This process is to end.
    pub(super) fn reap(&self) -> io::Result<Vec<(Pid, WaitStatus)>> {
        while let Some(signal) = self.0.read_signal()? {
            if signal.ssi_signo == Signal::SIGTERM as u32 {
                return Err(io::Error::other("it was told to end"));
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

/// SIGTERM to all others of the namespace. Who is stopped is to hear it, too.
pub(super) fn terminate_all() -> io::Result<()> {
    signal_all(Signal::SIGTERM)?;
    signal_all(Signal::SIGCONT)
}

/// SIGKILL to all others of the namespace: nobody of them can make another one after that.
pub(super) fn kill_all() -> io::Result<()> {
    signal_all(Signal::SIGKILL)
}

/// The same, and returns when they are gone.
pub(super) fn kill_and_reap_all() -> io::Result<()> {
    kill_all()?;
    wait_all(WaitOptions::empty()).map(drop)
}

fn signal_all(signal: Signal) -> io::Result<()> {
    // Of another one all would be all of the host.
    if std::process::id() != 1 {
        return Err(io::Error::other("this process is not the first of its namespace"));
    }
    match kill(nix::unistd::Pid::from_raw(-1), signal) {
        // There is no other.
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Waits for children until there is none, or none for which it need not be waited.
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
