//! Copies a job's files out of its working directory after all its processes have exited.
//!
//! The files are untrusted. Symbolic links are not followed, only regular files, directories and links are copied, only
//! permission bits and times are kept, and the depth is limited. Sparse files stay sparse.

use crate::process::limits;
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, RawMode, Stat, chownat, fchmod, fstat, fstatvfs, ftruncate, linkat, mkdirat,
    openat, readlinkat, seek, statat, symlinkat,
};
use rustix::fs::{SeekFrom, Timespec, Timestamps, futimens, sendfile, utimensat};
use rustix::io::Errno;
use rustix::process::{Gid, Uid};
use std::collections::HashMap;
use std::ffi::{CStr, OsStr};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The state of one recursive copy.
pub(crate) struct TreeCopy<'c> {
    /// The uid and gid of the copies.
    owner: u32,
    into: BorrowedFd<'c>,
    /// The first copied path of each inode that has several hard links, so that its data is stored only once.
    hard_links: HashMap<u64, PathBuf>,
    /// The total length of those paths.
    hard_link_bytes: usize,
    errors: CopyErrors,
}

/// What a copy has left out.
#[derive(Debug, Default)]
pub(crate) struct CopyErrors {
    /// About the first few files.
    pub(crate) messages: Vec<String>,
    /// False if only entries without contents are missing, such as sockets.
    pub(crate) has_lost_data: bool,
}

/// True if the file system has no block or no inode left.
pub(super) fn is_full(dir: impl AsFd) -> bool {
    fstatvfs(dir).is_ok_and(|disk| disk.f_bavail == 0 || (disk.f_files > 0 && disk.f_favail == 0))
}

pub(crate) fn is_empty(dir: BorrowedFd<'_>) -> io::Result<bool> {
    let mut entries = Dir::read_from(dir)?;
    Ok(!entries.any(|entry| entry.is_ok_and(|e| !is_dots(e.file_name()))))
}

pub(super) fn is_dots(name: &CStr) -> bool {
    matches!(name.to_bytes(), b"." | b"..")
}

/// Checks that the file system has `bytes` free in addition to the host's reserve of space and inodes.
pub fn check_free_space(fd: impl AsFd, bytes: u64) -> io::Result<()> {
    let disk = fstatvfs(fd)?;
    let reserve = limits::RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 2);
    // Some file systems have no inode limit and report 0.
    let files_reserve = limits::RESERVE_FILES.min(disk.f_files / 2);
    if disk.f_bavail.saturating_mul(disk.f_frsize) < reserve.saturating_add(bytes) || disk.f_favail < files_reserve {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "not enough free space on the host's disk"));
    }
    Ok(())
}

