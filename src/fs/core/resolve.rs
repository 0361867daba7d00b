//! Resolution of a qid path to the table rows and the object that it refers to.

use super::qid::{LINK, QidParts, ROOT};
use super::server::Server;
use super::table::{FileContent, FileDef, KindTable, MemberScope, ObjectMeta, Subdirectory};
use crate::access::confinement::{check_visible, is_visible};
use blixard_engine_state::State;
use blixard_fs_tree::{Caller, QidPath, gone};
use blixard_text::Refusal;
use blixard_text::error_record::Subject;

/// The entry that a qid path resolves to.
pub(super) enum Resolved {
    Root,
    /// A kind's directory.
    KindDir(&'static KindTable),
    /// An object's directory.
    Object(&'static KindTable, ObjectMeta),
    /// A subdirectory of an object; with a name, the directory of one of its members.
    Subdirectory(&'static Subdirectory, ObjectMeta, Option<String>),
    /// The link with an object's name.
    Link(ObjectMeta),
    /// A file in a kind's directory.
    KindFile(&'static KindTable, &'static FileDef),
    /// A file of the root, or of this object.
    File(&'static FileDef, Option<ObjectMeta>),
}

impl Server {
    /// An open `call` outlasts its object, because the caller may be waiting for that very deletion.
    pub(super) fn is_call_of_deleted_object(&self, state: &State, qid_path: QidPath) -> bool {
        let parts = QidParts::unpack(qid_path);
        let Some(kind) = self.layout().kind(parts.kind).filter(|_| parts.object != 0) else { return false };
        let is_call = |file: &FileDef| file.number == parts.file && matches!(file.content, FileContent::Call(_));
        kind.object_files.iter().any(is_call) && (kind.object)(state, parts.object).is_none()
    }

    /// The object that a file belongs to. It may have been deleted, or hidden from the caller, since the open.
    pub(super) fn subject_of(&self, state: &State, caller: &Caller, file: QidPath) -> Option<Subject> {
        let parts = QidParts::unpack(file);
        if !parts.is_in_object() || !is_visible(state, &caller.user, file) {
            return None;
        }
        let kind = self.layout().kind(parts.kind)?;
        let name = (kind.object)(state, parts.object)?.name;
        let entry = if kind.numbered { parts.object.to_string() } else { name.clone()? };
        Some(Subject { path: format!("{}/{entry}", self.layout().path_of(kind)), name })
    }

    /// Resolves a qid path, as seen by this caller.
    pub(super) fn resolve(&self, state: &State, caller: &Caller, qid_path: QidPath) -> Result<Resolved, Refusal> {
        check_visible(state, caller, qid_path)?;
        let parts = QidParts::unpack(qid_path);
        let file_of = |files: &'static [FileDef]| files.iter().find(|f| f.number == parts.file).ok_or_else(gone);
        if parts.kind == ROOT {
            return match parts.file {
                0 => Ok(Resolved::Root),
                _ => Ok(Resolved::File(file_of(self.layout().files)?, None)),
            };
        }
        let kind = self.layout().kind(parts.kind).ok_or_else(gone)?;
        if parts.object == 0 {
            return match parts.file {
                0 => Ok(Resolved::KindDir(kind)),
                _ => Ok(Resolved::KindFile(kind, file_of(kind.files)?)),
            };
        }
        let object = (kind.object)(state, parts.object).ok_or_else(gone)?;
        if let Some(directory) = kind.subdirectory_at(parts) {
            let scope = MemberScope { server: self, state, caller, object: parts.object };
            let member = match parts.member {
                0 => None,
                member => Some((directory.member_name)(&scope, member).ok_or_else(gone)?),
            };
            if parts.file == directory.number {
                return Ok(Resolved::Subdirectory(directory, object, member));
            }
            return Ok(Resolved::File(file_of(directory.files_at(parts))?, Some(object)));
        }
        match parts.file {
            0 => Ok(Resolved::Object(kind, object)),
            LINK if kind.numbered && object.name.is_some() => Ok(Resolved::Link(object)),
            LINK => Err(gone()),
            _ => Ok(Resolved::File(file_of(kind.object_files)?, Some(object))),
        }
    }
}
