//! Directory listings.
//!
//! An entry's cookie is the base of its group plus its number, so a listing can resume after any entry, whatever has
//! been created or deleted meanwhile. Files come first, with a base of 0.

use super::qid::{LINK, QidParts};
use super::resolve::Resolved;
use super::server::Server;
use super::table::{FileDef, KindTable, Layout, MemberScope, RemoteMembers, RequestContext};
use crate::access::confinement::is_visible;
use crate::access::confinement::visible_ids;
use blixard_engine_state::State;
use blixard_fs_tree::{Caller, Completion, DirEntry, FileKind, QidPath};
use blixard_text::{Code, Refusal};

const SUBDIRECTORY_COOKIE_BASE: u64 = 1 << 8;
const KIND_COOKIE_BASE: u64 = 1 << 47;
/// Also the base of the root's directories, and of a subdirectory's members.
const OBJECT_COOKIE_BASE: u64 = 1 << 48;
const LINK_COOKIE_BASE: u64 = 2 << 48;

/// Receives each entry, and returns false to end the listing.
type Visitor<'v> = &'v mut dyn FnMut(DirEntry) -> bool;

/// Visits the entries whose cookies are greater than `after`.
pub(super) fn readdir(
    server: &Server,
    caller: &Caller,
    dir: QidPath,
    after: u64,
    visit: Visitor<'_>,
) -> Result<(), Refusal> {
    let (state, layout, parts) = (server.state(), server.layout(), QidParts::unpack(dir));
    server.refused_unlinks().record_listing(caller, dir);
    match server.resolve(&state, caller, dir)? {
        Resolved::Root => {
            let entries = files(layout.files, parts).chain(kinds(layout, None, OBJECT_COOKIE_BASE));
            visit_after(entries.filter(|entry| is_visible(&state, &caller.user, entry.qid_path)), after, visit);
        }
        Resolved::KindDir(kind) => match visible_ids(&state, &caller.user, kind.number) {
            Some(allowed) => {
                let fixed = files(kind.files, parts).filter(|entry| is_visible(&state, &caller.user, entry.qid_path));
                visit_after(fixed.chain(confined_objects(&state, kind, &allowed)), after, visit);
            }
            None => {
                let fixed = files(kind.files, parts).chain(kinds(layout, Some(kind.number), KIND_COOKIE_BASE));
                visit_after(fixed.chain(objects_after(&state, kind, after)), after, visit);
            }
        },
        Resolved::Object(kind, _) => {
            visit_after(files(kind.object_files, parts).chain(subdirectories(kind, parts)), after, visit);
        }
        Resolved::Subdirectory(directory, _, None) => {
            let scope = MemberScope { server, state: &state, caller, object: parts.object };
            visit_after(files(directory.files, parts).chain(members((directory.members)(&scope), parts)), after, visit);
        }
        Resolved::Subdirectory(directory, _, Some(_)) => {
            visit_after(files(directory.member_files, parts), after, visit)
        }
        Resolved::Link(_) | Resolved::File(..) | Resolved::KindFile(..) => {
            return Err(Refusal::new(Code::NotDirectory, "invalid path: this is not a directory"));
        }
    }
    Ok(())
}

pub(super) fn remote_entries(server: &Server, caller: &Caller, dir: QidPath) -> Completion<Vec<DirEntry>> {
    let parts = QidParts::unpack(dir);
    let asking = if parts.member == 0 { remote_members(server, caller, dir) } else { None };
    match asking {
        Some(asking) => Completion::Later(Box::pin(async move { Ok(members(asking.await?, parts).collect()) })),
        None => Completion::Now(Ok(Vec::new())),
    }
}

