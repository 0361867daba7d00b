//! Moves a complete copy into place. It follows no symbolic link, since an earlier copy may have brought one.

use crate::attributes::{Attributes, PERMISSION_BITS, Saved};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

const ADVICE: &str = "move it away, or choose another target";

/// Replaces files and merges directories. Nothing moves if a file would replace a directory, or the reverse.
pub fn merge(new: &Path, old: &Path, attributes: Attributes) -> io::Result<()> {
    check(new, old)?;
    move_all(new, old, attributes)
}

fn check(new: &Path, old: &Path) -> io::Result<()> {
    let staged = fs::symlink_metadata(new)?;
    let Ok(existing) = fs::symlink_metadata(old) else { return Ok(()) };
    match (staged.is_dir(), existing.is_dir()) {
        (true, true) => {}
        (true, false) => return Err(io::Error::other(format!("{old:?} is not a directory; {ADVICE}"))),
        (false, true) => return Err(io::Error::other(format!("{old:?} is a directory; {ADVICE}"))),
        (false, false) => return Ok(()),
    }
    for entry in fs::read_dir(new)? {
        // No rename crosses a mount point.
        if staged.dev() != existing.dev() {
            return Err(io::Error::other(format!("{old:?} is on another file system; copy that directory by itself")));
        }
        let name = entry?.file_name();
        check(&new.join(&name), &old.join(&name))?;
    }
    Ok(())
}

fn move_all(new: &Path, old: &Path, attributes: Attributes) -> io::Result<()> {
    if !fs::symlink_metadata(old).is_ok_and(|existing| existing.is_dir()) {
        let moved = if attributes == Attributes::OfTarget { install(new, old) } else { fs::rename(new, old) };
        return moved.map_err(|error| {
            io::Error::new(error.kind(), format!("the copy has stopped at {old:?}, and is incomplete: {error}"))
        });
    }
    let saved = attributes.is_exact().then(|| Saved::of_file(new, &fs::symlink_metadata(new)?)).transpose()?;
    for entry in fs::read_dir(new)? {
        let name = entry?.file_name();
        move_all(&new.join(&name), &old.join(&name), attributes)?;
    }
    // The staged directory has only the attributes that could be set, and the others have been reported.
    saved.map_or(Ok(()), |saved| saved.apply(old, attributes).map(drop))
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
