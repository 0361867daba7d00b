//! The immutable attribute on the mount point of `share --keep`. Unlike a guard, it outlasts a reboot, after which the
//! guest's services start before the share returns.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{CWD, IFlags, Mode, OFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr, fsync, openat};
use rustix::fs::{ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, Result};
use rustix::mount::{OpenTreeFlags, open_tree};

/// Tells a seal from an attribute that the guest's admin has set.
const MARK: &str = "trusted.blixard.sealed";

pub(super) fn add(mount_point: &Path) -> Result<()> {
    let dir = open_covered(mount_point)?;
    let flags = ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) {
        return Ok(());
    }
    fsetxattr(&dir, MARK, b"", XattrFlags::empty())?;
    ioctl_setflags(&dir, flags | IFlags::IMMUTABLE)?;
    fsync(&dir)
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
    fsync(&dir)
}

/// Opens the directory below all that is mounted on it: a clone of its parent's mount has no submounts.
fn open_covered(path: &Path) -> Result<OwnedFd> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(Errno::INVAL) };
    let parent = open_tree(CWD, parent, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}
