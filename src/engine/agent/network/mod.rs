//! Keeps this host's network services in line with the replicated state.
//!
//! One task makes a pass when the state affects this host, when a starting VM requests one, when the host was changed
//! from outside, and after a failure. Requests that arrive during a pass share the next one.

mod desired;
mod overlay;
mod taps;
mod user_mode;

pub(super) use taps::tap_lost;

use crate::AgentOptions;
use crate::gateway::Gateway;
use crate::instances::Instances;
use crate::record::VmRecords;
use blixard_engine::{Engine, PortCheck};
use blixard_engine_host::net::{PortError, Report, ServiceMode, Services, Topology};
use blixard_engine_host::{HostError, HostParts};
use blixard_engine_hypervisor::{HypervisorError, Nic};
use blixard_engine_state::{NodeId, PUBLISHED_PORTS_MAX, PortForward, State, VmId};
use blixard_ipam::Pool;
use blixard_text::host::CLUSTER_DOMAIN;
use blixard_text::{Code, Refusal};
use blixard_util::backoff::Backoff;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use desired::DesiredNetwork;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use user_mode::UserMode;

/// The shortest interval between repairs, so that fighting another program cannot occupy a core.
const REPAIR_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// The network services of this host's guests.
pub(super) struct GuestNetwork {
    engine: Engine,
    host: HostParts,
    instances: Instances,
    records: VmRecords,
    gateway: Arc<Gateway>,
    /// Held by the task while it runs. None if guests are simulated.
    reconciler: Option<Mutex<NetworkReconciler>>,
    /// The number of the latest request for a pass.
    requests: watch::Sender<u64>,
    status: watch::Sender<PassStatus>,
    /// The running VMs whose taps may have been deleted.
    tap_suspects: watch::Sender<BTreeSet<VmId>>,
}

/// The result of the latest pass.
#[derive(Debug, Default)]
struct PassStatus {
    /// The latest request that it covers.
    request: u64,
    report: Report,
    /// The host ports that this node may have bound itself.
    own_ports: BTreeSet<u16>,
}

struct NetworkReconciler {
    desired: DesiredNetwork,
    backend: Backend,
}

enum Backend {
    Bridged(Box<Services>),
    UserMode(UserMode),
}

impl NetworkReconciler {
    async fn pass(&mut self, network: &GuestNetwork) {
        // Read before the state, which then includes the VM of every request so far.
        let request = *network.requests.borrow();
        self.desired.update(network.engine.state());
        let DesiredNetwork { topology, names, .. } = &self.desired;
        let report = match &mut self.backend {
            Backend::Bridged(services) => {
                let report = services.apply(topology, names).await;
                network.gateway.set_vms(services.entrances());
                report
            }
            Backend::UserMode(user_mode) => user_mode.apply(&network.instances, topology).await,
        };
        let publishers = topology.guests.values().chain(topology.sleepers.values());
        let own_ports = publishers.flat_map(|guest| &guest.ports).map(|port| port.host.port()).collect();
        network.status.send_modify(|status| {
            for warning in report.warnings.iter().filter(|warning| !status.report.warnings.contains(warning)) {
                blixard_util::warn!("{warning}");
            }
            *status = PassStatus { request, report, own_ports };
        });
    }

    async fn disturbed(&mut self) {
        match &mut self.backend {
            Backend::Bridged(services) => services.disturbed().await,
            Backend::UserMode(_) => std::future::pending().await,
        }
    }
}

impl GuestNetwork {
    pub(super) fn new(
        engine: Engine,
        host: HostParts,
        instances: Instances,
        records: VmRecords,
        gateway: Arc<Gateway>,
        options: &AgentOptions,
    ) -> GuestNetwork {
        let backend = match &host.services {
            ServiceMode::Off => None,
            ServiceMode::UserMode => Some(Backend::UserMode(UserMode::default())),
            ServiceMode::Bridged(bridged) => {
                Some(Backend::Bridged(Box::new(Services::new(bridged, &options.data_dir))))
            }
        };
        GuestNetwork {
            engine,
            host,
            instances,
            records,
            gateway,
            reconciler: backend
                .map(|backend| Mutex::new(NetworkReconciler { desired: DesiredNetwork::new(options.node), backend })),
            requests: watch::Sender::new(0),
            status: watch::Sender::new(PassStatus::default()),
            tap_suspects: watch::Sender::default(),
        }
    }

