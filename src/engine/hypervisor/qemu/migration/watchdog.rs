//! The deadline on a transfer's progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Measures how long expected progress has been missing. It counts ticks instead of reading the clock, so that a daemon
/// that was not scheduled for a while first catches up with its sockets.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    idle_seconds: AtomicU64,
    is_armed: AtomicBool,
}

impl Watchdog {
    pub(super) fn armed() -> Watchdog {
        Watchdog { is_armed: AtomicBool::new(true), ..Watchdog::default() }
    }

    pub(super) fn reset(&self) {
        self.idle_seconds.store(0, Relaxed);
    }

    /// Also resets it.
    pub(super) fn set_armed(&self, is_armed: bool) {
        self.is_armed.store(is_armed, Relaxed);
        self.reset();
    }

    /// Resolves when it has been armed for `limit` without a reset.
    pub(super) async fn expired(&self, limit: Duration) {
        while self.idle_seconds.fetch_add(u64::from(self.is_armed.load(Relaxed)), Relaxed) < limit.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn it_expires_only_while_armed_and_idle() {
        let (watchdog, limit) = (Watchdog::default(), Duration::from_secs(10));
        let mut expired = std::pin::pin!(watchdog.expired(limit));
        assert!(timeout(limit * 2, &mut expired).await.is_err());
        watchdog.set_armed(true);
        for _ in 0..4 {
            assert!(timeout(limit / 2, &mut expired).await.is_err());
            watchdog.reset();
        }
        assert!(timeout(limit * 2, &mut expired).await.is_ok());
    }
}
