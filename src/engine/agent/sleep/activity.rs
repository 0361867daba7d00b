//! The kinds of use that do not pass the daemon, and so have to be measured.

use crate::AgentShared;
use crate::health::probe::Target;
use blixard_engine_host::ServiceMode;
use blixard_engine_host::net::{Connection, tcp_connections};
use blixard_engine_state::{HealthCheck, Vm};
use blixard_util::blocking;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// It misses neither a row of `usage` nor a closed connection.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
// Timers, ARP and health checks stay below these.
const BUSY_CPU_PERMILLE: u64 = 100;
const BUSY_DISK_BYTES_PER_SECOND: u64 = 256 << 10;
const BUSY_NETWORK_BYTES_PER_SECOND: u64 = 16 << 10;

/// Only the guest knows: its descriptor outlasts a migration or a restart of the daemon, and the host's does not.
const FIND_AWAKE_FILE: &str = "ls -l /proc/[0-9]*/fd 2>/dev/null | grep -q ' /n/blixard/.*/awake'";
const FIND_TIMEOUT_MS: u64 = 30_000;

pub(super) fn is_busy(shared: &AgentShared, vm: &Vm) -> bool {
    let Some(row) = shared.usage.of_vm(vm.id).pop() else { return false };
    let [_resident, read, written, received, sent, _used] = row.amounts();
    // The first row of a run has no rates.
    row.cpu_permille().is_none_or(|cpu| cpu >= BUSY_CPU_PERMILLE)
        || read.max(written) >= Some(BUSY_DISK_BYTES_PER_SECOND)
        || received.max(sent) >= Some(BUSY_NETWORK_BYTES_PER_SECOND)
}

pub(super) async fn holds_awake_file(shared: &AgentShared, vm: &Vm) -> bool {
    let Some(instance) = shared.instances.get(vm.id).filter(|_| vm.spec.has_tree() && vm.run.guest_ready) else {
        return false;
    };
    let guest = Target { instance, route: &Err("unused"), image_check: None, timeout_ms: FIND_TIMEOUT_MS };
    guest.run_round(&[HealthCheck::Exec { command: FIND_AWAKE_FILE.into() }]).await.is_ok()
}

/// The last sample of the host's connections, which all its VMs share.
#[derive(Default)]
pub(super) struct Connections(Mutex<Option<(Instant, Arc<[Connection]>)>>);

impl Connections {
    pub(super) async fn sample(&self, shared: &AgentShared, age_max: Duration) -> Arc<[Connection]> {
        let mut last = self.0.lock().await;
        match &*last {
            Some((taken, connections)) if taken.elapsed() < age_max => connections.clone(),
            _ if !matches!(shared.host.services, ServiceMode::Bridged(_)) => Arc::default(),
            _ => {
                // A kernel without the table publishes no ports.
                let connections = blocking::run(|| tcp_connections().unwrap_or_default()).await.unwrap_or_default();
                last.insert((Instant::now(), connections.into())).1.clone()
            }
        }
    }
}

/// The clients that a VM had in the previous sample.
#[derive(Default)]
pub(super) struct Clients(BTreeSet<SocketAddr>);

impl Clients {
    /// True if a published port has had a new client, or a connection has stayed open. A health check does neither.
    pub(super) fn update(&mut self, vm: &Vm, connections: &[Connection]) -> bool {
        let known = std::mem::take(&mut self.0);
        let mut is_used = false;
        for connection in connections.iter().filter(|connection| Some(connection.server.ip()) == vm.ip) {
            is_used |= if known.contains(&connection.client) { connection.is_open } else { connection.is_forwarded };
            self.0.insert(connection.client);
        }
        is_used
    }
}
