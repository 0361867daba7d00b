//! Directories inside an object, such as `vms/ID/exec`. Each has fixed files and a changing set of members. A member is
//! a directory with fixed files of its own.

use super::qid::{MEMBER_MAX, PARENT_MAX, QidParts};
use super::server::{Resolved, Server};
use super::table::{FileDef, ObjectMeta};
use super::tree::{Caller, DirEntry, FileKind, QidPath, gone};
use crate::engine::state::State;
use crate::text::Refusal;

/// All subdirectories, ordered by number within a kind.
static SUBDIRECTORIES: &[&Subdirectory] = &[&crate::fs::vms::exec::DIRECTORY];

/// The readdir cookies of subdirectories follow those of the object's files.
const COOKIE_BASE: u64 = 1 << 8;

/// The table of one subdirectory. Its number and the numbers of all its files share one range with the files of the
/// object.
pub(crate) struct Subdirectory {
    /// The number of the kind whose objects have it.
    pub(crate) kind: u8,
    /// Its file number, which its members' directories have too.
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) files: &'static [FileDef],
    /// The placeholder for a member's name in the README.
    pub(crate) member_label: &'static str,
    pub(crate) member_files: &'static [FileDef],
    /// The numbers and names of the members that the caller sees, ordered by number.
    pub(crate) members: fn(&MemberScope<'_>) -> Vec<(u64, String)>,
    /// The number of the member with this name.
    pub(crate) find: fn(&MemberScope<'_>, &str) -> Option<u64>,
    /// The name of the member with this number, if the caller sees it.
    pub(crate) member_name: fn(&MemberScope<'_>, u64) -> Option<String>,
}

/// The context of a member lookup.
pub(crate) struct MemberScope<'a> {
    pub(crate) server: &'a Server,
    pub(crate) state: &'a State,
    pub(crate) caller: &'a Caller,
    pub(crate) object: u64,
}

/// The subdirectories that each object of a kind has.
pub(crate) fn of_kind(kind: u8) -> impl Iterator<Item = &'static Subdirectory> {
    SUBDIRECTORIES.iter().copied().filter(move |directory| directory.kind == kind)
}

/// The subdirectory that a qid path refers to or lies in.
pub(super) fn containing(parts: QidParts) -> Option<&'static Subdirectory> {
    of_kind(parts.kind).filter(|_| parts.object != 0).find(|directory| {
        let mut files = directory.files.iter().chain(directory.member_files);
        directory.number == parts.file || files.any(|file| file.number == parts.file)
    })
}

/// The subdirectory of an object with this name.
pub(crate) fn find(object: QidParts, name: &str) -> Option<QidPath> {
    let directory = of_kind(object.kind).find(|directory| directory.name == name)?;
    Some(QidParts { file: directory.number, ..object }.pack())
}

/// Lists the subdirectories of an object after a cookie.
pub(super) fn visit_all(object: QidParts, after: u64, visit: &mut dyn FnMut(DirEntry) -> bool) {
    let entries = of_kind(object.kind).map(|directory| DirEntry {
        name: directory.name.to_owned(),
        qid_path: QidParts { file: directory.number, ..object }.pack(),
        kind: FileKind::Directory,
        cookie: COOKIE_BASE + u64::from(directory.number),
    });
    entries.filter(|entry| entry.cookie > after).all(visit);
}

impl Subdirectory {
    /// The files of the subdirectory or of a member, whichever `parts` lies in.
    fn files_at(&self, parts: QidParts) -> &'static [FileDef] {
        if parts.member == 0 { self.files } else { self.member_files }
    }

    /// Resolves a qid path for which [`containing`] returned this subdirectory.
    pub(crate) fn resolve(
        &'static self,
        server: &Server,
        state: &State,
        caller: &Caller,
        parts: QidParts,
        object: ObjectMeta,
    ) -> Result<Resolved, Refusal> {
        let member = match parts.member {
            0 => None,
            member => {
                let scope = MemberScope { server, state, caller, object: parts.object };
                Some((self.member_name)(&scope, member).ok_or_else(gone)?)
            }
        };
        if parts.file == self.number {
            return Ok(Resolved::Subdirectory(self, object, member));
        }
        let file = self.files_at(parts).iter().find(|file| file.number == parts.file).ok_or_else(gone)?;
        Ok(Resolved::File(file, parts.object, Some(object)))
    }

    /// Looks up a name in the subdirectory or in a member.
    pub(crate) fn walk(
        &self,
        server: &Server,
        state: &State,
        caller: &Caller,
        directory: QidParts,
        name: &str,
    ) -> Result<QidPath, Refusal> {
        let files = self.files_at(directory);
        if let Some(file) = files.iter().find(|file| file.name == name) {
            return Ok(QidParts { file: file.number, ..directory }.pack());
        }
        let scope = MemberScope { server, state, caller, object: directory.object };
        let member = if directory.member == 0 { (self.find)(&scope, name) } else { None };
        member.and_then(|member| member_qid_path(directory, member)).ok_or_else(|| Server::not_found(name, files))
    }

    /// Lists the subdirectory or a member after a cookie.
    pub(crate) fn visit(
        &self,
        server: &Server,
        state: &State,
        caller: &Caller,
        directory: QidParts,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) {
        if !Server::visit_files(self.files_at(directory), directory, after, visit) || directory.member != 0 {
            return;
        }
        let members = (self.members)(&MemberScope { server, state, caller, object: directory.object });
        let entries = members.into_iter().filter_map(|(member, name)| {
            let qid_path = member_qid_path(directory, member)?;
            Some(DirEntry { name, qid_path, kind: FileKind::Directory, cookie: Server::OBJECT_COOKIE_BASE + member })
        });
        entries.filter(|entry| entry.cookie > after).all(visit);
    }

    /// The parent of a qid path for which [`containing`] returned this subdirectory.
    pub(crate) fn parent(&self, parts: QidParts) -> QidPath {
        match parts {
            QidParts { file, .. } if file != self.number => QidParts { file: self.number, ..parts },
            QidParts { member: 0, .. } => QidParts { file: 0, ..parts },
            _ => QidParts { member: 0, ..parts },
        }
        .pack()
    }
}

/// `None` if the numbers do not fit in a qid path.
fn member_qid_path(directory: QidParts, member: u64) -> Option<QidPath> {
    let fits = directory.object <= PARENT_MAX && (1..=MEMBER_MAX).contains(&member);
    fits.then(|| QidParts { member, ..directory }.pack())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::root::KINDS;
    use std::collections::BTreeSet;

    #[test]
    fn no_file_number_is_used_twice_within_an_object() {
        for kind in KINDS {
            let mut numbers: Vec<u8> = kind.object_files.iter().map(|file| file.number).collect();
            for directory in of_kind(kind.number) {
                numbers.push(directory.number);
                numbers.extend(directory.files.iter().chain(directory.member_files).map(|file| file.number));
            }
            assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len(), "{}", kind.name);
        }
    }
}
