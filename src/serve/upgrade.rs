//! The upgrade of a cluster from before rules 28, under which no node serves.
//!
//! Each node replays its log, announces its release, and waits. The rules rise with the last announcement. Workers
//! cannot make one, because they read the log from a member's tree, so the members raise the rules without them.

use super::ServeError;
use super::peer_service::load_identity;
use blixard_cluster::member_file::Member;
use blixard_engine::Engine;
use blixard_engine_state::rules::RULES_SERVED_MIN;
use blixard_engine_state::{Command, ENTRY_FORMAT, NodeRole, Principal, State};
use blixard_ninep::client::STARTING;
use blixard_peers::rpc::{PeerRequest, call};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use std::path::Path;

fn is_due(state: &State) -> bool {
    state.rules().number() < RULES_SERVED_MIN
}

/// The names of the members that have not started this release yet.
fn awaited_members(state: &State) -> Vec<&str> {
    let members = state.nodes.iter().filter(|node| node.role != NodeRole::Worker);
    members.filter(|node| node.entry_format < ENTRY_FORMAT).map(|node| node.name.as_str()).collect()
}

/// Waits until this node may serve.
pub(super) async fn await_rules(engine: &Engine) -> Result<(), Refusal> {
    let mut changes = engine.coalesced_changes();
    loop {
        changes.mark_seen();
        let state = engine.state();
        if !is_due(&state) {
            return Ok(());
        }
        if awaited_members(&state).is_empty() {
            return raise_rules(engine).await;
        }
        drop(state);
        changes.changed().await.map_err(|stopped| Refusal::fault(stopped.to_string()))?;
    }
}

/// `blixard cluster finish-upgrade`: sends the request to this host's daemon, and returns the text to print.
pub async fn request_finish_upgrade(data_dir: &Path, without: Vec<String>) -> Result<String, ServeError> {
    let member = Member::read(data_dir)?;
    let identity = load_identity(data_dir, &member)?;
    let names = without.join(", ");
    call(&identity, &member.address, &PeerRequest::FinishUpgrade { without }).await.map_err(ServeError::Upgrade)?;
    Ok(format!(
        "the cluster starts without {names}\n\
         upgrade such a node before it returns; if it is gone for good, run 'blixard node recover NODE' and then \
         'blixard node forget NODE'\n"
    ))
}

/// Raises the rules although these members have not been upgraded. They stay in the cluster, with their VMs.
pub(super) async fn finish_without(engine: &Engine, absent: &[String]) -> Result<(), Refusal> {
    engine.sync().await?;
    check_absent(&engine.state(), absent)?;
    raise_rules(engine).await
}

fn check_absent(state: &State, absent: &[String]) -> Result<(), Refusal> {
    if !is_due(state) {
        return Err(Refusal::invalid(
            "invalid request: the cluster waits for no upgrade; 'blixard node forget' removes a node that is gone",
        ));
    }
    if let Some(unknown) = absent.iter().find(|name| state.nodes.named(name).is_none()) {
        return Err(Refusal::not_found(format!("node '{}' was not found", shown(unknown))));
    }
    let mut others = awaited_members(state);
    others.retain(|member| !absent.iter().any(|name| name == member));
    if others.is_empty() {
        return Ok(());
    }
    Err(Refusal::busy(format!(
        "busy: the cluster also waits for {}; start this release there, or add that to --without",
        others.join(", ")
    )))
}

async fn raise_rules(engine: &Engine) -> Result<(), Refusal> {
    engine.submit(Principal::Agent, vec![Command::RaiseRules { rules: ENTRY_FORMAT }]).await.map(drop)
}

/// What a waiting node tells its clients.
pub(super) fn describe(own_name: &str, state: &State) -> String {
    let awaited = awaited_members(state);
    if awaited.is_empty() {
        return format!("{STARTING}: {own_name} is finishing the upgrade of its cluster");
    }
    format!(
        "{STARTING}: {own_name} waits for the upgrade of {}, because a cluster from before 0.7.0 is upgraded as a \
         whole; start blixard {} there, or if a node will not return, run 'blixard cluster finish-upgrade --without \
         {}' on an upgraded voter",
        awaited.join(", "),
        env!("CARGO_PKG_VERSION"),
        awaited.join(",")
    )
}
