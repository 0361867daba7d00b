//! Reports this node's platform.

use super::vm::actor::VM_RETRY_DELAY;
use super::volumes::Volumes;
use super::{AgentShared, HOST_RETRY_DELAY};
use blixard_engine_host::net::probe;
use blixard_engine_host::{HostParts, ServiceMode};
use blixard_engine_hypervisor::Capabilities;
use blixard_engine_state::{Command, Feature, Platform};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) async fn command(capabilities: &Capabilities, host: &HostParts, volumes: &Volumes) -> Command {
    Command::NodePlatform(Platform {
        accelerator: capabilities.accelerator.clone(),
        machine_types: capabilities.machine_types.clone(),
        cpu_models: capabilities.cpu_models.clone(),
        shared_storage: volumes.shared_storage.as_ref().map(|storage| storage.id()),
        shared_bytes: shared_bytes(volumes).await,
        lacks: lacks(capabilities, host).await,
        cpu_features: capabilities.cpu_features.clone(),
    })
}

async fn lacks(capabilities: &Capabilities, host: &HostParts) -> Vec<Feature> {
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
        (Feature::Gateway, lacks_gateway),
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

/// Starts a task that reports the platform again when the host changes.
pub(super) fn start(shared: &Arc<AgentShared>, supervisor: &Supervisor) -> Result<(), String> {
    let weak = Arc::downgrade(shared);
    supervisor.start("platform", RestartPolicy::ACTOR, move |stop: CancellationToken| {
        let shared = weak.upgrade();
        async move {
            let Some(shared) = shared else { return Ok(()) };
            stop.run_until_cancelled(run(&shared)).await.unwrap_or(Ok(()))
        }
    })
}

async fn run(shared: &AgentShared) -> Result<(), String> {
    loop {
        tokio::select! {
            biased;
            () = probe_after_change(shared) => {}
            () = nftables_repaired(shared) => {}
        }
        let capabilities = shared.capabilities().clone();
        let report = command(&capabilities, &shared.host, &shared.volumes).await;
        shared.report(report).await.map_err(|refusal| refusal.message)?;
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
