//! Directory operations: name lookup, listing, removal, and the errors for attempts to create files.

use super::qid::{LINK, QidParts, ROOT};
use super::server::{Resolved, Server};
use super::subdirectories;
use super::table::{FileDef, KindTable};
use super::tree::{Caller, CreateKind, DirEntry, FileKind, QidPath, Tree};
use crate::engine::state::{Command, State};
use crate::fs::root::{FILES as ROOT_FILES, KINDS};
use crate::text::{Code, Refusal, attrs::shown, nearest};

/// Looks up the directory of an object kind by name, inside another kind's directory or, with `None`, in the root.
fn find_kind_dir(within: Option<u8>, name: &str) -> Option<QidPath> {
    let kind = KINDS.iter().find(|kind| kind.parent == within && kind.name == name)?;
    Some(QidParts::new(kind.number, 0, 0).pack())
}

impl Server {
    /// Readdir cookies order the entries: files by number, then kind directories, then objects by id, then links by
    /// their object's id.
    const KIND_COOKIE_BASE: u64 = 1 << 47;
    pub(crate) const OBJECT_COOKIE_BASE: u64 = 1 << 48;
    pub(crate) const LINK_COOKIE_BASE: u64 = 2 << 48;

    /// Visits a table's files after a cookie. Returns false if the visitor stopped.
    pub(super) fn visit_files(
        files: &[FileDef],
        directory: QidParts,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> bool {
        files.iter().filter(|f| u64::from(f.number) > after).all(|file| {
            let qid_path = QidParts { file: file.number, ..directory }.pack();
            visit(DirEntry { name: file.name.to_owned(), qid_path, kind: file.kind(), cookie: u64::from(file.number) })
        })
    }

    pub(super) fn visit_root(after: u64, visit: &mut dyn FnMut(DirEntry) -> bool) {
        if !Server::visit_files(ROOT_FILES, QidParts::unpack(QidPath::ROOT), after, visit) {
            return;
        }
        Server::visit_kinds(None, Server::OBJECT_COOKIE_BASE, after, visit);
    }

    /// Visits the kind directories inside another kind's directory or the root, with cookies counted from
    /// `cookie_base`. Returns false if the visitor stopped.
    fn visit_kinds(within: Option<u8>, cookie_base: u64, after: u64, visit: &mut dyn FnMut(DirEntry) -> bool) -> bool {
        let kinds = KINDS.iter().filter(|kind| kind.parent == within && cookie_base + u64::from(kind.number) > after);
        kinds.map(|kind| (kind, QidParts::new(kind.number, 0, 0).pack())).all(|(kind, qid_path)| {
            let cookie = cookie_base + u64::from(kind.number);
            visit(DirEntry { name: kind.name.to_owned(), qid_path, kind: FileKind::Directory, cookie })
        })
    }

    pub(crate) fn visit_kind_dir(state: &State, kind: &KindTable, after: u64, visit: &mut dyn FnMut(DirEntry) -> bool) {
        let has_more = Server::visit_files(kind.files, QidParts::new(kind.number, 0, 0), after, visit)
            && Server::visit_kinds(Some(kind.number), Server::KIND_COOKIE_BASE, after, visit);
        if !has_more {
            return;
        }
        if after < Server::LINK_COOKIE_BASE {
            for (id, name) in (kind.after)(state, after.saturating_sub(Server::OBJECT_COOKIE_BASE)) {
                let name = if kind.numbered { id.to_string() } else { name.unwrap_or_default().to_owned() };
                let qid_path = QidParts::new(kind.number, 0, id).pack();
                if !visit(DirEntry {
                    name,
                    qid_path,
                    kind: FileKind::Directory,
                    cookie: Server::OBJECT_COOKIE_BASE + id,
                }) {
                    return;
                }
            }
        }
        for (id, name) in (kind.linked_after)(state, after.saturating_sub(Server::LINK_COOKIE_BASE)) {
            let Some(name) = name else { continue };
            let qid_path = QidParts::new(kind.number, LINK, id).pack();
            if !visit(DirEntry {
                name: name.to_owned(),
                qid_path,
                kind: FileKind::Link,
                cookie: Server::LINK_COOKIE_BASE + id,
            }) {
                return;
            }
        }
    }

    pub(crate) fn not_found(name: &str, files: &[FileDef]) -> Refusal {
        let names: Vec<&str> = files.iter().map(|f| f.name).collect();
        let hint = nearest(name, &names).map(|n| format!("; did you mean '{n}'?")).unwrap_or_default();
        Refusal::not_found(format!("'{}' was not found{hint}", shown(name)))
    }

    pub(super) fn walk_in(
        &self,
        state: &State,
        caller: &Caller,
        resolved: &Resolved,
        parts: QidParts,
        name: &str,
    ) -> Result<QidPath, Refusal> {
        let in_table = |files: &'static [FileDef], kind: u8, object: u64| {
            files.iter().find(|f| f.name == name).map(|f| QidParts::new(kind, f.number, object).pack())
        };
        match resolved {
            Resolved::Root => find_kind_dir(None, name)
                .or_else(|| in_table(ROOT_FILES, ROOT, parts.object))
                .ok_or_else(|| Server::not_found(name, ROOT_FILES)),
            Resolved::KindDir(kind) => {
                let number = || {
                    // "07" is not the name of vms/7.
                    let id = name.parse::<u64>().ok().filter(|id| *id > 0 && id.to_string() == name)?;
                    (kind.object)(state, id).map(|_| QidParts::new(kind.number, 0, id).pack())
                };
                let named = || {
                    let id = (kind.find)(state, name)?;
                    Some(QidParts::new(kind.number, if kind.numbered { LINK } else { 0 }, id).pack())
                };
                let numbered = if kind.numbered { number() } else { None };
                let found = in_table(kind.files, kind.number, 0);
                let found = found.or_else(|| find_kind_dir(Some(kind.number), name)).or(numbered).or_else(named);
                found.ok_or_else(|| Server::not_found(name, kind.files))
            }
            Resolved::Object(kind, _) => {
                let found = in_table(kind.object_files, kind.number, parts.object);
                let found = found.or_else(|| subdirectories::find(parts, name));
                found.ok_or_else(|| Server::not_found(name, kind.object_files))
            }
            Resolved::Subdirectory(directory, ..) => directory.walk(self, state, caller, parts, name),
            Resolved::Link(_) | Resolved::File(..) | Resolved::KindFile(..) => {
                Err(Refusal::new(Code::NotDirectory, "invalid path: this is not a directory"))
            }
        }
    }

