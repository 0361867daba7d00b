//! Atomic file replacement, and early writeback for large files.

use super::disk_reserve;
use std::ffi::OsString;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Atomically and durably creates or replaces a file with this mode. After a crash or an error the file has either its
/// old or its new contents. A temporary file left by an earlier attempt is overwritten. On a full disk it uses the
/// [`disk_reserve`].
pub fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace_with_suffix(path, ".new", mode, bytes)
}

/// Like [`replace`], for one of several writers, which each have a suffix of their own for the temporary file.
pub fn replace_with_suffix(path: &Path, suffix: &str, mode: u32, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(path, suffix, mode, bytes, File::sync_all)?;
    match path.parent() {
        Some(dir) => File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}

/// Like [`replace`], without waiting for the disk: for a file that means nothing after a power failure. The umask does
/// not apply.
pub fn replace_unsynced(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(path, ".new", mode, bytes, |file| file.set_permissions(Permissions::from_mode(mode)))
}

fn write_and_rename(
    path: &Path,
    suffix: &str,
    mode: u32,
    bytes: &[u8],
    before_rename: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let mut name = path.file_name().map_or_else(OsString::new, OsString::from);
    name.push(suffix);
    let temp_path = path.with_file_name(name);
    let create = || OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temp_path);
    let file = disk_reserve::retry(0, create)?;
    let written = disk_reserve::write_all(&file, bytes)
        .and_then(|()| before_rename(&file))
        .and_then(|()| disk_reserve::retry(0, || std::fs::rename(&temp_path, path)));
    if written.is_err() {
        // The temporary file may have filled the disk.
        let _best_effort = std::fs::remove_file(&temp_path);
    }
    written
}

/// Starts writeback of a range of the file without waiting for it. Otherwise dirty pages accumulate, and the final
/// fsync stalls all other users of the disk. This is only a hint, which a file system may ignore.
#[cfg(target_os = "linux")]
pub fn start_writeback(file: &File, offset: u64, bytes: u64) {
    let bytes = std::num::NonZeroU64::new(bytes);
    // As a side effect of DONTNEED, Linux starts writing the dirty pages (posix_fadvise(2)). sync_file_range(2) does
    // the same but has no safe wrapper.
    let _best_effort = rustix::fs::fadvise(file, offset, bytes, rustix::fs::Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_completely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.toml");
        for text in ["one, and longer than the next", "two"] {
            replace(&path, 0o600, text.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
        assert!(replace(&dir.path().join("missing/file"), 0o600, b"").is_err());
    }
}
