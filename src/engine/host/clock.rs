//! The clock for leases and fences: `CLOCK_BOOTTIME`, which keeps running while the host is suspended. It cannot be
//! set, but is slewed along with the wall clock.

use async_trait::async_trait;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// A monotonic clock that counts from the host's boot.
#[async_trait]
pub trait BootClock: Send + Sync + 'static {
    fn now_ns(&self) -> u64;

    /// Sleeps until the clock reads at least `at_ns`.
    async fn sleep_until(&self, at_ns: u64) {
        loop {
            match at_ns.saturating_sub(self.now_ns()) {
                0 => return,
                // The runtime's clock can run behind this one, but never ahead of it.
                left_ns => tokio::time::sleep(Duration::from_nanos(left_ns)).await,
            }
        }
    }
}

/// The real `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostClock;

impl BootClock for HostClock {
    fn now_ns(&self) -> u64 {
        let now = clock_gettime(ClockId::Boottime);
        let (s, ns) = (u64::try_from(now.tv_sec).unwrap_or(0), u64::try_from(now.tv_nsec).unwrap_or(0));
        s.saturating_mul(1_000_000_000).saturating_add(ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first field of /proc/uptime is `CLOCK_BOOTTIME` (proc(5)), to a hundredth of a second.
    fn uptime_ns() -> u64 {
        let text = std::fs::read_to_string("/proc/uptime").unwrap();
        let hundredths: u64 = text.split(' ').next().unwrap().replace('.', "").parse().unwrap();
        hundredths * 10_000_000
    }

    #[test]
    fn the_clock_matches_proc_uptime() {
        let (before, now, after) = (uptime_ns(), HostClock.now_ns(), uptime_ns());
        assert!(before <= now && now <= after + 10_000_000, "{before} {now} {after}");
    }

    #[tokio::test]
    async fn sleep_until_waits_for_the_deadline() {
        let at_ns = HostClock.now_ns() + 2_000_000;
        HostClock.sleep_until(at_ns).await;
        assert!(HostClock.now_ns() >= at_ns);
        HostClock.sleep_until(0).await;
    }
}
