//! Decides which of the host's tracked TCP connections keep a VM awake.
//!
//! The kernel keeps an entry for five days after its ends have gone, so an entry alone proves nothing.

use super::activity::{CHECK_HINT, check_interval};
use crate::AgentShared;
use blixard_engine_host::ServiceMode;
use blixard_engine_host::net::{Connection, ConnectionState, tcp_connections};
use blixard_engine_state::{State, Vm, VmId};
use blixard_util::blocking;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Without data for this long, an outgoing connection is taken for one in a pool, and not for a slow request.
const OUTGOING_SILENCE_MAX: Duration = Duration::from_secs(5 * 60);
/// Without a packet for this long, a client is taken to be gone. TCP's default keepalive comes after two hours.
const INCOMING_SILENCE_MAX: Duration = Duration::from_secs(3 * 3_600);

#[derive(Clone)]
pub(super) struct Sample {
    taken: Instant,
    connections: Arc<[Connection]>,
}

/// The last sample of the host's connections, which all its VMs share.
#[derive(Default)]
pub(super) struct HostConnections(Mutex<Option<Sample>>);

impl HostConnections {
    pub(super) async fn sample(&self, shared: &AgentShared, age_max: Duration) -> Sample {
        let mut last = self.0.lock().await;
        match &*last {
            Some(sample) if sample.taken.elapsed() < age_max => sample.clone(),
            _ if !matches!(shared.host.services, ServiceMode::Bridged(_)) => {
                Sample { taken: Instant::now(), connections: Arc::default() }
            }
            _ => {
                // A kernel without the table publishes no ports.
                let connections = blocking::run(|| tcp_connections().unwrap_or_default()).await.unwrap_or_default();
                last.insert(Sample { taken: Instant::now(), connections: connections.into() }).clone()
            }
        }
    }
}

/// A VM, and its generation.
type VmRun = (VmId, u64);

/// What the earlier samples have shown of a connection.
#[derive(Clone, Copy)]
struct Known {
    payload: Option<i128>,
    /// The time since its last data.
    without_data: Duration,
    /// The VM that had the client's address at the last data.
    client: Option<VmRun>,
}

/// The connections of one run of a VM.
pub(super) struct VmConnections {
    /// When the previous sample was taken.
    sampled: Instant,
    /// The age of the run at that time.
    uptime: Duration,
    /// The time between the checks that may use a connection.
    check_interval: Option<Duration>,
    /// By client and destination.
    known: BTreeMap<(SocketAddr, SocketAddr), Known>,
}

impl VmConnections {
    pub(super) fn new(uptime: Duration) -> VmConnections {
        VmConnections { sampled: Instant::now(), uptime, check_interval: None, known: BTreeMap::new() }
    }

    /// Describes the connections that count as use.
    pub(super) fn update(&mut self, state: &State, vm: &Vm, sample: &Sample) -> Vec<String> {
        let addresses = Vec::from_iter(vm.nics().map(|(_, nic)| nic.ip));
        self.check_interval = check_interval(vm);
        self.judge(&addresses, sample, |address| holder_of(state, address), |run| is_running(state, run))
    }

    fn judge(
        &mut self,
        addresses: &[IpAddr],
        sample: &Sample,
        holder_of: impl Fn(IpAddr) -> Option<VmRun>,
        is_running: impl Fn(VmRun) -> bool,
    ) -> Vec<String> {
        let interval = sample.taken.saturating_duration_since(self.sampled);
        self.sampled += interval;
        self.uptime += interval;
        let earlier = std::mem::take(&mut self.known);
        let mut uses = Vec::new();
        for connection in &*sample.connections {
            let is_incoming = addresses.contains(&connection.server.ip());
            if !is_incoming && !addresses.contains(&connection.client.ip()) {
                continue;
            }
            let key = (connection.client, connection.destination);
            let before = earlier.get(&key);
            let mut known = match before {
                Some(before) if !has_new_data(connection, before, interval) => {
                    Known { without_data: before.without_data + interval, ..*before }
                }
                _ => {
                    Known { payload: None, without_data: connection.silence, client: holder_of(connection.client.ip()) }
                }
            };
            known.payload = connection.payload;
            self.known.insert(key, known);
            if connection.silence > self.uptime {
                // It is from an earlier run, or from an earlier VM with this address.
                continue;
            }
            if is_incoming && has_client(connection, before.is_none()) && known.client.is_none_or(&is_running) {
                uses.push(format!("a connection from {} to port {}", connection.client.ip(), connection.server.port()));
            }
            let may_be_working =
                connection.state != ConnectionState::Closed && known.without_data < OUTGOING_SILENCE_MAX;
            if !is_incoming && may_be_working {
                // A connection that has been silent through a round of checks is not theirs.
                let may_be_for_check = self.check_interval.is_some_and(|every| known.without_data <= every + interval);
                let hint = if may_be_for_check { CHECK_HINT } else { "" };
                uses.push(format!("its connection to {}{hint}", connection.destination));
            }
        }
        uses
    }
}

fn has_new_data(connection: &Connection, before: &Known, interval: Duration) -> bool {
    match connection.payload {
        Some(_) => connection.payload > before.payload,
        // Without counters, a keepalive looks like data.
        None => connection.silence < interval,
    }
}