    pub(crate) fn parent(parts: QidParts) -> QidPath {
        if let Some(directory) = subdirectories::containing(parts) {
            return directory.parent(parts);
        }
        match parts {
            QidParts { kind: ROOT, .. } => QidPath::ROOT,
            QidParts { kind, file: 0, object: 0, .. } => {
                let within = KINDS.iter().find(|k| k.number == kind).and_then(|kind| kind.parent);
                within.map_or(QidPath::ROOT, |parent_kind| QidParts::new(parent_kind, 0, 0).pack())
            }
            QidParts { kind, file: 0 | LINK, .. } => QidParts::new(kind, 0, 0).pack(),
            QidParts { kind, object, .. } => QidParts::new(kind, 0, object).pack(),
        }
    }

    /// The command that implements an unlink or rmdir.
    pub(super) fn removal_command(
        &self,
        caller: &Caller,
        dir: QidPath,
        name: &str,
        directory: bool,
    ) -> Result<Command, Refusal> {
        let (state, qid_path) = (self.state(), self.walk(caller, dir, name)?);
        let not_permitted = |message: String| Err(Refusal::not_permitted(message));
        match (self.resolve(&state, caller, qid_path)?, directory) {
            (Resolved::Object(kind, _), true) => match (kind.delete)(&state, QidParts::unpack(qid_path).object) {
                Some(command) => Ok(command),
                None => not_permitted(format!(
                    "no permission for rmdir: objects in /{} cannot be deleted with rmdir",
                    kind.name
                )),
            },
            (Resolved::Object(..) | Resolved::Subdirectory(..) | Resolved::KindDir(_) | Resolved::Root, false) => {
                Err(Refusal::new(Code::IsDirectory, "invalid rm: this is a directory; rmdir deletes an object"))
            }
            (Resolved::Link(_), false) => not_permitted(format!(
                "no permission to rm '{}': it is an object's name; write `set name=` to its ctl to remove the name, \
                 or rmdir the numbered directory to delete the object",
                shown(name)
            )),
            (Resolved::File(_, _, Some(_)), false) => not_permitted(format!(
                "no permission to rm '{}': it belongs to its object; rmdir deletes the object",
                shown(name)
            )),
            (Resolved::File(..) | Resolved::KindFile(..) | Resolved::Link(_), true) => {
                Err(Refusal::new(Code::NotDirectory, "invalid rmdir: this is not a directory"))
            }
            _ => not_permitted(format!("no permission to remove '{}': it is part of the tree", shown(name))),
        }
    }

    /// The error for an attempt to create a file, with a hint at the supported way.
    pub(super) fn creation_error(&self, caller: &Caller, dir: QidPath, name: &str, creation: CreateKind) -> Refusal {
        let hint = match self.resolve(&self.state(), caller, dir) {
            Ok(Resolved::KindDir(kind)) if kind.files.iter().any(|f| f.name == "new") => {
                format!("to create an object, write attributes to /{}/new", kind.name)
            }
            _ => "nothing can be created here".to_owned(),
        };
        let name = shown(name);
        Refusal::not_permitted(match creation {
            CreateKind::File => {
                format!("no permission to create the file '{name}': {hint}; write to the existing files")
            }
            CreateKind::Directory => format!("no permission for mkdir '{name}': {hint}"),
            CreateKind::Link => {
                format!("no permission for a link '{name}': names are set with `set name=` in an object's ctl")
            }
            CreateKind::Special => format!("no permission for a special file '{name}': {hint}"),
            CreateKind::Rename => {
                format!("no permission to rename to '{name}': write `set name=` to the object's ctl instead")
            }
            CreateKind::Attributes => {
                "no permission: owners, modes and times in this tree are derived from the cluster state".to_owned()
            }
        })
    }
}
