//! The immutable attribute on the mount point of `share --keep`. Unlike a guard, it outlasts a reboot, after which the
//! guest's services start before the share returns.
//!
//! These functions must run [on the disk](super::uncovered::on_disk).

use std::io::Result;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{IFlags, Mode, OFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr, fsync};
use rustix::fs::{ioctl_getflags, ioctl_setflags};

/// Tells a seal from an attribute that the guest's admin has set.
const MARK: &str = "trusted.blixard.sealed";

pub(super) fn add(mount_point: &Path) -> Result<()> {
    let dir = open(mount_point)?;
    let flags = ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) {
        return Ok(());
    }
    fsetxattr(&dir, MARK, b"", XattrFlags::empty())?;
    ioctl_setflags(&dir, flags | IFlags::IMMUTABLE)?;
    Ok(fsync(&dir)?)
}

pub(super) fn exists(mount_point: &Path) -> bool {
    open(mount_point).is_ok_and(|dir| fgetxattr(&dir, MARK, &mut [0_u8; 1]).is_ok())
}

pub(super) fn remove(mount_point: &Path) -> Result<()> {
    if !exists(mount_point) {
        return Ok(());
    }
    let dir = open(mount_point)?;
    ioctl_setflags(&dir, ioctl_getflags(&dir)? - IFlags::IMMUTABLE)?;
    fremovexattr(&dir, MARK)?;
    Ok(fsync(&dir)?)
}

fn open(path: &Path) -> Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}
