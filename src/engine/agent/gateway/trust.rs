//! Keeps the authorities of a VM's secrets installed in its guest.

use super::{authority, policy};
use crate::{AgentShared, for_each_key};
use blixard_engine::until;
use blixard_engine_state::{Command, Guest, ObjectKind, State, VmId, VmReport};
use blixard_guest::client::GuestClient;
use blixard_guest::script::ScriptError;
use blixard_guest::trust;
use blixard_text::{Refusal, comma_list, hex};
use blixard_util::backoff::Backoff;
use sha2::{Digest, Sha256};
use std::time::Duration;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustError {
    #[error("cannot install the gateway's certificate authority: {0}")]
    Authority(#[from] Refusal),
    #[error("cannot install the gateway's certificate authority: {0}")]
    Guest(#[from] ScriptError),
}

/// Identifies the authorities that the VM needs; None if it needs none.
fn stamp(state: &State, vm: VmId) -> Option<String> {
    let mut text = String::new();
    for secret in policy::bound_secrets(state, Guest::Vm(vm)) {
        text += &format!("{} {} {}\n", secret.id, secret.authority_key.as_deref()?, comma_list::print(&secret.hosts));
    }
    (!text.is_empty()).then(|| hex(Sha256::digest(text)))
}

/// Returns the variables that lead programs to them.
pub(crate) async fn install(
    shared: &AgentShared,
    vm: VmId,
    guest: &GuestClient,
) -> Result<Vec<(String, String)>, TrustError> {
    let state = shared.engine.state();
    let Some(stamp) = stamp(&state, vm) else { return Ok(Vec::new()) };
    if !trust::is_installed(guest, &stamp).await {
        let authorities = authority::certificates(shared.options.key_store.as_deref(), &state, Guest::Vm(vm)).await?;
        let roots = tokio::fs::read_to_string(trust::host_roots()).await.unwrap_or_default();
        trust::install(guest, &authorities, &roots, &stamp).await?;
    }
    Ok(trust::variables(trust::BUNDLE).collect())
}

/// Serves the programs that no exec or entry point starts, and follows changes of `hosts=`.
pub(crate) async fn follow(shared: &AgentShared) -> Result<(), String> {
    let runs = |state: &State| {
        let with_secrets = state.vms.attended_on(shared.options.node).filter(|vm| !vm.spec.service.secrets.is_empty());
        let ready = with_secrets
            .filter(|vm| vm.power.is_running() && vm.power.is_guest_ready() && !vm.power.is_preparing_service());
        ready.map(|vm| (vm.id, vm.power.generation())).collect()
    };
    for_each_key(&shared.engine, ObjectKind::Vm, runs, |(vm, generation)| follow_run(shared, vm, generation)).await
}

async fn follow_run(shared: &AgentShared, vm: VmId, generation: u64) {
    let mut backoff = RETRY_BACKOFF;
    let mut installed = None;
    loop {
        until(&shared.engine, || stamp(&shared.engine.state(), vm) != installed).await;
        let wanted = stamp(&shared.engine.state(), vm);
        if let Ok(guest) = shared.instances.wait_for(vm).await.guest().await {
            match install(shared, vm, &guest).await {
                Ok(_) => {
                    installed = wanted;
                    continue;
                }
                // The guest is being saved or moved.
                Err(TrustError::Guest(ScriptError::Agent(_))) => {}
                Err(error) => {
                    let report = VmReport::Trouble { message: error.to_string() };
                    let _stale = shared.report(Command::VmReport { vm, generation, report }).await;
                }
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
