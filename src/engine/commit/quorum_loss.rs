//! A circuit breaker for users' requests while the cluster has no quorum.
//!
//! Without it, each write waits for its own timeout. The kernel lets one writer into a FUSE file at a time, and the
//! others cannot be killed while they queue, so their timeouts would add up. The agent's entries, above all lease
//! renewals, are never refused here: they are the probes.

use super::view::View;
use blixard_engine_log::Log;
use blixard_text::Refusal;
use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// How long appends must have made no progress before requests are refused: several elections.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The start of the first append since the last one that committed. None if there was none.
#[derive(Debug, Default)]
pub(crate) struct QuorumLossDetector(Mutex<Option<Instant>>);

impl QuorumLossDetector {
    fn stalled_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock()
    }

    pub(crate) fn append_started(&self) {
        self.stalled_since().get_or_insert_with(Instant::now);
    }

    pub(crate) fn append_committed(&self) {
        *self.stalled_since() = None;
    }

    /// Fails with EAGAIN if the log has no quorum, and nothing has been committed or applied for a long time despite
    /// an attempt. It succeeds again as soon as the log reports a quorum.
    pub(crate) fn check(&self, log: &dyn Log, view: &View) -> Result<(), Refusal> {
        let stalled = self.stalled_since().map(|since| since.elapsed()).unwrap_or_default();
        if stalled < STALL_TIMEOUT || view.age() < STALL_TIMEOUT || log.health().quorum {
            return Ok(());
        }
        Err(Refusal::again(format!(
            "busy: no quorum: this node has not reached a majority of the voters for {} s; nothing was written",
            stalled.min(view.age()).as_secs()
        )))
    }
}