impl TreeCopy<'_> {
    /// Merges the contents of directories, each on one file system, into an empty one. Of two files with one name, the
    /// first stays. Skips entries that fail.
    pub(crate) fn run(owner: u32, sources: &[BorrowedFd<'_>], into: BorrowedFd<'_>) -> CopyErrors {
        let mut copy =
            TreeCopy { owner, into, hard_links: HashMap::new(), hard_link_bytes: 0, errors: CopyErrors::default() };
        for from in sources {
            // Another file system has other inode numbers.
            copy.hard_links.clear();
            copy.copy_dir(*from, into, Path::new(""), 0);
        }
        copy.errors
    }

    fn copy_dir(&mut self, from: BorrowedFd<'_>, into: BorrowedFd<'_>, path: &Path, depth: usize) {
        let entries = match Dir::read_from(from) {
            Ok(entries) => entries,
            Err(error) => return self.record_error(path, &error.into()),
        };
        for entry in entries {
            let entry = match entry {
                Ok(entry) if is_dots(entry.file_name()) => continue,
                Ok(entry) => entry,
                Err(error) => return self.record_error(path, &error.into()),
            };
            let name = entry.file_name();
            let path = path.join(OsStr::from_bytes(name.to_bytes()));
            match self.copy_entry(from, into, name, &path, depth) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => self.record_error(&path, &error),
                _ => {}
            }
        }
    }

    fn record_error(&mut self, path: &Path, error: &io::Error) {
        self.errors.has_lost_data |= error.kind() != io::ErrorKind::Unsupported;
        if self.errors.messages.len() < limits::COPY_ERRORS_MAX {
            self.errors.messages.push(format!("{}: {error}", path.display()));
        }
    }

    fn copy_entry(
        &mut self,
        from: BorrowedFd<'_>,
        into: BorrowedFd<'_>,
        name: &CStr,
        path: &Path,
        depth: usize,
    ) -> io::Result<()> {
        let stat = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        check_free_space(into, u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512))?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile if stat.st_nlink > 1 => match self.hard_links.get(&stat.st_ino) {
                Some(first) => Ok(linkat(self.into, first, into, name, AtFlags::empty())?),
                // A separate copy for each link could exhaust the disk.
                None if self.hard_link_bytes >= limits::HARD_LINK_BYTES_MAX => {
                    Err(io::Error::other("too many files have hard links"))
                }
                None => {
                    self.copy_file(from, into, name, &stat)?;
                    self.hard_link_bytes += path.as_os_str().len();
                    self.hard_links.insert(stat.st_ino, path.to_owned());
                    Ok(())
                }
            },
            FileType::RegularFile => self.copy_file(from, into, name, &stat),
            FileType::Symlink => {
                symlinkat(readlinkat(from, name, Vec::new())?, into, name)?;
                let (owner, group) = self.owner();
                chownat(into, name, owner, group, AtFlags::SYMLINK_NOFOLLOW)?;
                Ok(utimensat(into, name, &times_of(&stat), AtFlags::SYMLINK_NOFOLLOW)?)
            }
            FileType::Directory if depth >= limits::FILES_DEPTH_MAX => {
                Err(io::Error::other(format!("directories are nested more than {} deep", limits::FILES_DEPTH_MAX)))
            }
            FileType::Directory => {
                let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let inner = openat(from, name, flags, Mode::empty())?;
                match mkdirat(into, name, Mode::RWXU) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
                let copy = openat(into, name, flags, Mode::empty())?;
                self.copy_dir(inner.as_fd(), copy.as_fd(), path, depth + 1);
                self.set_attributes(&copy, &stat)
            }
            // An overlay marks a deleted file like this.
            FileType::CharacterDevice if stat.st_rdev == 0 => Ok(()),
            _ => Err(io::Error::new(io::ErrorKind::Unsupported, "not a regular file, directory or link")),
        }
    }

    fn copy_file(&self, from: BorrowedFd<'_>, into: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> io::Result<()> {
        let reading = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let from = openat(from, name, reading, Mode::empty())?;
        let writing = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let copy = openat(into, name, writing, Mode::RUSR | Mode::WUSR)?;
        let length = u64::try_from(stat.st_size).unwrap_or(0);
        ftruncate(&copy, length)?;
        let mut at = 0;
        while at < length {
            let (start, end) = match next_data(&from, at) {
                Ok(Some(data)) => data,
                Ok(None) => break,
                Err(error) => return Err(error.into()),
            };
            let mut read = start;
            seek(&copy, SeekFrom::Start(start))?;
            while read < end {
                let chunk_bytes = (end - read).min(limits::SPACE_CHECK_BYTES);
                check_free_space(&copy, chunk_bytes)?;
                let count = usize::try_from(chunk_bytes).unwrap_or(usize::MAX);
                if sendfile(&copy, &from, Some(&mut read), count)? == 0 {
                    break;
                }
            }
            at = end;
        }
        self.set_attributes(&copy, stat)
    }

    fn owner(&self) -> (Option<Uid>, Option<Gid>) {
        (Some(Uid::from_raw(self.owner)), Some(Gid::from_raw(self.owner)))
    }

    fn set_attributes(&self, copy: &OwnedFd, stat: &Stat) -> io::Result<()> {
        let (owner, group) = self.owner();
        rustix::fs::fchown(copy, owner, group)?;
        fchmod(copy, Mode::from_raw_mode(stat.st_mode as RawMode & 0o777))?;
        futimens(copy, &times_of(stat))?;
        debug_assert!(fstat(copy).is_ok_and(|copy_stat| copy_stat.st_uid == self.owner));
        Ok(())
    }
}

