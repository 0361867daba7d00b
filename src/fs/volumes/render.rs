//! Renders volumes as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, keyword, owned};
use blixard_api::view;
use blixard_engine_state::vm::file_systems::FileSystem;
use blixard_engine_state::{NamedVolume, NodeId, State, VolumeId, storage};
use blixard_fs_tree::gone;
use blixard_risks::{Object, volume_file_system, warning_line};
use blixard_text::{Refusal, columns::Table, kv::KeyValues, size, time::rfc3339, yes_no};

fn node_name(state: &State, node: Option<NodeId>) -> Option<&str> {
    Some(&state.nodes.get(node?)?.name)
}

fn volume<'a>(request: &RequestContext<'a>) -> Result<&'a NamedVolume, Refusal> {
    request.state.volumes.get(VolumeId(request.object)).ok_or_else(gone)
}

fn view(state: &State, volume: &NamedVolume) -> view::Volume {
    let kept = volume.kept.as_ref();
    let file_system = volume_file_system(state, volume);
    build!(view::Volume {
        id: volume.id.0,
        name: volume.name.to_string(),
        state: keyword(volume.state()),
        size: volume.settings.bytes,
        vm: volume.vm.map(|vm| vm.0),
        node: owned(node_name(state, volume.node)),
        moving_to: owned(node_name(state, volume.target())),
        storage: if volume.is_local() { "local" } else { "shared" }.to_owned(),
        storage_name: storage::name_of(volume.shared_storage.as_deref()).to_owned(),
        directory: volume.directory_name().to_string(),
        identity: Some(volume.identity().to_string()),
        snapshots: volume.layers.len() as u64,
        iops: volume.settings.iops,
        bandwidth: volume.settings.bandwidth,
        backup: !volume.settings.skips_backups,
        protect: volume.is_protected,
        operation: volume.operation().map(|id| id.0),
        owner: volume.owner.to_string(),
        version: volume.version,
        created: rfc3339(volume.created.millis()),
        changed: rfc3339(volume.changed.millis()),
        error: owned(volume.error.as_deref()),
        kept_from: owned(kept.map(|kept| &kept.of)),
        kept_since: kept.map(|kept| rfc3339(kept.at_ms)),
        awaits_node: owned(kept.filter(|_| volume.awaits_old_disk()).map(|kept| &kept.node_name)),
        used_percent: file_system.map(FileSystem::percent),
        warning: warning_line(state, Object::Volume(volume)),
    })
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, volume(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("state", view.state)
        .line("size", size::print(view.size))
        .optional_line("used-percent", view.used_percent)
        .optional_line("vm", view.vm)
        .optional_line("node", view.node)
        .optional_line("moving-to", view.moving_to)
        .optional_line("kept-from", view.kept_from)
        .optional_line("kept-since", view.kept_since)
        .optional_line("awaits-node", view.awaits_node)
        .line("storage", view.storage)
        .line("storage-name", view.storage_name)
        .line("directory", view.directory)
        .optional_line("identity", view.identity)
        .line("snapshots", view.snapshots)
        .line("iops", view.iops)
        .line("bandwidth", size::print(view.bandwidth))
        .line("backup", yes_no::print(view.backup))
        .line("protect", yes_no::print(view.protect))
        .optional_line("operation", view.operation)
        .line("owner", view.owner)
        .line("version", view.version)
        .line("created", view.created)
        .line("changed", view.changed)
        .optional_line("warning", view.warning)
        .optional_line("error", view.error);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, volume(request)?)))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "state", "size", "vm", "node", "owner", "used"]);
    for volume in request.state.volumes.iter() {
        let view = view(request.state, volume);
        table.row([
            view.name,
            view.state.to_string(),
            size::print(view.size),
            cell(view.vm),
            cell(view.node),
            view.owner,
            cell(view.used_percent.map(|percent| format!("{percent}%"))),
        ]);
    }
    Ok(table.print())
}

/// The line of `wait`.
pub(super) fn outcome(state: &State, id: u64) -> Option<String> {
    let Some(volume) = state.volumes.get(VolumeId(id)) else { return Some(DELETED.to_owned()) };
    (!state.is_volume_changing(volume, None)).then(|| volume.state().to_string())
}
