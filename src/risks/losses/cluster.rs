//! What a change of the cluster's settings, its pools or its OpenTofu workspaces takes away.

use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::{Command, Declaration, TofuVerb};

pub(super) fn erased_history(write: &Write<'_>) -> Vec<Warning> {
    let Command::SettingsSet { changes } = write.command else { return Vec::new() };
    if changes.history_keep_ms != Some(0) || !write.before.keeps_history() {
        return Vec::new();
    }
    vec![Warning::new(
        "history-keep=0 deletes the whole history, and turns it off",
        "to keep rows for as long as history-size= allows, give a long time such as 3650d",
    )]
}

/// On a VM, an empty `users=` does the opposite.
pub(super) fn opened_pool(write: &Write<'_>) -> Vec<Warning> {
    let Some(name) = configured_pool(write) else { return Vec::new() };
    let (Some(old), Some(new)) = (write.before.ipam.pool(name), write.after.ipam.pool(name)) else { return Vec::new() };
    if old.settings().users().is_empty() || !new.settings().users().is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("without users=, every operator can put VMs into pool {name}"),
        "users=none admits nobody",
    )]
}

pub(super) fn isolated_pool_with_nat(write: &Write<'_>) -> Vec<Warning> {
    let Some(name) = configured_pool(write) else { return Vec::new() };
    let Some(pool) = write.after.ipam.pool(name) else { return Vec::new() };
    let services = write.after.pool_services(pool);
    let was_isolated = write.before.ipam.pool(name).is_some_and(|old| write.before.pool_services(old).isolate_host);
    // Whoever gives nat=yes knows.
    if was_isolated || !services.isolate_host || !services.nat || pool.settings().nat.is_some() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the guests of pool {name} still reach the LAN and the other nodes through NAT"),
        "set nat=no, or give the VMs egress=",
    )]
}

/// A small pool gets no overlay by default.
pub(super) fn host_local_pool(write: &Write<'_>) -> Vec<Warning> {
    let Command::PoolNew { name, .. } = write.command else { return Vec::new() };
    let Some(pool) = write.after.ipam.pool(name) else { return Vec::new() };
    let is_chosen = pool.settings().overlay.is_some() || pool.settings().bridge().is_some();
    if is_chosen || write.after.nodes.iter().len() == 1 {
        return Vec::new();
    }
    vec![Warning::new(
        format!("pool {name} has no overlay, so its VMs on different nodes cannot reach each other"),
        "set overlay=yes, which takes an address for each node",
    )]
}

pub(super) fn cleared_tofu_state(write: &Write<'_>) -> Vec<Warning> {
    let Command::Tofu { name, verb: TofuVerb::DeleteState | TofuVerb::DeleteLocked { .. } } = write.command else {
        return Vec::new();
    };
    let Some(workspace) = write.before.workspaces.named(name) else { return Vec::new() };
    if workspace.versions.current().is_none() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("without a state in workspace {name}, the next 'tofu apply' creates every resource again"),
        "'blixard tofu rollback' brings a version back",
    )]
}

fn configured_pool<'a>(write: &Write<'a>) -> Option<&'a str> {
    match write.command {
        Command::PoolNew { name, .. }
        | Command::PoolSet { name, .. }
        | Command::Declare(Declaration::Pool { name, .. }) => Some(name),
        _ => None,
    }
}
