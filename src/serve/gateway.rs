//! Supervises the daemon's side of the gateway.

use blixard_config::Config;
use blixard_engine_agent::Agent;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use tokio_util::sync::CancellationToken;

pub(super) fn start(supervisor: &Supervisor, agent: Agent, config: &Config) -> Result<(), String> {
    let dns_upstream = config.dns_upstream.clone();
    supervisor.start("gateway", RestartPolicy::VITAL, move |stop: CancellationToken| {
        let (agent, dns_upstream) = (agent.clone(), dns_upstream.clone());
        async move { stop.run_until_cancelled(agent.run_gateway(&dns_upstream)).await.unwrap_or(Ok(())) }
    })
}
