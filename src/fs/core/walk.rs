//! Name lookup.

use super::qid::{LINK, QidParts, ROOT};
use super::resolve::Resolved;
use super::server::Server;
use super::table::{FileDef, KindTable, MemberScope};
use crate::access::confinement::is_visible;
use blixard_engine_state::State;
use blixard_fs_tree::{Caller, QidPath};
use blixard_text::{Code, Refusal, attrs::shown, nearest};

/// Linux's NAME_MAX.
const NAME_BYTES_MAX: usize = 255;

pub(super) fn walk(server: &Server, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
    let parts = QidParts::unpack(dir);
    if name == ".." {
        return Ok(parent(server, parts));
    }
    if name.len() > NAME_BYTES_MAX {
        let message = format!("the name '{}' is too long: the limit is {NAME_BYTES_MAX} bytes", shown(name));
        return Err(Refusal::new(Code::NameTooLong, message));
    }
    let state = server.state();
    let found = find(server, &state, caller, dir, name)?;
    if is_visible(&state, &caller.user, found) { Ok(found) } else { Err(not_found(name, &[])) }
}

/// Looks up a name. The result may be hidden from the caller.
fn find(server: &Server, state: &State, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
    let (layout, parts) = (server.layout(), QidParts::unpack(dir));
    let numbered = |file: u8| QidParts { file, ..parts }.pack();
    let file_in = |files: &[FileDef]| files.iter().find(|file| file.name == name).map(|file| numbered(file.number));
    let kind_in = |parent: Option<u8>| {
        layout.kinds_in(parent).find(|kind| kind.name == name).map(|kind| QidParts::new(kind.number, 0, 0).pack())
    };
    let (found, files) = match server.resolve(state, caller, dir)? {
        Resolved::Root => (kind_in(None).or_else(|| file_in(layout.files)), layout.files),
        Resolved::KindDir(kind) => {
            let fixed = file_in(kind.files).or_else(|| kind_in(Some(kind.number)));
            (fixed.or_else(|| find_object(state, kind, name)), kind.files)
        }
        Resolved::Object(kind, _) => {
            let subdirectory =
                || kind.subdirectories.iter().find(|dir| dir.name == name).map(|dir| numbered(dir.number));
            (file_in(kind.object_files).or_else(subdirectory), kind.object_files)
        }
        Resolved::Subdirectory(directory, _, None) => {
            let scope = MemberScope { server, state, caller, object: parts.object };
            (file_in(directory.files).or_else(|| parts.member_path((directory.find)(&scope, name)?)), directory.files)
        }
        Resolved::Subdirectory(directory, _, Some(_)) => (file_in(directory.member_files), directory.member_files),
        Resolved::Link(_) | Resolved::File(..) | Resolved::KindFile(..) => {
            return Err(Refusal::new(Code::NotDirectory, "invalid path: this is not a directory"));
        }
    };
    found.ok_or_else(|| not_found(name, files))
}

/// Looks up an object's directory, or the link with its name.
fn find_object(state: &State, kind: &KindTable, name: &str) -> Option<QidPath> {
    let by_id = || {
        // "07" is not the name of vms/7.
        let id = name.parse::<u64>().ok().filter(|id| kind.numbered && *id > 0 && id.to_string() == name)?;
        (kind.object)(state, id).map(|_| QidParts::new(kind.number, 0, id).pack())
    };
    let by_name = || {
        let id = (kind.find)(state, name)?;
        Some(QidParts::new(kind.number, if kind.numbered { LINK } else { 0 }, id).pack())
    };
    by_id().or_else(by_name)
}

fn parent(server: &Server, parts: QidParts) -> QidPath {
    let kind = server.layout().kind(parts.kind);
    if let Some(directory) = kind.and_then(|kind| kind.subdirectory_at(parts)) {
        return match parts {
            QidParts { file, .. } if file != directory.number => QidParts { file: directory.number, ..parts }.pack(),
            QidParts { member: 0, .. } => QidParts { file: 0, ..parts }.pack(),
            _ => QidParts { member: 0, ..parts }.pack(),
        };
    }
    match parts {
        QidParts { kind: ROOT, .. } => QidPath::ROOT,
        QidParts { file: 0, object: 0, .. } => {
            kind.and_then(|kind| kind.parent).map_or(QidPath::ROOT, |parent| QidParts::new(parent, 0, 0).pack())
        }
        QidParts { kind, file: 0 | LINK, .. } => QidParts::new(kind, 0, 0).pack(),
        QidParts { kind, object, .. } => QidParts::new(kind, 0, object).pack(),
    }
}

fn not_found(name: &str, files: &[FileDef]) -> Refusal {
    let names: Vec<&str> = files.iter().map(|f| f.name).collect();
    let hint = nearest(name, &names).map(|n| format!("; did you mean '{n}'?")).unwrap_or_default();
    Refusal::not_found(format!("'{}' was not found{hint}", shown(name)))
}
