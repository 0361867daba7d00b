//! The immutable attribute on the mount point of `share --keep`. Unlike a guard, it outlasts a reboot, after which the
//! guest's services start before the share returns.

use std::io::{ErrorKind, Result};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, IFlags, Mode, OFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr, fsync, openat};
use rustix::fs::{ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, OpenTreeFlags, UnmountFlags, mount_change, open_tree, unmount};

use super::THREAD;

/// Tells a seal from an attribute that the guest's admin has set.
const MARK: &str = "trusted.blixard.sealed";
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

pub(super) fn add(mount_point: &Path) -> Result<()> {
    let dir = open_covered(mount_point)?;
    let flags = ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) {
        return Ok(());
    }
    fsetxattr(&dir, MARK, b"", XattrFlags::empty())?;
    ioctl_setflags(&dir, flags | IFlags::IMMUTABLE)?;
    Ok(fsync(&dir)?)
}

pub(super) fn exists(mount_point: &Path) -> bool {
    open_covered(mount_point).is_ok_and(|dir| fgetxattr(&dir, MARK, &mut [0_u8; 1]).is_ok())
}

pub(super) fn remove(mount_point: &Path) -> Result<()> {
    if !exists(mount_point) {
        return Ok(());
    }
    let dir = open_covered(mount_point)?;
    ioctl_setflags(&dir, ioctl_getflags(&dir)? - IFlags::IMMUTABLE)?;
    fremovexattr(&dir, MARK)?;
    Ok(fsync(&dir)?)
}

/// Opens the directory below all that is mounted on it: a clone of its parent's mount has no submounts.
pub(super) fn open_covered(path: &Path) -> Result<OwnedFd> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(Errno::INVAL.into()) };
    let parent = match open_tree(CWD, parent, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC) {
        Err(Errno::NOSYS) => return uncover_and_open(path),
        parent => parent?,
    };
    Ok(openat(parent, name, DIRECTORY, Mode::empty())?)
}

/// For Linux before 5.2. It unmounts only in a copy of the namespace, which ends with its thread.
fn uncover_and_open(path: &Path) -> Result<OwnedFd> {
    let path = path.to_owned();
    let thread = THREAD.thread(move || -> Result<OwnedFd> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        while unmount(&path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {}
        Ok(rustix::fs::open(&path, DIRECTORY, Mode::empty())?)
    })?;
    match thread.join() {
        Ok(Ok(outcome)) => outcome,
        _ => Err(ErrorKind::Interrupted.into()),
    }
}
