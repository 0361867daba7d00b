//! Bind mounts that give a command one file system for the files that another share has at a second path.
//!
//! cp(1) and mv(1) refuse to put a file onto itself only if both names have the same device and inode. Each mount of
//! a share is another device, so `cp index.html /var/www` would empty the file. The command's namespace therefore gets
//! its own mount at the second path too. A mount's source names its origin, as `blixard@MACHINE:PATH`.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blixard_util::mountinfo::{self, Mount};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags, StatVfsMountFlags, openat, statvfs};
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};

use super::MOUNT_FLAGS;
use super::mount_point::FS_TYPE;

pub(super) struct Aliases {
    table: File,
    /// The origin and the mount point of the command's share.
    origin: PathBuf,
    point: PathBuf,
    device: u64,
    /// Each bind mount, after the share that it covers.
    bound: Vec<(Mount, PathBuf)>,
}

impl Aliases {
    pub(super) fn new(proc: &File, origin: &str, point: &Path) -> io::Result<Aliases> {
        let table = openat(proc, "self/mountinfo", OFlags::CLOEXEC, Mode::empty())?.into();
        let device = point.metadata()?.dev();
        Ok(Aliases { table, origin: origin.into(), point: point.into(), device, bound: Vec::new() })
    }

    pub(super) fn wait_for_change(&self) {
        let _interrupted = poll(&mut [PollFd::new(&self.table, PollFlags::PRI)], None);
    }

    /// Covers the shares that have appeared, and uncovers the places of those that have ended.
    pub(super) fn update(&mut self) {
        let mut text = Vec::new();
        if self.table.rewind().and_then(|()| self.table.read_to_end(&mut text)).is_err() {
            return;
        }
        let mut others = mountinfo::parse(&text);
        let own_device = (rustix::fs::major(self.device), rustix::fs::minor(self.device));
        others.retain(|mount| mount.fs_type == FS_TYPE && mount.device != own_device);

        for (_, path) in self.bound.extract_if(.., |(covered, _)| !others.contains(covered)) {
            let _gone_already = unmount(&path, UnmountFlags::DETACH);
        }
        for other in others {
            let _is_just_ending = self.cover(other);
        }
    }

    fn cover(&mut self, other: Mount) -> io::Result<()> {
        let Some((own, second)) = self.common_directory(&other) else { return Ok(()) };
        let is_read_only = statvfs(&second)?.f_flag.contains(StatVfsMountFlags::RDONLY);
        mount_bind(&own, &second)?;
        self.bound.push((other, second.clone()));
        if is_read_only {
            mount_remount(&second, MOUNT_FLAGS | MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        Ok(())
    }

    /// The paths, in this share and in the other, of the topmost directory that both show.
    fn common_directory(&self, other: &Mount) -> Option<(PathBuf, PathBuf)> {
        let other_origin = Path::new(&other.source);
        let (own, second) = match other_origin.strip_prefix(&self.origin) {
            Ok(below) => (self.point.join(below), other.point.clone()),
            Err(_) => (self.point.clone(), other.point.join(self.origin.strip_prefix(other_origin).ok()?)),
        };
        // Either share may hide the directory, or still have one that was replaced since.
        let here = own.symlink_metadata().ok()?;
        let there = second.symlink_metadata().ok()?;
        let is_duplicate = here.ino() == there.ino() && here.dev() == self.device && there.dev() != self.device;
        is_duplicate.then_some((own, second))
    }
}
