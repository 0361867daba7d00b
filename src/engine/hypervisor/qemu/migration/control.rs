//! The QMP operations that both sides of a migration use.

use super::writeback::FLUSH_TIMEOUT;
use crate::HypervisorError;
use crate::qemu::qmp::{Monitor, QmpEvent};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::broadcast;

/// The names under which QEMU holds the sockets until a command takes them.
pub(super) const MEMORY_FD: &str = "migration-memory";
pub(super) const DISK_FD: &str = "migration-disk";
/// The name of the target's NBD export.
pub(super) const EXPORT: &str = "disk";
/// How often byte counts are sampled. QEMU has events only for changes of state.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A monitor, and its events since the transfer started.
pub(super) struct Control<'m> {
    pub(super) monitor: &'m Monitor,
    events: broadcast::Receiver<QmpEvent>,
}

impl Control<'_> {
    pub(super) fn new(monitor: &Monitor) -> Control<'_> {
        Control { monitor, events: monitor.events() }
    }

    /// The timeout is long, because QEMU does not respond while it flushes the disks of a guest that it has stopped.
    pub(super) async fn execute(&self, command: &'static str, arguments: Value) -> Result<Value, HypervisorError> {
        self.monitor.execute_within(FLUSH_TIMEOUT, command, arguments).await
    }

    pub(super) async fn query(&self, command: &'static str) -> Result<Value, HypervisorError> {
        self.execute(command, json!({})).await
    }

    pub(super) async fn set_capabilities(&self, states: &[(&str, bool)]) -> Result<(), HypervisorError> {
        let list: Vec<Value> = states.iter().map(|(name, state)| json!({"capability": name, "state": state})).collect();
        self.execute("migrate-set-capabilities", json!({"capabilities": list})).await.map(drop)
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

/// The number at this JSON pointer, or 0.
pub(super) fn number(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}