/// None unless this is a subdirectory whose members another node has, or the directory of such a member.
pub(super) fn remote_members(server: &Server, caller: &Caller, dir: QidPath) -> Option<RemoteMembers> {
    let parts = QidParts::unpack(dir);
    let directory = server.layout().kind(parts.kind)?.subdirectory_at(parts)?;
    if parts.file != directory.number {
        return None;
    }
    let state = server.state();
    server.resolve(&state, caller, dir).ok()?;
    (directory.remote_members)(&RequestContext::new(server, &state, caller, parts))
}

fn visit_after(entries: impl Iterator<Item = DirEntry>, after: u64, visit: Visitor<'_>) {
    // `all` stops as soon as the visitor returns false.
    entries.filter(|entry| entry.cookie > after).all(visit);
}

fn files(files: &[FileDef], dir: QidParts) -> impl Iterator<Item = DirEntry> {
    files.iter().map(move |file| DirEntry {
        name: file.name.to_owned(),
        qid_path: QidParts { file: file.number, ..dir }.pack(),
        kind: file.kind(),
        cookie: u64::from(file.number),
    })
}

fn kinds(layout: &Layout, parent: Option<u8>, cookie_base: u64) -> impl Iterator<Item = DirEntry> {
    layout.kinds_in(parent).map(move |kind| {
        let qid_path = QidParts::new(kind.number, 0, 0).pack();
        directory_entry(kind.name.to_owned(), qid_path, cookie_base + u64::from(kind.number))
    })
}

/// A kind's objects and then their links. There may be millions, so this seeks to the cookie.
fn objects_after(state: &State, kind: &KindTable, after: u64) -> impl Iterator<Item = DirEntry> {
    let objects = (after < LINK_COOKIE_BASE).then(|| (kind.after)(state, after.saturating_sub(OBJECT_COOKIE_BASE)));
    let linked = (kind.linked_after)(state, after.saturating_sub(LINK_COOKIE_BASE));
    let objects = objects.into_iter().flatten().map(move |(id, name)| object_entry(kind, id, name));
    objects.chain(linked.filter_map(move |(id, name)| Some(link_entry(kind, id, name?))))
}

/// A kind's objects and links as a confined user sees them.
fn confined_objects(state: &State, kind: &KindTable, allowed: &[u64]) -> impl Iterator<Item = DirEntry> {
    let objects = allowed.iter().filter_map(move |id| Some((*id, (kind.object)(state, *id)?.name)));
    let links = objects.clone().filter_map(move |(id, name)| Some(link_entry(kind, id, &name?)));
    objects.map(move |(id, _)| object_entry(kind, id, None)).chain(links)
}

fn subdirectories(kind: &KindTable, object: QidParts) -> impl Iterator<Item = DirEntry> {
    kind.subdirectories.iter().map(move |directory| {
        let qid_path = QidParts { file: directory.number, ..object }.pack();
        directory_entry(directory.name.to_owned(), qid_path, SUBDIRECTORY_COOKIE_BASE + u64::from(directory.number))
    })
}

fn members(members: Vec<(u64, String)>, parts: QidParts) -> impl Iterator<Item = DirEntry> {
    members.into_iter().filter_map(move |(member, name)| {
        Some(directory_entry(name, parts.member_path(member)?, OBJECT_COOKIE_BASE + member))
    })
}

fn object_entry(kind: &KindTable, id: u64, name: Option<&str>) -> DirEntry {
    let name = if kind.numbered { id.to_string() } else { name.unwrap_or_default().to_owned() };
    directory_entry(name, QidParts::new(kind.number, 0, id).pack(), OBJECT_COOKIE_BASE + id)
}

fn link_entry(kind: &KindTable, id: u64, name: &str) -> DirEntry {
    let qid_path = QidParts::new(kind.number, LINK, id).pack();
    DirEntry { name: name.to_owned(), qid_path, kind: FileKind::Link, cookie: LINK_COOKIE_BASE + id }
}

fn directory_entry(name: String, qid_path: QidPath, cookie: u64) -> DirEntry {
    DirEntry { name, qid_path, kind: FileKind::Directory, cookie }
}
