//! Bind mounts without open_tree(2) and move_mount(2), which Linux has had since 5.2.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, UnmountFlags, mount_bind_recursive, open_tree, unmount};

use super::{mount_point, own_mount};

pub(super) fn lacks_open_tree() -> bool {
    open_tree(CWD, "/", OpenTreeFlags::OPEN_TREE_CLOEXEC).is_err()
}

/// Like [`super::CommonFileSystem::bind`], but `source` must be in the namespace of this thread too.
pub(super) fn bind(source: &Path, target: &Path, guarded: &[PathBuf]) -> io::Result<OwnedFd> {
    let own = own_mount::copy_mount(source)?;
    let guards = mount_point::guard_for_shares(source, guarded);
    let bound = mount_bind_recursive(source, target);
    // A directory that is a mount point anywhere in the namespace cannot be removed.
    for guard in guards.iter().rev() {
        let _was_removed_on_the_client = unmount(guard, UnmountFlags::DETACH);
    }
    bound?;
    Ok(own)
}
