//! The FUSE requests on names. Most go to the replica or the server; a replay and `--local` have their own answers.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::Arc;

use fuser::{Errno, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, Request as Caller};
use parking_lot::Mutex;

use super::files::Files;
use super::local::LocalDirectory;
use super::move_guard::MoveGuard;
use super::own_mount::OwnMount;
use super::pins::Pins;
use super::replies::{Body, Entry, Replies};
use super::staging::{Before, Staging};
use crate::protocol::{FileId, Handle, NewFile, Place, ROOT};

pub(super) struct Names {
    pub(super) files: Arc<Files>,
    pub(super) replies: Arc<Replies>,
    pub(super) own_mount: Arc<OwnMount>,
    pub(super) staging: Arc<Staging>,
    pub(super) pins: Pins,
    pub(super) local: Vec<Arc<LocalDirectory>>,
    pub(super) move_guard: MoveGuard,
    /// The names that each open directory had at its first read. Offsets refer to them.
    pub(super) listings: Mutex<HashMap<Handle, Arc<[OsString]>>>,
}

impl Names {
    pub(super) fn entry(&self, id: FileId) -> Result<Entry, Errno> {
        // The guard against a move onto itself must see each stat(2).
        let has_second_path = self.guard_of(id).is_some();
        let inode = self.files.stat(id)?;
        // Only a lookup starts a watch or pins a file. A cached name must not lead to a file that only its pin keeps.
        let needs_lookup = self.files.needs_watch(&inode) || inode.is_volatile() || inode.pin().is_some();
        // The kernel drops the attributes of a lookup if others have arrived since it asked. Those of a half-written
        // file, from under its temporary name, would then stand for the complete file that has replaced another.
        let is_cacheable = !needs_lookup && !has_second_path && !inode.may_be_unfinished();
        Ok(Entry { attributes: inode.attributes.clone(), generation: inode.generation, is_cacheable })
    }

    pub(super) fn uncached_entry(&self, id: FileId) -> Result<Entry, Errno> {
        Ok(Entry { is_cacheable: false, ..self.entry(id)? })
    }

    pub(super) fn look_up(&self, caller: &Caller, place: &Place, reply: ReplyEntry) {
        let request = caller.request_id();
        match self.staging.look_up(caller.pid(), place) {
            Some(Before::Nothing) => return reply.error(Errno::ENOENT),
            Some(Before::File(entry)) => return self.replies.entry(request, &entry),
            None => {}
        }
        if let Some(local) = self.local_at(place) {
            return match self.uncached_entry_at(place) {
                Ok(entry) if local.answer_lookup(caller.pid()) => self.replies.entry(request, &entry),
                Ok(_) => reply.error(Errno::ENOENT),
                Err(errno) => reply.error(errno),
            };
        }
        // A miss is not cached. Its invalidation could lose the race with a lock file, and some kernels ignore it.
        self.reply_entry(caller, self.find_for_use(caller, place), reply);
    }

