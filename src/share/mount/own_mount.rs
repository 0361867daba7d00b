//! This process's own use of its mount. Some of the kernel's work can only be caused by a system call.
//!
//! The frontend recognises these calls by their thread, and passes no change of theirs to the server.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rustix::fs::{AtFlags, Mode, OFlags, openat, statat};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::link::Link;
use crate::protocol::{FileId, Place};

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

pub(super) struct OwnMount {
    link: Arc<Link>,
    /// A detached copy of the mount: it is writable, has no submounts, and does not make the original busy.
    root: RwLock<Option<OwnedFd>>,
    /// The threads that are making a call.
    callers: Mutex<Vec<u32>>,
    /// Held during a call that sets attributes. The kernel takes the size from its reply, even after a newer one.
    pub(super) setting_attributes: Mutex<()>,
}

impl OwnMount {
    pub(super) fn new(link: Arc<Link>) -> OwnMount {
        OwnMount { link, root: RwLock::default(), callers: Mutex::default(), setting_attributes: Mutex::default() }
    }

    pub(super) fn attach(&self, root: OwnedFd) {
        *self.root.write() = Some(root);
    }

    /// Waits for the calls under way. A thread that waits for this process's answer would keep it from exiting.
    pub(super) fn detach(&self) {
        *self.root.write() = None;
    }

    pub(super) fn is_caller(&self, thread: u32) -> bool {
        self.callers.lock().contains(&thread)
    }

    /// Makes calls on these names in their directories.
    pub(super) fn call<const N: usize>(
        &self,
        places: [&Place; N],
        calls: impl FnOnce([OwnedFd; N]) -> Result<(), Errno>,
    ) -> io::Result<()> {
        let root = self.root.read();
        let mut dirs = Vec::new();
        for place in places {
            let path = self.link.state().replica.path(place).ok_or(Errno::STALE)?;
            dirs.push(open_below(root.as_ref().ok_or(Errno::NOTCONN)?, path.parent().ok_or(Errno::INVAL)?)?);
        }
        let dirs = dirs.try_into().map_err(|_| Errno::INVAL)?;
        let thread = current_thread();
        self.callers.lock().push(thread);
        let outcome = calls(dirs);
        self.callers.lock().retain(|caller| *caller != thread);
        Ok(outcome?)
    }

    /// Has the kernel fetch the invalidated attributes of a file, if that is open. An open fetches them itself.
    pub(super) fn refresh_attributes(&self, id: FileId) {
        drop(self.setting_attributes.lock());
        let name = match self.link.state().replica.get(id) {
            Ok(inode) if !inode.opens.is_empty() => inode.names.last().cloned(),
            _ => None,
        };
        if let Some(place) = name {
            let _deleted = self.call([&place], |[dir]| statat(dir, &place.name, AtFlags::SYMLINK_NOFOLLOW).map(drop));
        }
    }

    /// Sends what programs have written through mappings of this file. The kernel does that at every close.
    pub(super) fn write_back(&self, id: FileId) {
        let name = self.link.state().replica.get(id).ok().and_then(|inode| inode.names.last().cloned());
        if let Some(place) = name {
            let _deleted = self.call([&place], |[dir]| open_and_close(&dir, &place.name, OFlags::RDONLY));
        }
    }
}

/// A detached copy of a mount, also on kernels that lack open_tree(2).
pub(super) fn copy_mount(mount_point: &Path) -> io::Result<OwnedFd> {
    mount_bind(mount_point, mount_point)?;
    let root = rustix::fs::open(mount_point, DIRECTORY, Mode::empty());
    unmount(mount_point, UnmountFlags::DETACH)?;
    Ok(root?)
}

pub(super) fn open_and_close(dir: &OwnedFd, name: &OsStr, access: OFlags) -> Result<(), Errno> {
    openat(dir, name, access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).map(drop)
}

/// Opens a directory without following links, which would lead to the guest's own files.
pub(super) fn open_below(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let mut dir = root.try_clone()?;
    for name in path {
        dir = openat(&dir, name, DIRECTORY, Mode::empty())?;
    }
    Ok(dir)
}

/// As FUSE names the caller of a request.
pub(super) fn current_thread() -> u32 {
    rustix::thread::gettid().as_raw_pid().cast_unsigned()
}