    /// Requests a pass, and returns the request's number.
    fn request_pass(&self) -> u64 {
        self.requests.send_modify(|request| *request += 1);
        *self.requests.borrow()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.status.borrow().report.warnings.clone()
    }
}

impl PortCheck for GuestNetwork {
    fn check(&self, forward: &PortForward, network: IpAddr, probe: bool) -> Result<(), Refusal> {
        let checked = desired::ports(forward, network).take(PUBLISHED_PORTS_MAX).try_for_each(|port| {
            port.check_family(network)?;
            let is_own = self.status.borrow().own_ports.contains(&port.host.port());
            if probe && self.reconciler.is_some() && !is_own { port.reserve().map(drop) } else { Ok(()) }
        });
        checked.map_err(|error| {
            let code = match error {
                PortError::InUse(_) => Code::Exists,
                PortError::NotLocal(_) | PortError::Unroutable(_) => Code::Invalid,
                PortError::Denied(_) => Code::Denied,
                PortError::Other(..) => Code::Fault,
            };
            Refusal::new(code, format!("publish={forward}: {error}"))
        })
    }
}

/// The network that this state calls for on a node.
pub(super) fn topology(node: NodeId, state: Arc<State>) -> Topology {
    let mut desired = DesiredNetwork::new(node);
    desired.update(state);
    desired.topology
}

/// Starts the task.
pub(super) fn start(network: &Arc<GuestNetwork>, supervisor: &Supervisor) -> Result<(), String> {
    if network.reconciler.is_none() {
        return Ok(());
    }
    let weak = Arc::downgrade(network);
    let task = move |stop: CancellationToken| {
        let network = weak.upgrade();
        async move {
            let Some(network) = network else { return Ok(()) };
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(()),
                ended = follow(&network) => ended,
                never = taps::watch(&network) => match never {},
            }
        }
    };
    supervisor.start("network", RestartPolicy::VITAL, task)
}

async fn follow(network: &GuestNetwork) -> Result<(), String> {
    let Some(reconciler) = &network.reconciler else { return Ok(()) };
    let mut reconciler = reconciler.lock().await;
    let (mut changes, mut requests) = (network.engine.coalesced_changes(), network.requests.subscribe());
    let mut backoff = RETRY_BACKOFF;
    loop {
        reconciler.pass(network).await;
        let (finished, failed) = (Instant::now(), !network.status.borrow().report.warnings.is_empty());
        let retry_at = finished + backoff.next_delay();
        if !failed {
            backoff.reset();
        }
        // Each new tap is a disturbance too, so only the repair waits, and not the VM that is starting.
        let mut is_disturbed = false;
        loop {
            tokio::select! {
                changed = changes.changed() => {
                    changed?;
                    if reconciler.desired.update(network.engine.state()) {
                        break;
                    }
                }
                _ = requests.changed() => break,
                () = reconciler.disturbed(), if !is_disturbed => is_disturbed = true,
                () = sleep_until(finished + REPAIR_INTERVAL), if is_disturbed => break,
                () = sleep_until(retry_at), if failed => break,
            }
        }
    }
}

/// The MTU, name servers and search domains of a guest in this pool, in an otherwise empty NIC.
pub(super) fn link_settings(network: &GuestNetwork, state: &State, pool: &Pool) -> Nic {
    if !matches!(network.host.services, ServiceMode::Bridged(_)) {
        return Nic::default();
    }
    let (dns, search) = match (pool.nameservers(), pool.gateway()) {
        ([], Some(gateway)) if state.pool_services(pool).dns => (vec![gateway], vec![CLUSTER_DOMAIN.to_owned()]),
        ([], Some(gateway)) if pool.settings().bridge().is_some() => (vec![gateway], Vec::new()),
        (servers, _) => (servers.to_vec(), Vec::new()),
    };
    Nic { dns, search, mtu: pool.mtu(), ..Nic::default() }
}

