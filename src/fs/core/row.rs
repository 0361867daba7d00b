//! Constructors for the rows of a directory's table, after `dirtab` in plan9port's acme/fsys.c.
//!
//! A standard file has the same name, behaviour and readers in every directory. A row states only where it differs,
//! with the methods of [`FileDef`].

use super::table::{CloneFile, FileContent, FileDef, OpenFn};
use super::verbs::Verb;
use crate::access::privacy::Readers;
use blixard_engine_state::Permission;
use blixard_fs_tree::Behaviour;

/// A file that is not a standard one.
pub(crate) const fn file(
    number: u8,
    name: &'static str,
    content: FileContent,
    readers: Readers,
    help: &'static str,
) -> FileDef {
    FileDef { number, name, content, behaviour: Behaviour::PLAIN, readers, help }
}

pub(crate) const fn ctl(number: u8, verbs: &'static [Verb]) -> FileDef {
    file(number, "ctl", FileContent::Ctl(verbs), Readers::ANYONE, "control verbs; read it to list them")
}

pub(crate) const fn new(number: u8, clone_file: &'static CloneFile, help: &'static str) -> FileDef {
    file(number, "new", FileContent::New(clone_file), Readers::ANYONE, help)
}

pub(crate) const fn list(number: u8, content: FileContent, help: &'static str) -> FileDef {
    file(number, "list", content, Readers::USERS, help)
}

pub(crate) const fn status(number: u8, content: FileContent, help: &'static str) -> FileDef {
    file(number, "status", content, Readers::USERS, help)
}

pub(crate) const fn json(number: u8, content: FileContent, help: &'static str) -> FileDef {
    file(number, "json", content, Readers::USERS, help).behaves_as(Behaviour::JSON)
}

/// Writing to it only chooses where to resume, so the right to read is enough.
pub(crate) const fn events(number: u8, open: OpenFn, help: &'static str) -> FileDef {
    let content = FileContent::Stream(open, Some(Permission::Read));
    file(number, "events", content, Readers::USERS, help).behaves_as(Behaviour::EVENTS)
}

pub(crate) const fn wait(number: u8, open: OpenFn, help: &'static str) -> FileDef {
    file(number, "wait", FileContent::Stream(open, None), Readers::USERS, help).behaves_as(Behaviour::WAIT)
}
