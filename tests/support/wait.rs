//! Waiting, with a timeout that fails the test and names what was awaited.

use std::fmt::{self, Display};
use std::time::{Duration, Instant};

/// Only a failing test waits this long. It is enough for an emulated guest to boot on a busy machine, and less than
/// nextest's own limit, so that the test can report and clean up.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A long wait polls less often, because its probes take the CPU from the guest that it waits for.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Polls until the condition holds.
#[track_caller]
pub fn wait_for(what: impl Display, mut condition: impl FnMut() -> bool) {
    wait_for_some(what, || condition().then_some(()));
}

/// Polls until the probe returns a value.
#[track_caller]
pub fn wait_for_some<T>(what: impl Display, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(started.elapsed() < TEST_TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep((started.elapsed() / 20).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

/// Polls until the condition holds, on tokio's clock, which may be paused.
pub async fn wait_for_async(what: impl Display, mut condition: impl FnMut() -> bool) {
    with_timeout(what, async {
        while !condition() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

/// Awaits the future, on tokio's clock, which may be paused.
pub async fn with_timeout<T>(what: impl Display, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// A description that is computed only at the timeout, so that it can include a log or the last state:
/// `wait_for(Lazy(|| format!("a leader; log:\n{}", node.log_text())), ..)`.
pub struct Lazy<F: Fn() -> String>(pub F);

impl<F: Fn() -> String> Display for Lazy<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0())
    }
}
