//! Moves a complete download into place. It follows no symbolic link, since an earlier copy may have brought one.

use super::paths::{Attributes, PERMISSION_BITS};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Replaces files and merges directories. Nothing moves if a file would replace a directory, or the reverse.
pub(crate) fn merge(new: &Path, old: &Path, attributes: Attributes) -> io::Result<()> {
    walk(new, old, |_, _| Ok(()))?;
    match attributes {
        Attributes::OfTarget => walk(new, old, install),
        Attributes::OfSource => walk(new, old, |new, old| fs::rename(new, old)),
    }
}

/// Descends through the directories that both have, and calls `action` for everything else in `new`.
fn walk(new: &Path, old: &Path, action: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    match (fs::symlink_metadata(new)?.is_dir(), fs::symlink_metadata(old).map(|old| old.is_dir())) {
        (true, Ok(true)) => fs::read_dir(new)?.try_for_each(|entry| {
            let name = entry?.file_name();
            walk(&new.join(&name), &old.join(&name), action)
        }),
        (true, Ok(false)) => Err(io::Error::other(format!("{old:?} is not a directory"))),
        (false, Ok(true)) => Err(io::Error::other(format!("{old:?} is a directory"))),
        _ => action(new, old),
    }
}

/// A file that replaces another one gets its owner and mode.
fn install(new: &Path, old: &Path) -> io::Result<()> {
    if let Some(existing) = fs::symlink_metadata(old).ok().filter(Metadata::is_file)
        && fs::symlink_metadata(new)?.is_file()
    {
        // Only root can keep another user's ownership.
        let _ = std::os::unix::fs::chown(new, Some(existing.uid()), Some(existing.gid()));
        fs::set_permissions(new, Permissions::from_mode(existing.mode() & PERMISSION_BITS))?;
    }
    fs::rename(new, old)
}
