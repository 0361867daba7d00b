//! Reports this node's platform, which the log accepts only once the cluster has the rules for live migration.

use super::AgentShared;
use super::vm::disk::SharedStorage;
use super::vm::reconciler::wake_all;
use blixard_engine_hypervisor::Capabilities;
use blixard_engine_state::rules::RULES_MIGRATION;
use blixard_engine_state::{Command, Platform};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) fn command(capabilities: &Capabilities, shared_storage: Option<&SharedStorage>) -> Command {
    Command::NodePlatform(Platform {
        accelerator: capabilities.accelerator.clone(),
        machine_types: capabilities.machine_types.clone(),
        cpu_models: capabilities.cpu_models.clone(),
        shared_storage: shared_storage.map(SharedStorage::id),
        shared_bytes: None,
    })
}

/// Starts a task that reports the platform at the end of a rolling upgrade.
pub(super) fn report_after_upgrade(shared: &Arc<AgentShared>, supervisor: &Supervisor) -> Result<(), String> {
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
    let mut changes = shared.engine.coalesced_changes();
    changes.mark_seen();
    while shared.engine.state().rules() < RULES_MIGRATION {
        changes.changed().await?;
        changes.mark_seen();
    }
    let report = command(&shared.capabilities, shared.shared_storage.as_ref());
    shared.report(report).await.map_err(|refusal| refusal.message)?;
    // The actors have held back the hardware of their VMs too.
    wake_all(shared);
    Ok(())
}
