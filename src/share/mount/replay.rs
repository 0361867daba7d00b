//! inotify events for the changes of others. FUSE cannot send any, so a thread repeats each change on the mount.
//!
//! A call may fail because the name has changed again. A later event then describes that.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use super::events::{Batch, Event, NAMES_MAX, Removed};
use super::files::Files;
use super::nodes::KernelCache;
use super::own_mount::{OwnMount, open_and_close, open_below};
use super::replies::Entry;
use super::staging::{Before, Staging};
use crate::protocol::{Attributes, FileId, Place, ROOT};

/// The server's ids are below this.
const FIRST_STAND_IN: FileId = 1 << 63;
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
const UNCHANGED: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };

pub(super) struct Replay {
    pub(super) files: Arc<Files>,
    pub(super) mount: Arc<OwnMount>,
    pub(super) staging: Arc<Staging>,
    pub(super) cache: KernelCache,
}

impl Replay {
    pub(super) fn run(&self) {
        // The removals in directories that had gone by their turn. A later batch removes those directories.
        let mut postponed = Batch::new();
        while let Some(mut batch) = self.files.link.next_events() {
            let places = Vec::from_iter(batch.keys().cloned());
            for (place, event) in std::mem::take(&mut postponed) {
                batch.entry(place).or_insert(event);
            }
            for place in &places {
                if self.repeat_rename(place, &mut batch).is_none() && has_removal(&batch, place) {
                    let _outdated = self.mount.call([place], |[dir]| self.repeat_removal(&dir, place, &mut batch));
                }
            }
            for place in places {
                let Some(event) = batch.remove(&place) else { continue };
                let _outdated = self.mount.call([&place], |[dir]| self.repeat_changes(&dir, &place, &event));
                if event.removed.is_some() {
                    postponed.insert(place, event);
                }
            }
            // What is left of the batch was postponed before. Its directory may be among those that are postponed now.
            if !postponed.is_empty() && batch.len() < NAMES_MAX {
                postponed.append(&mut batch);
            }
        }
    }

    /// None unless the name's file has moved to a name that was free.
    fn repeat_rename(&self, from: &Place, batch: &mut Batch) -> Option<()> {
        let Some(Removed::Known(last_seen, _)) = &batch.get(from)?.removed else { return None };
        let inode = self.files.inode(last_seen.id).ok()?;
        let to = inode.names.last()?.clone();
        let is_new_name = batch.get(&to).is_some_and(|event| event.is_created && event.removed.is_none());
        // A writer could change the size before the kernel gets these attributes.
        if !is_new_name || inode.has_writers() {
            return None;
        }
        let names =
            [(from, Before::File(uncached(inode.attributes.clone(), inode.generation))), (&to, Before::Nothing)];
        drop(inode);
        let renamed = self.mount.call([from, &to], |[old, new]| {
            self.staged(&names, || rustix::fs::renameat(old, &from.name, new, &to.name))
        });
        renamed.ok()?;
        batch.get_mut(from)?.removed = None;
        batch.get_mut(&to)?.is_created = false;
        Some(())
    }

    /// Takes the removal out of the batch if it succeeds, with those inside a directory.
    fn repeat_removal(&self, dir: &OwnedFd, place: &Place, batch: &mut Batch) -> Result<(), Errno> {
        let Some(removed) = batch.get_mut(place).and_then(|event| event.removed.take()) else { return Ok(()) };
        let file = self.file_to_remove(removed.clone())?;
        let is_directory = file.attributes.kind().is_dir();
        let names = [(place, Before::File(file.clone()))];
        if is_directory && let Ok(inside) = self.staged(&names, || open_below(dir, place.name.as_ref())) {
            self.staging.within(&file, || {
                for child in places_in(batch, file.attributes.id) {
                    let _outdated = self.repeat_removal(&inside, &child, batch);
                }
            });
        }
        let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        let outcome = self.staged(&names, || rustix::fs::unlinkat(dir, &place.name, flags));
        if outcome.is_err()
            && let Some(event) = batch.get_mut(place)
        {
            event.removed = Some(removed);
        }
        outcome
    }

    fn repeat_changes(&self, dir: &OwnedFd, place: &Place, event: &Event) -> Result<(), Errno> {
        let name = &place.name;
        let id = self.files.link.state().replica.find(place).ok_or(Errno::NOENT)?;
        let kind = self.files.inode(id).map_err(|_| Errno::NOENT)?.attributes.kind();
        if event.is_created {
            let _outdated = self.staged(&[(place, Before::Nothing)], || match kind {
                FileType::Directory => rustix::fs::mkdirat(dir, name, Mode::empty()),
                FileType::Symlink => rustix::fs::symlinkat(".", dir, name),
                _ => rustix::fs::mknodat(dir, name, kind, Mode::empty(), 0),
            });
        }
        // The kernel reports a change of both times as IN_ATTRIB, and one of the second alone as IN_MODIFY.
        let touch = |last_access: Timespec| {
            let times = Timestamps { last_access, last_modification: NOW };
            let _setting = self.mount.setting_attributes.lock();
            rustix::fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)
        };
        if event.has_new_mode {
            touch(NOW)?;
        }
        if event.is_written && kind.is_file() {
            touch(UNCHANGED)?;
            open_and_close(dir, name, OFlags::WRONLY)?;
        }
        Ok(())
    }

    fn staged<T>(&self, names: &[(&Place, Before)], call: impl FnOnce() -> T) -> T {
        self.staging.with_names(names, || {
            for (place, _) in names {
                self.cache.invalidate_name(place);
            }
            call()
        })
    }

    /// The file itself if it is gone, so that its own watchers learn of that. Otherwise a stand-in.
    fn file_to_remove(&self, removed: Removed) -> Result<Entry, Errno> {
        let replica = &mut self.files.link.state().replica;
        let mut kind = FileType::RegularFile;
        if let Removed::Known(last_seen, generation) = removed {
            kind = last_seen.kind();
            let Ok(inode) = replica.get(last_seen.id) else {
                return Ok(uncached(Attributes { links: 1, ..last_seen }, generation));
            };
            let has_only_readers = inode.names.is_empty() && !inode.has_writers();
            if has_only_readers {
                return Ok(uncached(Attributes { links: 1, ..inode.attributes.clone() }, inode.generation));
            }
        }
        let id = FIRST_STAND_IN + replica.new_generation();
        let any = replica.get(ROOT).map_err(|_| Errno::STALE)?.attributes.clone();
        Ok(uncached(Attributes { id, mode: kind.as_raw_mode(), links: 1, ..any }, 0))
    }
}

fn uncached(attributes: Attributes, generation: u64) -> Entry {
    Entry { attributes, generation, is_cacheable: false }
}

fn has_removal(batch: &Batch, place: &Place) -> bool {
    batch.get(place).is_some_and(|event| event.removed.is_some())
}

fn places_in(batch: &Batch, dir: FileId) -> Vec<Place> {
    let from_first = batch.range(Place { dir, name: OsString::new() }..).map(|(place, _)| place);
    from_first.take_while(|place| place.dir == dir).cloned().collect()
}
