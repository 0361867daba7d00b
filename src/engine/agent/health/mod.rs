//! Health checks of this host's VMs, and of the host itself. Only changes of state are reported to the log.
//!
//! - `machine`: the pure state machine of a VM's health
//! - `probe`: one round of a VM's checks
//! - `monitor`: the loop of one VM: probe, report, restart
//! - `vms`: runs a monitor for each VM that has checks
//! - `node`: disk, memory, clock, hypervisor and certificate

mod machine;
mod monitor;
mod node;
mod probe;
mod vms;

use super::{Agent, AgentShared};
use blixard_engine_state::HealthState;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The settings that the daemon supplies.
#[derive(Clone)]
pub struct HealthOptions {
    /// The problem of this node's certificate, if it has one.
    pub certificate: Arc<dyn Fn() -> Option<(HealthState, String)> + Send + Sync>,
    /// The operator has routed the addresses of simulated VMs to loopback, where a program stands in for the guests.
    pub simulated_guests_on_loopback: bool,
}

impl Agent {
    /// Starts the tasks that check this host and its VMs.
    pub fn start_health_checks(&self, supervisor: &Supervisor, options: HealthOptions) -> Result<(), String> {
        let on_loopback = options.simulated_guests_on_loopback;
        self.supervise_health(supervisor, "vm-health", move |shared| vms::run(shared, on_loopback))?;
        self.supervise_health(supervisor, "node-health", move |shared| node::run(shared, options.clone()))
    }

    fn supervise_health<F, R>(&self, supervisor: &Supervisor, name: &str, run: F) -> Result<(), String>
    where
        F: Fn(Arc<AgentShared>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), String>> + Send + 'static,
    {
        let shared = self.0.clone();
        let start = move |stop: CancellationToken| {
            let running = run(shared.clone());
            async move { stop.run_until_cancelled(running).await.unwrap_or(Ok(())) }
        };
        supervisor.start(name, RestartPolicy::VITAL, start)
    }
}