/// Waits until the rules and services of a starting or incoming VM are in place. Its tap must exist, and its process
/// must not.
pub(super) async fn prepare(network: &GuestNetwork, vm: u64) -> Result<(), HypervisorError> {
    let Some(reconciler) = &network.reconciler else { return Ok(()) };
    if network.host.services == ServiceMode::UserMode {
        let state = network.engine.state();
        return check_user_mode_restrictions(&state, vm).and_then(|()| check_late_ports(network, vm));
    }
    let (request, mut status) = (network.request_pass(), network.status.subscribe());
    tokio::select! {
        () = async { drop(status.wait_for(|status| status.request >= request).await) } => {}
        // The task is not running: the node is shutting down.
        mut reconciler = reconciler.lock() => reconciler.pass(network).await,
    }
    blixard_util::debug!(vm, step = "firewall, DHCP and DNS", "done");
    let failure = network.status.borrow().report.failures.get(&vm).cloned();
    failure.map_or_else(|| check_late_ports(network, vm), |failure| Err(HypervisorError::Transient(failure)))
}

/// Checks the tap of a process that was just started or adopted. Under user-mode networking, hands it its published
/// ports instead.
pub(super) fn instance_added(network: &GuestNetwork, vm: VmId) {
    taps::inspect(network, vm);
    if network.host.services == ServiceMode::UserMode {
        network.request_pass();
    }
}

/// Refuses to start a VM with a restriction that user-mode networking cannot enforce.
fn check_user_mode_restrictions(state: &State, vm: u64) -> Result<(), HypervisorError> {
    let Some((vm, address)) = state.vms.get(VmId(vm)).and_then(|vm| Some((vm, vm.ip?))) else { return Ok(()) };
    let pool = state.ipam.pool(vm.spec.pool());
    if let Some(bridge) = pool.and_then(|pool| pool.settings().bridge()) {
        return Err(HypervisorError::Permanent(format!(
            "user-mode networking cannot join the bridge '{bridge}'; run the node as root, or use another pool"
        )));
    }
    let services = pool.map(|pool| state.pool_services(pool)).unwrap_or_default();
    if services.isolate_pools || services.isolate_host || !vm.spec.egress.is_empty() {
        return Err(HypervisorError::Transient(user_mode::CANNOT_ISOLATE.to_owned()));
    }
    let ports: Vec<_> = vm.spec.publish.iter().flat_map(|forward| desired::ports(forward, address)).collect();
    let allowed: Vec<_> = vm.spec.allow.iter().map(desired::allowed_port).collect();
    user_mode::check_sources(&ports, &allowed).map_err(HypervisorError::Transient)
}

/// Tries the ports that are bound too late to refuse the start: by QEMU under user-mode networking, or at the
/// switch-over of a migration.
fn check_late_ports(network: &GuestNetwork, vm: u64) -> Result<(), HypervisorError> {
    let state = network.engine.state();
    let Some((vm, address)) = state.vms.get(VmId(vm)).and_then(|vm| Some((vm, vm.ip?))) else { return Ok(()) };
    let is_user_mode = network.host.services == ServiceMode::UserMode;
    let should_probe = match vm.power.node().zip(vm.operations.migration()) {
        // A source on this machine holds the ports itself.
        Some((source, migration)) => overlay::are_apart(&state, migration.target, source),
        None => is_user_mode,
    };
    let failed = |reason: &dyn std::fmt::Display| HypervisorError::Transient(format!("publish=: {reason}"));
    for port in vm.spec.publish.iter().flat_map(|forward| desired::ports(forward, address)) {
        if is_user_mode && port.host.is_ipv6() {
            return Err(failed(&"user-mode networking publishes only IPv4 ports; run the node as root"));
        }
        if should_probe {
            port.reserve().map_err(|error| failed(&error))?;
        }
    }
    Ok(())
}

/// Removes the rules and stops DHCP and DNS when the node shuts down, unless a guest still depends on them.
pub(super) async fn shut_down(network: &GuestNetwork) -> Result<(), HostError> {
    let Some(reconciler) = &network.reconciler else { return Ok(()) };
    let Backend::Bridged(services) = &mut reconciler.lock().await.backend else { return Ok(()) };
    if network.host.net.taps().await?.is_empty() { services.clear().await } else { Ok(()) }
}

/// Removes the rules and servers of a node that has left its cluster.
pub(super) async fn clear(host: &HostParts, data_dir: &Path) -> Result<(), HostError> {
    let ServiceMode::Bridged(options) = &host.services else { return Ok(()) };
    Services::new(options, data_dir).clear().await
}
