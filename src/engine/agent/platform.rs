//! Reports this node's platform. The log accepts each part of it only once the cluster has the rules for that part.

use super::vm::actor::VM_RETRY_DELAY;
use super::vm::reconciler::wake_all;
use super::volumes::Volumes;
use super::{AgentShared, HOST_RETRY_DELAY};
use blixard_engine_host::net::probe;
use blixard_engine_host::{HostParts, ServiceMode};
use blixard_engine_hypervisor::{Capabilities, CpuSpec};
use blixard_engine_state::rules::Rules;
use blixard_engine_state::{Command, Feature, Platform};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The report that these rules accept, if any.
pub(super) async fn command(
    capabilities: &Capabilities,
    host: &HostParts,
    volumes: &Volumes,
    rules: Rules,
) -> Option<Command> {
    // A baseline needs the other nodes' features.
    let is_offered = |model: &&String| rules.has_extended_platforms() || *model != CpuSpec::BASELINE;
    let platform = Platform {
        accelerator: capabilities.accelerator.clone(),
        machine_types: capabilities.machine_types.clone(),
        cpu_models: capabilities.cpu_models.iter().filter(is_offered).cloned().collect(),
        shared_storage: volumes.shared_storage.as_ref().map(|storage| storage.id()),
        shared_bytes: if rules.has_extended_platforms() { shared_bytes(volumes).await } else { None },
        lacks: if rules.has_extended_platforms() { lacks(capabilities, host, rules).await } else { Vec::new() },
        cpu_features: if rules.has_extended_platforms() {
            capabilities.cpu_features.clone()
        } else {
            Default::default()
        },
    };
    (rules.has_platforms()).then_some(Command::NodePlatform(platform))
}

async fn lacks(capabilities: &Capabilities, host: &HostParts, rules: Rules) -> Vec<Feature> {
    let lacks_nftables = lacks_nftables(host).await;
    let lacks_gateway = match &host.services {
        ServiceMode::Off => false,
        ServiceMode::UserMode => true,
        ServiceMode::Bridged(options) => lacks_nftables || probe::diversion(&options.names.table()).await.is_err(),
    };
    let features = [
        (Feature::Tpm, capabilities.lacks_tpm),
        (Feature::SecureBoot, capabilities.lacks_secure_boot),
        (Feature::PortFilter, lacks_nftables),
        (Feature::Firewall, lacks_nftables || host.services == ServiceMode::UserMode),
        (Feature::Gateway, lacks_gateway && rules.has_gateway()),
    ];
    features.into_iter().filter_map(|(feature, is_lacking)| is_lacking.then_some(feature)).collect()
}

async fn lacks_nftables(host: &HostParts) -> bool {
    matches!(&host.services, ServiceMode::Bridged(options) if probe::nftables(&options.names.table()).await.is_err())
}

/// Resolves when nftables, which the log records as lacking, works. The kernel has no event for that.
async fn nftables_repaired(shared: &AgentShared) {
    let node = shared.options.node;
    if !shared.engine.state().nodes.get(node).is_some_and(|node| node.platform.lacks.contains(&Feature::PortFilter)) {
        return std::future::pending().await;
    }
    while lacks_nftables(&shared.host).await {
        tokio::time::sleep(VM_RETRY_DELAY).await;
    }
}

/// Storage that is not available keeps its last known size.
async fn shared_bytes(volumes: &Volumes) -> Option<u64> {
    let measured = volumes.shared_storage.as_ref()?.size_bytes().await;
    measured.ok().filter(|bytes| *bytes > 0).or(volumes.engine.state().nodes.get(volumes.node)?.platform.shared_bytes)
}

/// Starts a task that reports the platform again when the host changes, or when these rules are raised.
pub(super) fn start(shared: &Arc<AgentShared>, supervisor: &Supervisor, rules: Rules) -> Result<(), String> {
    let weak = Arc::downgrade(shared);
    supervisor.start("platform", RestartPolicy::ACTOR, move |stop: CancellationToken| {
        let shared = weak.upgrade();
        async move {
            let Some(shared) = shared else { return Ok(()) };
            stop.run_until_cancelled(run(&shared, rules)).await.unwrap_or(Ok(()))
        }
    })
}

async fn run(shared: &AgentShared, mut rules: Rules) -> Result<(), String> {
    let mut changes = shared.engine.coalesced_changes();
    loop {
        let raised = async {
            while shared.engine.state().rules() == rules {
                changes.changed().await?;
            }
            Ok::<(), String>(())
        };
        tokio::select! {
            biased;
            raised = raised, if !rules.has_gateway() => raised?,
            () = probe_after_change(shared) => {}
            () = nftables_repaired(shared) => {}
        }
        rules = shared.engine.state().rules();
        let capabilities = shared.capabilities().clone();
        if let Some(report) = command(&capabilities, &shared.host, &shared.volumes, rules).await {
            shared.report(report).await.map_err(|refusal| refusal.message)?;
            // The actors have held back the hardware of their VMs too.
            wake_all(shared);
        }
    }
}

async fn probe_after_change(shared: &AgentShared) {
    // A node that has reported that it runs no guests needs a restart.
    while shared.capabilities().can_run_guests() {
        if let Err(error) = shared.hypervisor.host_changed().await {
            blixard_util::warn!(error, "cannot watch for changes to QEMU and KVM; retrying");
        } else {
            let found = shared.hypervisor.probe(shared.host.guest_ids(0)).await;
            if found.can_run_guests() && found != *shared.capabilities() {
                *shared.capabilities() = found;
                return;
            }
        }
        tokio::time::sleep(HOST_RETRY_DELAY).await;
    }
    std::future::pending().await
}
