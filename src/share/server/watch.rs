//! inotify watches on the directories that the guest has listed.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;

use inotify::{EventMask, Inotify, WatchMask};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FsWord;

use super::descriptor::path_of;
use super::scope::{FUSE, NINEP};
use crate::protocol::{Cause, FileId, Place};

/// The kernel's default for the length of the queue. A flood of events must not starve the guest's requests.
const EVENTS_MAX: usize = 16_384;
/// A rename has two events, unless its file leaves the share. Sent apart, they would look like a deletion.
const RENAME_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const CEPH: FsWord = 0x00c3_6400;
const SMB2: FsWord = 0xfe53_4d42;
/// They have no events for the changes of other machines.
const NETWORK_FILE_SYSTEMS: [FsWord; 5] = [rustix::fs::NFS_SUPER_MAGIC, CEPH, SMB2, FUSE, NINEP];

pub(super) struct Watches {
    /// None if the user has no instance left.
    pub(super) inotify: Option<Inotify>,
    directories: HashMap<i32, FileId>,
    limit: usize,
}

#[derive(Default)]
pub(super) struct Events {
    /// An empty name stands for the directory itself.
    pub(super) places: BTreeMap<Place, Cause>,
    pub(super) deleted: Vec<FileId>,
    /// The directories whose events may have been dropped.
    pub(super) overflowed: Vec<FileId>,
}

impl Watches {
    /// By default it leaves half of the user's watches to other programs.
    pub(super) fn new(limit: Option<usize>) -> Watches {
        let allowed = std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").unwrap_or_default();
        Watches {
            inotify: Inotify::init().ok(),
            directories: HashMap::new(),
            limit: limit.unwrap_or(allowed.trim().parse().unwrap_or(8_192) / 2),
        }
    }

    /// False if the directory has to be scanned instead.
    pub(super) fn add(&mut self, id: FileId, dir: &File) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        if self.directories.len() >= self.limit {
            return false;
        }
        let reads = WatchMask::ACCESS | WatchMask::OPEN | WatchMask::CLOSE_NOWRITE;
        let changes = (WatchMask::ALL_EVENTS - reads) | WatchMask::EXCL_UNLINK;
        let Ok(watch) = inotify.watches().add(path_of(dir), changes) else { return false };
        self.directories.insert(watch.get_watch_descriptor_id(), id);
        rustix::fs::fstatfs(dir).is_ok_and(|found| !NETWORK_FILE_SYSTEMS.contains(&found.f_type))
    }

    /// Waits only for the second half of a rename.
    pub(super) fn take_events(&mut self) -> Events {
        let mut events = Events::default();
        let Some(inotify) = &mut self.inotify else { return events };
        let mut buffer = [0; 16 << 10];
        let (mut count, mut is_renaming, mut has_waited) = (0, false, false);
        while count < EVENTS_MAX {
            if is_renaming && !has_waited {
                has_waited = true;
                let _interrupted = poll(&mut [PollFd::new(inotify, PollFlags::IN)], Some(&RENAME_WAIT));
            }
            let Ok(batch) = inotify.read_events(&mut buffer) else { break };
            for event in batch {
                count += 1;
                is_renaming = event.mask.contains(EventMask::MOVED_FROM);
                let watch = event.wd.get_watch_descriptor_id();
                if event.mask.contains(EventMask::Q_OVERFLOW) {
                    events.overflowed = self.directories.values().copied().collect();
                } else if event.mask.contains(EventMask::IGNORED) {
                    events.deleted.extend(self.directories.remove(&watch));
                } else if let Some(&dir) = self.directories.get(&watch) {
                    let name = event.name.unwrap_or_default().to_owned();
                    let cause = events.places.entry(Place { dir, name }).or_insert(Cause::Host);
                    // A file may have been written under the name that it had before.
                    if event.mask.intersects(EventMask::MODIFY | EventMask::CREATE | EventMask::MOVED_TO) {
                        *cause = Cause::HostWrite;
                    }
                }
            }
        }
        events
    }
}
