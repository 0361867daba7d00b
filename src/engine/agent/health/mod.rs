//! Health checks of this host's VMs, and of the host itself. Only changes are reported to the log.
//!
//! - `machine`: the pure state machine of a VM's health
//! - `probe`: one round of a VM's checks
//! - `reporter`: chooses the results that go to the log
//! - `monitor`: the loop of one VM: probe, report, restart
//! - `vms`: runs a monitor for each VM that has checks
//! - `node`: disk, memory, clock, hypervisor and certificate
//! - `network`: other firewalls and programs on the host

mod clock;
mod machine;
mod monitor;
mod network;
mod node;
pub(crate) mod probe;
mod reporter;
mod vms;

use super::Agent;
use blixard_engine_host::ServiceMode;
use blixard_engine_state::HealthState;
use blixard_engine_state::node::NO_HYPERVISOR;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use monitor::Monitors;
use network::NetworkChecks;
use node::NodeParts;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The settings that the daemon supplies.
#[derive(Clone)]
pub struct HealthOptions {
    /// The problem of this node's certificate, if it has one.
    pub certificate: Arc<dyn Fn() -> Option<(HealthState, String)> + Send + Sync>,
    /// The addresses in `[ingress]`.
    pub ingress: Vec<SocketAddr>,
    /// The operator has routed the addresses of simulated VMs to loopback, where a program stands in for the guests.
    pub simulated_guests_on_loopback: bool,
}

impl Agent {
    /// Starts the tasks that check this host and its VMs.
    pub fn start_health_checks(&self, supervisor: &Supervisor, options: HealthOptions) -> Result<(), String> {
        let shared = &self.0;
        let monitors = Arc::new(Monitors::new(
            shared.engine.clone(),
            shared.options.node,
            shared.instances.clone(),
            shared.host.services.clone(),
            options.simulated_guests_on_loopback,
        ));
        let network = Arc::new(NetworkChecks::new(shared.engine.clone(), shared.options.node, options.ingress.clone()));
        if matches!(shared.host.services, ServiceMode::Bridged(_)) {
            let network = network.clone();
            supervise(supervisor, "network-health", move || network.clone().run())?;
        } else {
            // Only root can read the rules, and only bridged guests depend on them.
            network.problems.send_replace(None);
        }
        let parts = Arc::new(NodeParts {
            engine: shared.engine.clone(),
            node: shared.options.node,
            data_dir: shared.options.data_dir.clone(),
            volumes: shared.volumes.clone(),
            gateway: shared.gateway.clone(),
            network,
            clock_offset: shared.meters.clock_offset.clone(),
            lacks_hypervisor: !shared.capabilities().can_run_guests() && shared.hypervisor.name() != NO_HYPERVISOR,
            has_guest_uids: shared.host.guest_uid_base.is_some(),
        });
        supervise(supervisor, "vm-health", move || vms::run(monitors.clone()))?;
        supervise(supervisor, "node-health", move || node::run(parts.clone(), options.clone()))
    }
}

fn supervise<R>(supervisor: &Supervisor, name: &str, run: impl Fn() -> R + Send + Sync + 'static) -> Result<(), String>
where
    R: Future<Output = Result<(), String>> + Send + 'static,
{
    let start = move |stop: CancellationToken| {
        let running = run();
        async move { stop.run_until_cancelled(running).await.unwrap_or(Ok(())) }
    };
    supervisor.start(name, RestartPolicy::VITAL, start)
}