    pub(super) fn look_up_root(&self, caller: &Caller, reply: ReplyEntry) {
        match self.entry(ROOT) {
            Ok(entry) => self.replies.entry(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }

    fn find_for_use(&self, caller: &Caller, place: &Place) -> Result<FileId, Errno> {
        let known = self.existing(place)?;
        let is_steady = self.files.inode(known).is_ok_and(|inode| !inode.is_volatile());
        if is_steady || self.own_mount.is_caller(caller.pid()) {
            return Ok(known);
        }
        // The server cannot open a symbolic link, or a file that the user may not read.
        self.pins.pin(place, known).or_else(|_| self.existing(place))
    }

    pub(super) fn create(&self, caller: &Caller, place: Place, new: NewFile, reply: ReplyEntry) {
        if self.own_mount.is_caller(caller.pid()) {
            return match self.uncached_entry_at(&place) {
                Ok(entry) => self.replies.entry(caller.request_id(), &entry),
                Err(errno) => reply.error(errno),
            };
        }
        if let (Some(local), NewFile::Directory { .. }) = (self.local_at(&place), &new) {
            return match self.uncached_entry_at(&place) {
                // If the mount fails, each use of the directory fails.
                Ok(entry) => drop(local.create(|| self.replies.entry(caller.request_id(), &entry))),
                Err(errno) => reply.error(errno),
            };
        }
        self.reply_entry(caller, self.files.create(place, new), reply);
    }

    pub(super) fn remove(&self, caller: &Caller, place: &Place, is_directory: bool) -> Result<(), Errno> {
        if self.own_mount.is_caller(caller.pid()) {
            return self.staging.confirm();
        }
        if let Some(local) = self.local_at(place) {
            local.remove()?;
            // The kernel mounts nothing on an inode that it has removed.
            let generation = self.files.link.state().replica.new_generation();
            self.files.inode(self.existing(place)?)?.generation = generation;
            return Ok(());
        }
        if let Some(id) = self.files.find(place)?
            && self.guard_of(id).is_some_and(|guard| guard.is_source_of_move(caller.pid(), id))
        {
            return Err(Errno::EBUSY);
        }
        self.files.remove(place, is_directory)
    }

    /// None unless another mount has this file at a second path. Also None for a directory.
    fn guard_of(&self, id: FileId) -> Option<&MoveGuard> {
        let guard = &self.move_guard;
        if !guard.has_overlaps() {
            return None;
        }
        let replica = &self.files.link.state().replica;
        let inode = replica.get(id).ok().filter(|inode| !inode.attributes.kind().is_dir())?;
        let mut paths = inode.names.iter().filter_map(|place| replica.path(place));
        paths.any(|path| guard.has_second_path(&path)).then_some(guard)
    }

    pub(super) fn record_stat(&self, caller: &Caller, id: FileId) {
        if let Some(guard) = self.guard_of(id) {
            guard.record_stat(caller.pid(), id);
        }
    }

    pub(super) fn rename(&self, from: &Place, to: &Place, flags: u32, reply: ReplyEmpty) {
        if let Some(local) = self.local_at(to) {
            // Cargo renames a new cache directory to `target`, and accepts a failure if that exists afterwards.
            let tag = self.existing(from).and_then(|dir| self.existing(&Place { dir, name: "CACHEDIR.TAG".into() }));
            if tag.is_ok() && flags == 0 {
                return drop(local.create(|| reply.error(Errno::EXDEV)));
            }
            // mv(1) then copies.
            return reply.error(Errno::EXDEV);
        }
        match self.files.rename(from, to, flags) {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    pub(super) fn read(&self, caller: &Caller, dir: FileId, handle: Handle, offset: u64, reply: ReplyDirectoryPlus) {
        match self.fill(dir, handle, offset, reply.remaining_capacity()) {
            Ok(body) => self.replies.send(caller.request_id(), &body),
            Err(errno) => reply.error(errno),
        }
    }

    fn fill(&self, dir: FileId, handle: Handle, offset: u64, bytes_max: usize) -> Result<Body<'_>, Errno> {
        let mut body = self.replies.body();
        for (index, name) in self.listing(dir, handle, offset)?.iter().enumerate().skip(offset as usize) {
            let found = match index {
                0 => self.entry(dir),
                1 => {
                    let parent = self.files.inode(dir)?.names.last().map_or(dir, |name| name.dir);
                    self.entry(parent)
                }
                _ => self.listed_entry(&Place { dir, name: name.clone() }),
            };
            let entry = match found {
                // It has been removed since.
                Err(Errno::ENOENT | Errno::ESTALE) => continue,
                found => found?,
            };
            if !body.add_name(name, &entry, index as u64 + 1, bytes_max) {
                break;
            }
        }
        Ok(body)
    }

    fn listing(&self, dir: FileId, handle: Handle, offset: u64) -> Result<Arc<[OsString]>, Errno> {
        if offset > 0
            && let Some(names) = self.listings.lock().get(&handle)
        {
            return Ok(names.clone());
        }
        self.files.list(dir)?;
        let mut names = vec![OsString::from("."), OsString::from("..")];
        names.extend(self.files.inode(dir)?.entries.iter().flat_map(|entries| entries.keys().cloned()));
        let names = Arc::<[OsString]>::from(names);
        self.listings.lock().insert(handle, names.clone());
        Ok(names)
    }

    fn listed_entry(&self, place: &Place) -> Result<Entry, Errno> {
        match self.local_at(place) {
            Some(local) if local.exists() => self.uncached_entry_at(place),
            Some(_) => Err(Errno::ENOENT),
            None => self.entry(self.existing(place)?),
        }
    }

    fn reply_entry(&self, caller: &Caller, found: Result<FileId, Errno>, reply: ReplyEntry) {
        let entry = found.and_then(|id| {
            self.files.watch(id)?;
            self.entry(id)
        });
        match entry {
            Ok(entry) => self.replies.entry(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }

    fn existing(&self, place: &Place) -> Result<FileId, Errno> {
        self.files.find(place)?.ok_or(Errno::ENOENT)
    }

    fn uncached_entry_at(&self, place: &Place) -> Result<Entry, Errno> {
        self.uncached_entry(self.existing(place)?)
    }

    pub(super) fn local_on(&self, mount_point: FileId) -> Option<&Arc<LocalDirectory>> {
        if self.local.is_empty() {
            return None;
        }
        let place = self.files.inode(mount_point).ok()?.names.last()?.clone();
        self.local_at(&place)
    }

    fn local_at(&self, place: &Place) -> Option<&Arc<LocalDirectory>> {
        // The name is cheaper to compare than the path.
        let mut candidates = self.local.iter().filter(|local| local.path.file_name() == Some(&place.name));
        candidates.find(|local| self.files.link.state().replica.path(place).as_ref() == Some(&local.path))
    }
}