/// True for a new client of a published port, and for a connection that has stayed open. A health check is neither.
fn has_client(connection: &Connection, is_new: bool) -> bool {
    if connection.silence >= INCOMING_SILENCE_MAX {
        return false;
    }
    if is_new { connection.server != connection.destination } else { connection.state == ConnectionState::Open }
}

fn holder_of(state: &State, address: IpAddr) -> Option<VmRun> {
    let lease = state.ipam.pools().find_map(|pool| pool.lease_of(address))?;
    state.vms.get(VmId(lease.holder)).map(|vm| (vm.id, vm.power.generation()))
}

fn is_running(state: &State, (id, generation): VmRun) -> bool {
    state.vms.get(id).is_some_and(|vm| vm.power.is_active() && vm.power.generation() == generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "10.42.0.2";
    const APP: &str = "10.42.0.3";
    const HOUR: u64 = 3_600;

    fn connection(client: &str, server: &str, silence_s: u64, payload: Option<i128>) -> Connection {
        let client = SocketAddr::new(client.parse().unwrap(), 40_000);
        let server = SocketAddr::new(server.parse().unwrap(), 443);
        let silence = Duration::from_secs(silence_s);
        Connection { client, destination: server, server, state: ConnectionState::Open, silence, payload }
    }

    /// The uses in a sample that is taken `after_s` later. `app` is the generation of the VM at `APP`, if it runs.
    fn uses(vm: &mut VmConnections, after_s: u64, connection: Connection, app: Option<u64>) -> Vec<String> {
        let sample = Sample { taken: vm.sampled + Duration::from_secs(after_s), connections: [connection].into() };
        let holder_of = |address: IpAddr| (address.to_string() == APP).then_some((VmId(3), app.unwrap_or(1)));
        vm.judge(&[OWN.parse().unwrap()], &sample, holder_of, |(_, generation)| Some(generation) == app)
    }

    #[test]
    fn an_outgoing_connection_counts_until_it_has_had_no_data_for_five_minutes() {
        let mut vm = VmConnections::new(Duration::ZERO);
        let to_api = |silence_s, payload| connection(OWN, "192.0.2.1", silence_s, payload);
        let diverted = Connection { server: "10.42.0.1:61002".parse().unwrap(), ..to_api(0, Some(90)) };
        assert_eq!(uses(&mut vm, 5, diverted, None), ["its connection to 192.0.2.1:443"]);
        let half_closed = Connection { state: ConnectionState::HalfClosed, ..to_api(50, Some(90)) };
        assert_eq!(uses(&mut vm, 290, half_closed, None).len(), 1);
        assert!(uses(&mut vm, 10, to_api(0, Some(90)), None).is_empty(), "a keepalive is no data");
        assert_eq!(uses(&mut vm, 5, to_api(0, Some(91)), None).len(), 1);
        assert!(
            uses(&mut vm, 5, Connection { state: ConnectionState::Closed, ..to_api(0, Some(99)) }, None).is_empty()
        );

        let mut without_counters = VmConnections::new(Duration::from_secs(HOUR));
        assert!(uses(&mut without_counters, 5, to_api(300, None), None).is_empty());
        assert_eq!(uses(&mut without_counters, 5, to_api(2, None), None).len(), 1);
    }

    #[test]
    fn a_connection_with_data_at_every_check_points_to_the_check() {
        let mut vm = VmConnections::new(Duration::ZERO);
        vm.check_interval = Some(Duration::from_secs(10));
        let mut sample = |payload| uses(&mut vm, 5, connection(OWN, "10.42.0.9", 0, Some(payload)), None).concat();
        for payload in [1, 1, 2, 2, 3, 3, 3, 3] {
            assert_eq!(sample(payload), format!("its connection to 10.42.0.9:443{CHECK_HINT}"));
        }
        assert_eq!(sample(3), "its connection to 10.42.0.9:443");
    }

    #[test]
    fn a_client_counts_only_while_its_vm_runs() {
        let mut vm = VmConnections::new(Duration::ZERO);
        let pooled = |payload| connection(APP, OWN, 0, Some(payload));
        assert!(uses(&mut vm, 5, pooled(1), Some(1)).is_empty(), "it may be a health check");
        assert_eq!(uses(&mut vm, 5, pooled(1), Some(1)), ["a connection from 10.42.0.3 to port 443"]);
        assert!(uses(&mut vm, 5, pooled(1), None).is_empty(), "it sleeps");
        assert!(uses(&mut vm, 5, pooled(1), Some(2)).is_empty(), "it may have booted again");
        assert_eq!(uses(&mut vm, 5, pooled(2), Some(2)).len(), 1, "it has woken");
    }

    #[test]
    fn a_silent_client_counts_for_three_hours_and_only_in_its_own_run() {
        let silent = |silence_s| connection("192.0.2.1", OWN, silence_s, None);
        let mut vm = VmConnections::new(Duration::ZERO);
        uses(&mut vm, 5, silent(1), None);
        assert_eq!(uses(&mut vm, 2 * HOUR, silent(2 * HOUR), None).len(), 1);
        assert!(uses(&mut vm, HOUR, silent(3 * HOUR), None).is_empty());

        let mut successor = VmConnections::new(Duration::ZERO);
        for silence_s in [6, 11] {
            assert!(uses(&mut successor, 5, silent(silence_s), None).is_empty());
        }
    }
}
