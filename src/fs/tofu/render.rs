//! The texts of `/tofu`. The lock and the hashes of a state are only for those who may read the state.

use super::lookup::workspace;
use super::versions::{named, unique_name, version};
use crate::core::json;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, strings};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_api::view;
use blixard_engine_state::State;
use blixard_engine_state::tofu::Workspace;
use blixard_text::{Refusal, columns::Table, comma_list, duration, hex, kv::KeyValues, time::rfc3339, yes_no};
use bytes::Bytes;
use serde_json::Value;

fn state_name(workspace: &Workspace) -> &'static str {
    match (workspace.lock.holder(), workspace.versions.current()) {
        (Some(_), _) => "locked",
        (None, Some(_)) => "ready",
        (None, None) => "empty",
    }
}

fn view(state: &State, workspace: &Workspace) -> view::Workspace {
    let spec = &workspace.spec;
    let current = workspace.versions.current();
    let lost_key =
        current.map(|current| &current.data_key.key_id).filter(|id| state.secrets.is_key_lost(&state.nodes, id));
    build!(view::Workspace {
        id: workspace.id.0,
        name: workspace.name.to_string(),
        owner: workspace.owner.to_string(),
        state: state_name(workspace).into(),
        current: current.map(|current| unique_name(current)),
        serial: current.map(|current| current.summary.serial),
        lineage: current.map(|current| current.summary.lineage.clone()),
        bytes: current.map(|current| current.summary.size_bytes),
        versions: workspace.versions.len() as u64,
        accept: strings(&workspace.accepted),
        error: lost_key.map(|id| format!("no node has the cluster key {id}")),
        users: strings(&spec.users),
        require_lock: spec.require_lock,
        protect: spec.protect,
        lock_lease: if spec.lock_lease_ms == 0 { "none".into() } else { duration::print(spec.lock_lease_ms) },
        keep_versions: spec.keep_versions.into(),
        keep_age: duration::print(spec.keep_age_ms),
        changed: rfc3339(workspace.changed.millis()),
    })
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "owner", "state", "serial", "bytes", "versions", "changed"]);
    for workspace in request.state.workspaces.iter() {
        let view = view(request.state, workspace);
        table.row([
            view.name,
            view.owner,
            view.state.to_string(),
            cell(view.serial),
            cell(view.bytes),
            view.versions.to_string(),
            view.changed,
        ]);
    }
    Ok(table.print())
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, workspace(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("owner", view.owner)
        .line("state", view.state)
        .line("current", view.current.as_deref().unwrap_or("-"))
        .optional_line("serial", view.serial)
        .optional_line("lineage", view.lineage)
        .optional_line("bytes", view.bytes)
        .line("versions", view.versions)
        .optional_line("accept", comma_list::print_any(&view.accept))
        .optional_line("error", view.error)
        .line("users", comma_list::print_any(&view.users).as_deref().unwrap_or("-"))
        .line("require-lock", yes_no::print(view.require_lock))
        .optional_line("protect", view.protect.then_some("yes"))
        .line("lock-lease", view.lock_lease)
        .line("keep-versions", view.keep_versions)
        .line("keep-age", view.keep_age)
        .line("changed", view.changed);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, workspace(request)?)))
}

pub(super) fn lock(request: &RequestContext<'_>) -> Result<Bytes, Refusal> {
    let workspace = workspace(request)?;
    let Some(holder) = workspace.lock.holder() else { return Ok(Bytes::new()) };
    let info: Value = serde_json::from_slice(&holder.info).unwrap_or_default();
    let member = |key: &str| info.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    let age_ms = request.server.now().unwrap_or(request.state.now()).millis().saturating_sub(holder.since.millis());
    let text = KeyValues::new()
        .line("id", &holder.id)
        .line("user", &holder.user)
        .optional_line("who", member("Who"))
        .optional_line("operation", member("Operation"))
        .optional_line("info", member("Info"))
        .line("since", rfc3339(holder.since.millis()))
        .line("age", duration::print(age_ms - age_ms % 1_000))
        .optional_line("lease-ends", holder.lease_end_ms(workspace.spec.lock_lease_ms).map(rfc3339));
    Ok(text.print().into())
}

pub(super) fn lock_info(request: &RequestContext<'_>) -> Result<Bytes, Refusal> {
    Ok(workspace(request)?.lock.holder().map(|holder| holder.info.clone()).unwrap_or_default())
}

pub(super) fn history(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["serial", "version", "written", "user", "bytes", "lineage"]);
    for (version, name) in named(&workspace(request)?.versions) {
        table.row([
            name,
            version.number.to_string(),
            rfc3339(version.written.millis()),
            version.user.to_string(),
            version.summary.size_bytes.to_string(),
            version.summary.lineage.clone(),
        ]);
    }
    Ok(table.print())
}

pub(super) fn version_status(request: &RequestContext<'_>) -> Result<Bytes, Refusal> {
    let version = version(request)?;
    let text = KeyValues::new()
        .line("version", version.number)
        .line("serial", version.summary.serial)
        .line("lineage", &version.summary.lineage)
        .line("bytes", version.summary.size_bytes)
        .line("stored-bytes", version.stored_bytes)
        .line("sha256", hex(version.summary.sha256))
        .line("md5", STANDARD.encode(version.summary.md5))
        .line("key", &version.data_key.key_id)
        .line("user", &version.user)
        .optional_line("lock", version.lock.as_ref())
        .optional_line("rollback-of", version.rollback_of)
        .line("written", rfc3339(version.written.millis()))
        .optional_line("replaced", version.replaced.map(|replaced| rfc3339(replaced.millis())));
    Ok(text.print().into())
}
