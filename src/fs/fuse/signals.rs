//! Decides whether a signal ends a blocked request.
//!
//! FUSE_INTERRUPT does not name the signal, so the pending ones are read from /proc. The kernel sends it only once for
//! each request, and not again even for SIGKILL. A request that goes on must therefore poll for further signals.

use rustix::process::Signal;
use std::time::Duration;

/// Too short for a user to notice after Ctrl-C.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Programs handle these with SA_RESTART and do not expect EINTR, but FUSE cannot have a system call restarted.
const NOTICES: u64 = bit(Signal::CHILD) | bit(Signal::WINCH);

const fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// Resolves when a signal must end the read of a thread that has been interrupted.
pub(super) async fn ending_read(thread: u32) {
    while ThreadStatus::of(thread).is_some_and(|status| status.may_go_on_reading()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resolves when a thread that has been interrupted is being killed.
pub(super) async fn fatal(thread: u32) {
    while let Some(status) = ThreadStatus::of(thread) {
        // The kernel turns a fatal signal into SIGKILL for each thread.
        if status.pending & bit(Signal::KILL) != 0 {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

struct ThreadStatus {
    id: u32,
    main_thread: u32,
    /// The signals that the thread would get if its system call returned.
    pending: u64,
    /// The signals that have a handler.
    caught: u64,
    is_stopped: bool,
}

impl ThreadStatus {
    /// `None` if the thread cannot be inspected, for example because it is in an outer pid namespace.
    fn of(id: u32) -> Option<ThreadStatus> {
        let bytes = std::fs::read(format!("/proc/{id}/status")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let field = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        let mask = |key: &str| u64::from_str_radix(field(key)?, 16).ok();
        Some(ThreadStatus {
            id,
            main_thread: field("Tgid:")?.parse().ok()?,
            pending: (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")?,
            caught: mask("SigCgt:")?,
            is_stopped: field("State:")?.starts_with(['T', 't']),
        })
    }

    fn may_go_on_reading(&self) -> bool {
        if self.pending != 0 {
            return self.pending & !NOTICES == 0;
        }
        // Another thread has taken the signal. It may have been any, and a main thread must get to act on it.
        if self.id == self.main_thread || self.caught & NOTICES == 0 {
            return false;
        }
        // A worker was woken by chance, unless its whole process is being stopped.
        ThreadStatus::of(self.main_thread).is_some_and(|main| !main.is_stopped)
    }
}
