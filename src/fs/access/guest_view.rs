//! The tree as a guest has it. Its confinement hides other objects; this selects the files, and adds `self`.
//!
//! `self` is a second name for the guest's directory, with qid paths that are the same in every guest. So in a fork, a
//! file that was open in its source, or a working directory there, becomes the fork's own.

use super::confinement::directory_of;
use super::privacy::Guests;
use crate::Server;
use crate::core::qid::{LINK, QidParts};
use blixard_engine_state::Guest;
use blixard_fs_tree::{
    Behaviour, Caller, Completion, CreateKind, Credential, DirEntry, FileKind, OpenMode, OpenedFile, QidPath, Sizing,
    Stat, Tree, gone,
};
use blixard_text::Refusal;

const SELF: &str = "self";
/// Marks the kind in the qid paths below `self`, whose object is 0.
const ALIAS: u8 = 1 << 7;
/// After all other entries of the root.
const SELF_COOKIE: u64 = 1 << 60;

pub struct GuestView {
    server: Server,
    home: QidParts,
}

impl GuestView {
    pub fn new(server: Server, guest: Guest) -> GuestView {
        GuestView { server, home: directory_of(guest) }
    }

    fn self_directory(&self) -> QidPath {
        alias(self.home.pack())
    }

    /// The path that the server knows.
    fn real(&self, path: QidPath) -> QidPath {
        if !is_alias(path) {
            return path;
        }
        QidParts { kind: self.home.kind, object: self.home.object, ..QidParts::unpack(path) }.pack()
    }

    /// The path under which the guest sees an entry of `dir`, if it does. 9P reaches files only by their names.
    fn shown(&self, dir: QidPath, name: &str, entry: QidPath) -> Option<QidPath> {
        let parts = QidParts::unpack(entry);
        let is_member = parts.member != 0 && QidParts::unpack(dir).member == 0;
        let is_own = (parts.kind, parts.object) == (self.home.kind, self.home.object);
        let is_directory_or_link = name == ".." || is_member || matches!(parts.file, 0 | LINK);
        let is_listed = is_directory_or_link
            || match self.server.layout().guests_of(parts) {
                Guests::None => false,
                Guests::Ancestors => !is_own,
                Guests::All => true,
            };
        is_listed.then_some(if is_alias(dir) { alias(entry) } else { entry })
    }
}

fn is_alias(path: QidPath) -> bool {
    QidParts::unpack(path).kind & ALIAS != 0
}

fn alias(path: QidPath) -> QidPath {
    QidParts { kind: ALIAS, object: 0, ..QidParts::unpack(path) }.pack()
}

/// Every user of the guest has the same rights, and the host's uids mean nothing there.
fn adapted(stat: Stat, qid_path: QidPath) -> Stat {
    Stat { qid_path, owner_uid: 0, nlink: 1, ..stat }
}

impl Tree for GuestView {
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        self.server.caller(credential, authenticated_by, dialect)
    }

    fn walk(&self, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
        if dir == QidPath::ROOT && name == SELF {
            return Ok(self.self_directory());
        }
        if dir == self.self_directory() && name == ".." {
            return Ok(QidPath::ROOT);
        }
        self.shown(dir, name, self.server.walk(caller, self.real(dir), name)?).ok_or_else(gone)
    }

    fn name(&self, caller: &Caller, path: QidPath) -> Result<String, Refusal> {
        if path == self.self_directory() { Ok(SELF.to_owned()) } else { self.server.name(caller, self.real(path)) }
    }

    fn stat(&self, caller: &Caller, path: QidPath) -> Result<Stat, Refusal> {
        self.server.stat(caller, self.real(path)).map(|stat| adapted(stat, path))
    }

    fn exact_stat(&self, caller: &Caller, path: QidPath) -> Completion<Stat> {
        self.server.exact_stat(caller, self.real(path)).map(move |stat| adapted(stat, path))
    }

    fn behaviour(&self, caller: &Caller, path: QidPath) -> Behaviour {
        self.server.behaviour(caller, self.real(path))
    }

    fn sizing(&self, caller: &Caller, path: QidPath) -> Option<Sizing> {
        self.server.sizing(caller, self.real(path))
    }

    fn readdir(
        &self,
        caller: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let mut has_room = true;
        self.server.readdir(caller, self.real(dir), after, &mut |entry| {
            if let Some(qid_path) = self.shown(dir, &entry.name, entry.qid_path) {
                has_room = visit(DirEntry { qid_path, ..entry });
            }
            has_room
        })?;
        if has_room && dir == QidPath::ROOT && after < SELF_COOKIE {
            let qid_path = self.self_directory();
            visit(DirEntry { name: SELF.to_owned(), qid_path, kind: FileKind::Directory, cookie: SELF_COOKIE });
        }
        Ok(())
    }

    fn readlink(&self, caller: &Caller, path: QidPath) -> Result<String, Refusal> {
        self.server.readlink(caller, self.real(path))
    }

    fn open(&self, caller: &Caller, path: QidPath, mode: OpenMode) -> Result<OpenedFile, Refusal> {
        self.server.open(caller, self.real(path), mode)
    }

    fn remove(&self, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()> {
        self.server.remove(caller, self.real(dir), name, directory)
    }

    fn truncate(&self, caller: &Caller, path: QidPath, size: u64) -> Result<(), Refusal> {
        self.server.truncate(caller, self.real(path), size)
    }

    fn refuse_create(&self, caller: &Caller, dir: QidPath, name: &str, creation: CreateKind) -> Refusal {
        self.server.refuse_create(caller, self.real(dir), name, creation)
    }

    fn record_error(&self, caller: &Caller, refusal: &Refusal) {
        self.server.record_error(caller, refusal);
    }
}