/// Whole seconds, which is all that an archive keeps.
fn times_of(stat: &Stat) -> Timestamps {
    let modified = Timespec { tv_sec: stat.st_mtime, tv_nsec: 0 };
    Timestamps { last_access: modified, last_modification: modified }
}

/// The next data extent at or after `at`; `None` if only a hole remains.
fn next_data(file: &OwnedFd, at: u64) -> Result<Option<(u64, u64)>, Errno> {
    let start = match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => return Ok(None),
        start => start?,
    };
    Ok(Some((start, seek(file, SeekFrom::Hole(start))?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{File, Permissions};
    use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
    use std::path::Path;

    fn copy(from: &Path, into: &Path) -> Vec<String> {
        let open = |path| File::open(path).unwrap();
        TreeCopy::run(rustix::process::getuid().as_raw(), &[open(from).as_fd()], open(into).as_fd()).messages
    }

    #[test]
    fn only_files_directories_and_links_are_copied() {
        let (from, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (a, b) = (from.path(), into.path());
        assert!(is_empty(File::open(a).unwrap().as_fd()).unwrap());
        std::fs::create_dir_all(a.join("x/y")).unwrap();
        std::fs::write(a.join("x/y/text"), "hello").unwrap();
        std::fs::set_permissions(a.join("x/y/text"), Permissions::from_mode(0o4751)).unwrap();
        symlink("/etc/shadow", a.join("x/link")).unwrap();
        let hole = File::create(a.join("hole")).unwrap();
        hole.write_all_at(b"end", 1 << 40).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, a.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        assert!(!is_empty(File::open(a).unwrap().as_fd()).unwrap());
        assert_eq!(copy(a, b), ["pipe: not a regular file, directory or link"]);
        assert_eq!(std::fs::read(b.join("x/y/text")).unwrap(), b"hello");
        assert_eq!(std::fs::metadata(b.join("x/y/text")).unwrap().permissions().mode() & 0o7777, 0o751);
        assert_eq!(std::fs::read_link(b.join("x/link")).unwrap(), Path::new("/etc/shadow"));
        let (copied, mut end) = (File::open(b.join("hole")).unwrap(), [0; 3]);
        copied.read_exact_at(&mut end, 1 << 40).unwrap();
        assert_eq!(&end, b"end");
        let stat = copied.metadata().unwrap();
        assert_eq!(stat.len(), (1 << 40) + 3);
        assert!(stat.blocks() < 1000, "{} blocks: the hole was filled", stat.blocks());
        assert_eq!(std::fs::read_dir(b).unwrap().count(), 2, "no pipe");
    }

    #[test]
    fn hard_links_are_preserved() {
        let (from, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::create_dir(from.path().join("inner")).unwrap();
        std::fs::write(from.path().join("inner/0"), vec![7; 1 << 16]).unwrap();
        for name in 1..100 {
            std::fs::hard_link(from.path().join("inner/0"), from.path().join(name.to_string())).unwrap();
        }
        assert_eq!(copy(from.path(), into.path()), [""; 0]);
        let first = std::fs::metadata(into.path().join("inner/0")).unwrap();
        assert_eq!((first.nlink(), first.len()), (100, 1 << 16));
        assert_eq!(std::fs::metadata(into.path().join("99")).unwrap().ino(), first.ino());
    }

    #[test]
    fn depth_and_error_count_are_limited() {
        let (from, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let deep: std::path::PathBuf = (0..=limits::FILES_DEPTH_MAX).map(|_| "d").collect();
        std::fs::create_dir_all(from.path().join(&deep)).unwrap();
        for number in 0..limits::COPY_ERRORS_MAX + 5 {
            let path = from.path().join(format!("pipe{number}"));
            rustix::fs::mknodat(rustix::fs::CWD, path, FileType::Fifo, Mode::RUSR, 0).unwrap();
        }
        assert_eq!(copy(from.path(), into.path()).len(), limits::COPY_ERRORS_MAX);
        assert!(into.path().join(deep.parent().unwrap()).is_dir());
        assert!(!into.path().join(&deep).exists());
    }
}
