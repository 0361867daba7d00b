//! How files come to the disk: a small one is replaced as a whole, a long one goes there as it grows.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces the file, or makes it, with this mode. When this returns it is on the disk; whenever it is cut off the file has what it had before, or this.
/// What a former try has left half written beside it is written over.
///
/// # Errors
/// The system's; the file has what it had.
pub fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().map_or_else(OsString::new, OsString::from);
    name.push(".new");
    let temp_path = path.with_file_name(name);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temp_path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| std::fs::rename(&temp_path, path));
    if written.is_err() {
        // It may be what has filled the disk.
        let _best_effort = std::fs::remove_file(&temp_path);
    }
    written?;
    match path.parent() {
        Some(dir) => File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}

/// Has the kernel begin to bring this part of the file to the disk, and does not wait for it: what gathers until somebody syncs the file keeps the disk
/// from all others then. A file system that can't be hurried writes when it likes.
pub fn start_writeback(file: &File, offset: u64, bytes: u64) {
    // As a side effect Linux begins to write what it can't forget yet (posix_fadvise(2)). sync_file_range(2) does the same, and has no safe wrapper.
    let _best_effort = rustix::fs::fadvise(file, offset, NonZeroU64::new(bytes), rustix::fs::Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_is_replaced_completely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.toml");
        for text in ["one, and longer than the next", "two"] {
            replace(&path, 0o600, text.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");
        assert!(replace(&dir.path().join("missing/file"), 0o600, b"").is_err());
    }
}
