//! The texts of `/tofu`. The lock and the hashes of a state are only for those who may read the state.

use super::lookup::workspace;
use super::versions::{named, unique_name, version};
use crate::core::table::RequestContext;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_engine_state::tofu::Workspace;
use blixard_text::{Refusal, columns::Table, duration, hex, kv::KeyValues, time::rfc3339, yes_no};
use bytes::Bytes;
use serde_json::Value;

fn state_name(workspace: &Workspace) -> &'static str {
    match (workspace.lock.holder(), workspace.versions.current()) {
        (Some(_), _) => "locked",
        (None, Some(_)) => "ready",
        (None, None) => "empty",
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn joined<T: ToString>(items: &[T]) -> Option<String> {
    (!items.is_empty()).then(|| items.iter().map(T::to_string).collect::<Vec<_>>().join(","))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "owner", "state", "serial", "bytes", "versions", "changed"]);
    for workspace in request.state.workspaces.iter() {
        let current = workspace.versions.current().map(|version| &version.summary);
        table.row([
            workspace.name.to_string(),
            workspace.owner.to_string(),
            state_name(workspace).to_owned(),
            or_dash(current.map(|current| current.serial)),
            or_dash(current.map(|current| current.size_bytes)),
            workspace.versions.len().to_string(),
            rfc3339(workspace.changed.millis()),
        ]);
    }
    Ok(table.print())
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let workspace = workspace(request)?;
    let (spec, current) = (&workspace.spec, workspace.versions.current());
    let lost_key = current
        .map(|current| &current.data_key.key_id)
        .filter(|id| request.state.secrets.is_key_lost(&request.state.nodes, id));
    let text = KeyValues::new()
        .line("id", workspace.id)
        .line("name", &workspace.name)
        .line("owner", &workspace.owner)
        .line("state", state_name(workspace))
        .line("current", or_dash(current.map(|current| unique_name(current))))
        .optional_line("serial", current.map(|current| current.summary.serial))
        .optional_line("lineage", current.map(|current| &current.summary.lineage))
        .optional_line("bytes", current.map(|current| current.summary.size_bytes))
        .line("versions", workspace.versions.len())
        .optional_line("accept", joined(&workspace.accepted))
        .optional_line("error", lost_key.map(|id| format!("no node has the cluster key {id}")))
        .line("users", or_dash(joined(&spec.users)))
        .line("require-lock", yes_no::print(spec.require_lock))
        .optional_line("protect", spec.protect.then_some("yes"))
        .line("lock-lease", if spec.lock_lease_ms == 0 { "none".into() } else { duration::print(spec.lock_lease_ms) })
        .line("keep-versions", spec.keep_versions)
        .line("keep-age", duration::print(spec.keep_age_ms))
        .line("changed", rfc3339(workspace.changed.millis()));
    Ok(text.print())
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
