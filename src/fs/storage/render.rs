//! Renders storages as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use blixard_engine_state::storage::{BUILT_IN, CephStorage, LOCAL, name_of};
use blixard_engine_state::{HealthState, Node, NodePart, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, kv::KeyValues, size, yes_no};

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
    let live = state.nodes.iter().filter(|node| node.is_live());
    let mut problems = live
        .filter_map(|node| Some((node, &*node.problems.iter().find(|problem| problem.part == NodePart::Disk)?.reason)));
    problems.find(|(_, reason)| reason.starts_with("the shared storage") != (name == LOCAL))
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
fn rounded(bytes: u64) -> String {
    let shift = if bytes >> 30 >= 100 { 30 } else { 20 };
    size::print(bytes >> shift << shift)
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let state = request.state;
    let name = name(state, request.object)?;
    let ceph = state.storages.get(request.object);
    let usage = ceph.and_then(|ceph| ceph.usage);
    let size = match ceph {
        Some(_) => usage.map(|usage| usage.used_bytes.saturating_add(usage.free_bytes)),
        None if name == LOCAL => state.nodes.iter().map(|node| node.disk_bytes).reduce(u64::saturating_add),
        None => state.nodes.iter().find_map(|node| node.platform.shared_bytes),
    };
    let text = KeyValues::new()
        .line("name", name)
        .line("driver", ceph.map_or("dir", |ceph| &ceph.spec.driver))
        .line("health", health(state, name))
        .line("default", yes_no::print(name_of(state.storage_id(None)?.as_deref()) == name))
        .line("disks", state.disks_on(name).count())
        .line("allocated", rounded(state.disks_on(name).fold(0, u64::saturating_add)))
        .optional_line("used", usage.map(|usage| rounded(usage.used_bytes)))
        .optional_line("size", size.map(rounded))
        .optional_line("pool", ceph.map(|ceph| &ceph.spec.pool))
        .optional_line("monitors", ceph.map(|ceph| &ceph.spec.monitors))
        .optional_line("user", ceph.map(|ceph| &ceph.spec.user))
        .optional_line("secret", ceph.map(|ceph| &ceph.spec.secret))
        .optional_line("error", error(state, name, ceph));
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let types = json::Types {
        strings: "pool monitors user secret error",
        numbers: "disks allocated used size",
        flags: "default",
        ..json::Types::default()
    };
    Ok(types.print(&status(request)?))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    json::table(
        request,
        all(request.state).map(|(number, _)| number),
        status,
        &["name", "driver", "health", "default", "disks", "allocated", "used", "size"],
    )
}

/// The line of `wait`.
pub(super) fn outcome(state: &State, number: u64) -> Option<String> {
    let Ok(name) = name(state, number) else { return Some(DELETED.to_owned()) };
    let is_untried =
        |ceph: &CephStorage| state.nodes.iter().any(|node| node.is_live() && !ceph.probes.contains_key(&node.id));
    (!state.storages.get(number).is_some_and(is_untried)).then(|| health(state, name).to_string())
}
