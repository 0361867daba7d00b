//! The owner and the mode of a volume's files. All of it blocks.

use crate::Result;
use blixard_engine_host::files::remove_if_exists;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const FORK_LAYER_MODE: u32 = 0o444;

/// Makes a file private to the user that its VM runs as.
pub(super) fn set_owner(path: &Path, owner: Option<(u32, u32)>) -> Result<()> {
    let (uid, gid) = owner.unzip();
    fs::set_permissions(path, PermissionsExt::from_mode(0o600))?;
    Ok(std::os::unix::fs::chown(path, uid, gid)?)
}

/// Creates an empty file with a new inode: a process that was killed a moment ago may still hold the old one.
pub(super) fn create_private(path: &Path, owner: Option<(u32, u32)>) -> Result<File> {
    remove_if_exists(path)?;
    let file = File::create_new(path)?;
    set_owner(path, owner).map(|()| file)
}

/// Every fork reads this layer, and none may write it. The directories that have it keep other users out.
pub(super) fn make_fork_layer(path: &Path) -> Result<()> {
    std::os::unix::fs::chown(path, Some(rustix::process::geteuid().as_raw()), None)?;
    Ok(fs::set_permissions(path, PermissionsExt::from_mode(FORK_LAYER_MODE))?)
}

pub(super) fn is_fork_layer(metadata: &fs::Metadata) -> bool {
    metadata.permissions().mode() & 0o777 == FORK_LAYER_MODE
}
