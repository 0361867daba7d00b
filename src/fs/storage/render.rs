//! Renders storages as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, keyword};
use blixard_api::view;
use blixard_engine_state::storage::{BUILT_IN, CephStorage, LOCAL, name_of};
use blixard_engine_state::{HealthState, Node, NodePart, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, size, yes_no};

/// The number and the name of each.
pub(super) fn all(state: &State) -> impl Iterator<Item = (u64, &str)> {
    let built_in = (1..).zip(BUILT_IN).filter(|(_, name)| state.storage_id(Some(name)).is_ok());
    built_in.chain(state.storages.iter().map(|ceph| (ceph.number, &*ceph.name)))
}

pub(super) fn name(state: &State, number: u64) -> Result<&str, Refusal> {
    all(state).find(|(known, _)| *known == number).map(|(_, name)| name).ok_or_else(gone)
}

/// The first problem of a directory. A node reports those of both as its part `disk`.
fn directory_problem<'s>(state: &'s State, name: &str) -> Option<(&'s Node, &'s str)> {
    for node in state.nodes.iter().filter(|node| node.is_live()) {
        let Some(problem) = node.problem(NodePart::Disk) else { continue };
        if problem.concerns_shared_storage() == (name != LOCAL) {
            return Some((node, &*problem.reason));
        }
    }
    None
}

fn health(state: &State, name: &str) -> HealthState {
    match state.storages.named(name) {
        Some(ceph) => ceph.health(state),
        None => directory_problem(state, name).map_or(HealthState::Healthy, |_| HealthState::Degraded),
    }
}

fn error(state: &State, name: &str, ceph: Option<&CephStorage>) -> Option<String> {
    let problem = ceph.map_or_else(|| directory_problem(state, name), |ceph| ceph.problems(state).next());
    let stall =
        || ceph?.usage?.is_stalled.then(|| "some of Ceph's data is not available; see 'ceph health detail'".to_owned());
    problem.map(|(node, reason)| format!("on {}: {reason}", node.name)).or_else(stall)
}

/// Rounds down, so that the text has a unit.
fn rounded(bytes: u64) -> u64 {
    let shift = if bytes >> 30 >= 100 { 30 } else { 20 };
    bytes >> shift << shift
}

fn view(state: &State, number: u64) -> Result<view::Storage, Refusal> {
    let name = name(state, number)?;
    let ceph = state.storages.get(number);
    let usage = ceph.and_then(|ceph| ceph.usage);
    let size = match ceph {
        Some(_) => usage.map(|usage| usage.used_bytes.saturating_add(usage.free_bytes)),
        None if name == LOCAL => state.nodes.iter().map(|node| node.disk_bytes).reduce(u64::saturating_add),
        None => state.nodes.iter().find_map(|node| node.platform.shared_bytes),
    };
    Ok(build!(view::Storage {
        name: name.to_owned(),
        driver: ceph.map_or("dir", |ceph| &ceph.spec.driver).to_owned(),
        health: keyword(health(state, name)),
        default: name_of(state.storage_id(None)?.as_deref()) == name,
        disks: state.disks_on(name).count() as u64,
        allocated: rounded(state.disks_on(name).fold(0, u64::saturating_add)),
        used: usage.map(|usage| rounded(usage.used_bytes)),
        size: size.map(rounded),
        pool: ceph.map(|ceph| ceph.spec.pool.clone()),
        monitors: ceph.map(|ceph| ceph.spec.monitors.clone()),
        user: ceph.map(|ceph| ceph.spec.user.clone()),
        secret: ceph.map(|ceph| ceph.spec.secret.clone()),
        error: error(state, name, ceph),
    }))
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, request.object)?;
    let text = KeyValues::new()
        .line("name", view.name)
        .line("driver", view.driver)
        .line("health", view.health)
        .line("default", yes_no::print(view.default))
        .line("disks", view.disks)
        .line("allocated", size::print(view.allocated))
        .optional_line("used", view.used.map(size::print))
        .optional_line("size", view.size.map(size::print))
        .optional_line("pool", view.pool)
        .optional_line("monitors", view.monitors)
        .optional_line("user", view.user)
        .optional_line("secret", view.secret)
        .optional_line("error", view.error);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, request.object)?))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "driver", "health", "default", "disks", "allocated", "used", "size"]);
    for (number, _) in all(request.state) {
        let view = view(request.state, number)?;
        table.row([
            view.name,
            view.driver,
            view.health.to_string(),
            yes_no::print(view.default).to_owned(),
            view.disks.to_string(),
            size::print(view.allocated),
            cell(view.used.map(size::print)),
            cell(view.size.map(size::print)),
        ]);
    }
    Ok(table.print())
}

/// The line of `wait`.
pub(super) fn outcome(state: &State, number: u64) -> Option<String> {
    let Ok(name) = name(state, number) else { return Some(DELETED.to_owned()) };
    let is_untried =
        |ceph: &CephStorage| state.nodes.iter().any(|node| node.is_live() && !ceph.probes.contains_key(&node.id));
    (!state.storages.get(number).is_some_and(is_untried)).then(|| health(state, name).to_string())
}
