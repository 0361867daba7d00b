//! Renders volumes as text.

use crate::core::json;
use crate::core::streams::DELETED;
use crate::core::table::RequestContext;
use blixard_engine_state::{NodeId, State, VolumeId};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, size, time::rfc3339, yes_no};

fn node_name(state: &State, node: Option<NodeId>) -> Option<&str> {
    Some(&state.nodes.get(node?)?.name)
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let volume = request.state.volumes.get(VolumeId(request.object)).ok_or_else(gone)?;
    let text = KeyValues::new()
        .line("id", volume.id)
        .line("name", &volume.name)
        .line("state", volume.state())
        .line("size", size::print(volume.settings.bytes))
        .optional_line("vm", volume.vm)
        .optional_line("node", node_name(request.state, volume.node))
        .optional_line("moving-to", node_name(request.state, volume.target()))
        .line("storage", if volume.is_local() { "local" } else { "shared" })
        .line("storage-name", blixard_engine_state::storage::name_of(volume.shared_storage.as_deref()))
        .line("directory", volume.directory_name())
        .line("identity", volume.identity())
        .line("snapshots", volume.layers.len())
        .line("iops", volume.settings.iops)
        .line("bandwidth", size::print(volume.settings.bandwidth))
        .line("backup", yes_no::print(!volume.settings.skips_backups))
        .line("protect", yes_no::print(volume.is_protected))
        .optional_line("operation", volume.operation())
        .line("owner", &volume.owner)
        .line("version", volume.version)
        .line("created", rfc3339(volume.created.millis()))
        .line("changed", rfc3339(volume.changed.millis()))
        .optional_line("error", volume.error.as_deref());
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let types = json::Types {
        strings: "node moving-to error",
        numbers: "id size vm snapshots iops bandwidth operation version",
        flags: "backup protect",
        ..json::Types::default()
    };
    Ok(types.print(&status(request)?))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "state", "size", "vm", "node", "owner"]);
    for volume in request.state.volumes.iter() {
        table.row([
            volume.name.to_string(),
            volume.state().to_string(),
            size::print(volume.settings.bytes),
            volume.vm.map(|vm| vm.to_string()).unwrap_or_default(),
            node_name(request.state, volume.node).unwrap_or_default().to_owned(),
            volume.owner.to_string(),
        ]);
    }
    Ok(table.print())
}

/// The line of `wait`.
pub(super) fn outcome(state: &State, id: u64) -> Option<String> {
    let Some(volume) = state.volumes.get(VolumeId(id)) else { return Some(DELETED.to_owned()) };
    (!state.is_volume_changing(volume, None)).then(|| volume.state().to_string())
}
