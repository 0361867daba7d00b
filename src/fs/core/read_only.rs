//! The error for an attempt to change a read-only file, with the way to change a `spec`.

use super::qid::{QidParts, kind};
use super::resolve::Resolved;
use super::server::Server;
use blixard_fs_tree::{Caller, QidPath, Writes};

/// The message for a file that shows attributes which `set` changes. `None` for any other file.
pub(super) fn spec_message(server: &Server, caller: &Caller, qid_path: QidPath) -> Option<String> {
    let Ok(Resolved::File(file, Some(object))) = server.resolve(&server.state(), caller, qid_path) else { return None };
    if file.behaviour.writes != Writes::ThroughSet {
        return None;
    }
    let parts = QidParts::unpack(qid_path);
    let table = server.layout().kind(parts.kind)?;
    let entry = object.name.clone().unwrap_or_else(|| parts.object.to_string());
    let ctl = format!("{}/{entry}/ctl", server.layout().path_of(table));
    let mut message = format!("no permission: '{}' is read-only; write 'set ATTR=VALUE' to {ctl}", file.name);
    // A spec file has only the VMs with a name.
    if let (kind::VMS, Some(name)) = (parts.kind, &object.name) {
        message += &format!(", or run 'blixard edit {name}'");
    }
    Some(message)
}
