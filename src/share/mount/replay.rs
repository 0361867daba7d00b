//! inotify events for the changes of others. FUSE cannot send any, so a thread repeats each change on the mount.
//!
//! The replica already shows the change. For the call to succeed, that thread's lookup gets the state before it.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use fuser::{INodeNo, Notifier};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use super::events::{Event, Removed};
use super::files::Files;
use super::own_mount::{OwnMount, current_thread, open_and_close};
use crate::protocol::{Attributes, FileId, Place, ROOT};

/// The server's ids are below this.
const FIRST_STAND_IN: FileId = 1 << 63;
const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
const UNCHANGED: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };

pub(super) struct Replay {
    files: Arc<Files>,
    mount: Arc<OwnMount>,
    step: Mutex<Option<Step>>,
}

/// The creation or removal that is being repeated.
struct Step {
    thread: u32,
    before: Before,
    was_looked_up: bool,
}

/// What a name led to before its change.
#[derive(Clone)]
pub(super) enum Before {
    Nothing,
    /// The file's attributes, and the generation of its node.
    File(Attributes, u64),
}

impl Replay {
    pub(super) fn new(files: Arc<Files>, mount: Arc<OwnMount>) -> Replay {
        Replay { files, mount, step: Mutex::default() }
    }

    /// The answer to a lookup, if that is part of a replay.
    pub(super) fn look_up(&self, thread: u32) -> Option<Before> {
        let mut step = self.step.lock();
        let step = step.as_mut().filter(|step| step.thread == thread)?;
        step.was_looked_up = true;
        Some(step.before.clone())
    }

    /// Without a lookup, the kernel would take the name's present file for deleted.
    pub(super) fn may_remove(&self) -> bool {
        self.step.lock().as_ref().is_some_and(|step| step.was_looked_up)
    }

    pub(super) fn run(&self, kernel: &Notifier) {
        while let Some(events) = self.files.link.next_events() {
            for (place, event) in events {
                // A later event describes whatever has got in the way.
                let _outdated = self.mount.call(&place, |dir| self.repeat(kernel, dir, &place, event));
            }
        }
    }

    fn repeat(&self, kernel: &Notifier, dir: &OwnedFd, place: &Place, event: Event) -> Result<(), Errno> {
        let name = &place.name;
        if let Some(removed) = event.removed {
            let (file, generation) = self.file_to_remove(removed)?;
            let flags = if file.kind().is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            self.with_name_as(Before::File(file, generation), kernel, place, || rustix::fs::unlinkat(dir, name, flags));
        }
        let id = self.files.link.state().replica.find(place).ok_or(Errno::NOENT)?;
        let kind = self.files.inode(id).map_err(|_| Errno::NOENT)?.attributes.kind();
        if event.is_created {
            self.with_name_as(Before::Nothing, kernel, place, || match kind {
                FileType::Directory => rustix::fs::mkdirat(dir, name, Mode::empty()),
                FileType::Symlink => rustix::fs::symlinkat(".", dir, name),
                _ => rustix::fs::mknodat(dir, name, kind, Mode::empty(), 0),
            });
        }
        // The kernel reports a change of both times as IN_ATTRIB, and one of the second alone as IN_MODIFY.
        let touch = |last_access: Timespec| {
            let times = Timestamps { last_access, last_modification: NOW };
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

    fn with_name_as(&self, before: Before, kernel: &Notifier, place: &Place, call: impl FnOnce() -> Result<(), Errno>) {
        *self.step.lock() = Some(Step { thread: current_thread(), before, was_looked_up: false });
        let _not_cached = kernel.inval_entry(INodeNo(place.dir), &place.name);
        let _changed_again = call();
        *self.step.lock() = None;
    }

    /// The file itself if it is gone, so that its own watchers learn of that. Otherwise a stand-in.
    fn file_to_remove(&self, removed: Removed) -> Result<(Attributes, u64), Errno> {
        let replica = &mut self.files.link.state().replica;
        let kind = match &removed {
            Removed::Known(last_seen, _) => last_seen.kind(),
            Removed::Unknown => FileType::RegularFile,
        };
        // A directory may only have moved, and the kernel creates nothing in one that it has removed.
        if let Removed::Known(last_seen, generation) = removed
            && !kind.is_dir()
        {
            let Ok(inode) = replica.get(last_seen.id) else {
                return Ok((Attributes { links: 1, ..last_seen }, generation));
            };
            // A writer could change the size before the kernel gets these attributes.
            let has_only_readers = inode.names.is_empty() && !inode.has_writers();
            if has_only_readers {
                return Ok((Attributes { links: 1, ..inode.attributes.clone() }, inode.generation));
            }
        }
        let id = FIRST_STAND_IN + replica.new_generation();
        let any = replica.get(ROOT).map_err(|_| Errno::STALE)?.attributes.clone();
        Ok((Attributes { id, mode: kind.as_raw_mode(), links: 1, ..any }, 0))
    }
}
