//! Reaches the directories that shares and guards cover.
//!
//! The work runs in a copy of the mount namespace that ends with its thread, so no program sees a mount go.

use std::io;
use std::path::Path;

use blixard_util::mountinfo;
use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};

use super::{FS_TYPE, GUARD_SOURCE, THREAD};

/// Runs `work` where `path` leads to the guest's own file systems.
pub(super) fn on_disk<T: Send + 'static>(path: &Path, work: fn(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = path.to_owned();
    in_own_namespace(move || {
        let parents_first = Vec::from_iter(path.ancestors()).into_iter().rev();
        for point in parents_first {
            uncover(point)?;
        }
        work(&path)
    })
}

pub(super) fn in_own_namespace<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let thread = THREAD.thread(move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        work()
    })?;
    match thread.join() {
        Ok(Ok(outcome)) => outcome,
        _ => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Unmounts the shares and guards at this point. Call it only [`in_own_namespace`].
pub(super) fn uncover(point: &Path) -> io::Result<()> {
    loop {
        let mounts = mountinfo::parse(&std::fs::read("/proc/thread-self/mountinfo")?);
        let topmost = mounts.iter().rfind(|mount| mount.point == point);
        let is_ours = topmost.is_some_and(|mount| mount.fs_type == FS_TYPE || mount.source == GUARD_SOURCE);
        // The table also has the mounts that a share on a parent hides, and those cannot be unmounted.
        if !is_ours || unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_err() {
            return Ok(());
        }
    }
}
