//! The QMP operations that both sides of a migration use.

use super::writeback::FLUSH_TIMEOUT;
use crate::HypervisorError;
use crate::qemu::qmp::{self, Monitor, QmpEvent};
use std::time::Duration;
use tokio::sync::broadcast;

/// The names under which QEMU holds the sockets until a command takes them.
pub(super) const MEMORY_FD: &str = "migration-memory";
pub(super) const DISK_FD: &str = "migration-disk";
/// How often byte counts are sampled. QEMU has events only for changes of state.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A monitor, and its events since the transfer started.
pub(super) struct Control<'m> {
    pub(super) monitor: &'m Monitor,
    pub(super) timeout: Duration,
    events: broadcast::Receiver<QmpEvent>,
}

impl Control<'_> {
    pub(super) fn new(monitor: &Monitor) -> Control<'_> {
        Control { monitor, timeout: FLUSH_TIMEOUT, events: monitor.events() }
    }

    /// The timeout is long, because QEMU does not respond while it flushes the disks of a guest that it has stopped.
    pub(super) async fn execute<C: qmp::Command>(&self, command: C) -> Result<C::Reply, HypervisorError> {
        self.monitor.execute_within(self.timeout, command).await
    }

    pub(super) async fn set_capabilities(&self, states: &[(&str, bool)]) -> Result<(), HypervisorError> {
        let list = states.iter().map(|&(capability, state)| qmp::Capability { capability, state }).collect();
        self.execute(qmp::MigrateSetCapabilities { capabilities: list }).await.map(drop)
    }

    /// Waits for an event, for QEMU's exit, or for the next sample.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            _ = self.events.recv() => {}
            _ = self.monitor.closed() => {}
            () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
        }
        // The caller's next query covers the events that are queued.
        self.events = self.events.resubscribe();
    }
}
