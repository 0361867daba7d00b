//! The [`Tree`] implementation of [`Server`]. Each operation of any size has a module of its own.

use super::qid::QidParts;
use super::read_only::spec_message;
use super::recent_errors::{file_of_swap_file, is_editor_scratch_file};
use super::resolve::Resolved;
use super::server::Server;
use super::{open, permissions, readdir, remove, stat, walk};
use blixard_fs_tree::{
    Behaviour, Caller, Completion, CreateKind, Credential, DirEntry, OpenMode, OpenedFile, QidInfo, QidPath, Sizing,
    Stat, Tree, gone,
};
use blixard_text::Refusal;
use std::time::Duration;

impl Tree for Server {
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        permissions::caller(self, credential, authenticated_by, dialect)
    }

    fn admit(&self, credential: &Credential) -> Result<(), Refusal> {
        permissions::admit(self, credential)
    }

    fn time_left(&self, credential: &Credential) -> Option<Duration> {
        permissions::time_left(self, credential)
    }

    fn walk(&self, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
        walk::walk(self, caller, dir, name)
    }

    fn name(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal> {
        let state = self.state();
        Ok(match self.resolve(&state, caller, qid_path)? {
            Resolved::Root => "/".to_owned(),
            Resolved::KindDir(kind) => kind.name.to_owned(),
            Resolved::KindFile(_, file) | Resolved::File(file, ..) => file.name.to_owned(),
            Resolved::Subdirectory(directory, _, member) => member.unwrap_or_else(|| directory.name.to_owned()),
            Resolved::Object(kind, _) if kind.numbered => QidParts::unpack(qid_path).object.to_string(),
            Resolved::Object(_, object) | Resolved::Link(object) => object.name.ok_or_else(gone)?,
        })
    }

    fn stat(&self, caller: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
        stat::stat(self, caller, qid_path)
    }

    fn exact_stat(&self, caller: &Caller, qid_path: QidPath) -> Completion<Stat> {
        stat::exact_stat(self, caller, qid_path)
    }

    fn qid_info(&self, caller: &Caller, qid_path: QidPath) -> Result<QidInfo, Refusal> {
        stat::qid_info(self, caller, qid_path)
    }

    fn behaviour(&self, _caller: &Caller, qid_path: QidPath) -> Behaviour {
        self.layout().file(QidParts::unpack(qid_path)).map_or(Behaviour::PLAIN, |file| file.behaviour)
    }

    fn sizing(&self, caller: &Caller, qid_path: QidPath) -> Option<Sizing> {
        stat::sizing(self, caller, qid_path)
    }

    fn readdir(
        &self,
        caller: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        readdir::readdir(self, caller, dir, after, visit)
    }

    fn remote_entries(&self, caller: &Caller, dir: QidPath) -> Completion<Vec<DirEntry>> {
        readdir::remote_entries(self, caller, dir)
    }

    fn readlink(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal> {
        match self.resolve(&self.state(), caller, qid_path)? {
            Resolved::Link(_) => Ok(QidParts::unpack(qid_path).object.to_string()),
            _ => Err(Refusal::invalid("invalid path: this is not a link")),
        }
    }

    fn open(&self, caller: &Caller, qid_path: QidPath, mode: OpenMode) -> Result<OpenedFile, Refusal> {
        open::open(self, caller, qid_path, mode)
    }

    fn remove(&self, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()> {
        remove::remove(self, caller, dir, name, directory)
    }

    fn truncate(&self, caller: &Caller, qid_path: QidPath, size: u64) -> Result<(), Refusal> {
        open::truncate(self, caller, qid_path, size)
    }

    fn refuse_create(&self, caller: &Caller, dir: QidPath, name: &str, creation: CreateKind) -> Refusal {
        let refusal = remove::creation_error(self, caller, dir, name, creation);
        if matches!(creation, CreateKind::Attributes | CreateKind::Directory) || !is_editor_scratch_file(name) {
            return self.record_error_at(caller, dir, refusal);
        }
        // vim refuses `:w` by the mode bits alone. But it creates a read-only file's swap file at the first change.
        if let Some(edited) = file_of_swap_file(name)
            && let Ok(file) = walk::walk(self, caller, dir, edited)
            && let Some(message) = spec_message(self, caller, file)
        {
            self.record_error_at(caller, file, Refusal::denied(message));
        }
        refusal
    }

    fn record_error(&self, caller: &Caller, refusal: &Refusal) {
        // A frontend's own error concerns no object.
        self.record_error_at(caller, QidPath::ROOT, refusal.clone());
    }
}
