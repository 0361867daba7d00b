//! Finds the files of a job's input that it has not changed, after all its processes have exited.
//!
//! Both the archive and the working directory are untrusted, so no symbolic link is followed. Contents are compared,
//! because a job can rewrite a file within the second in which it was packed.

use crate::input_archive::{Entry, INPUT_ARCHIVE, IS_UNCHANGED, READ_TIMEOUT, UNCHANGED, unpacked_path, walk};
use crate::process::limits::CHUNK_BYTES;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat, openat, openat2, readlinkat, statat, unlinkat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;
use tar::EntryType;

const IS_CHANGED: u8 = b'-';
/// Holes take no space in the archive or the directory, but time to compare. Files beyond this count as changed.
const COMPARED_BYTES_MAX: u64 = 8 << 30;
/// Memory for the paths of directories. Those beyond it count as changed.
const DIRECTORY_PATH_BYTES_MAX: usize = 8 << 20;
/// The umask of a job, which tar(1) applies unless it runs as root.
const UMASK: u32 = 0o022;

/// Removes the unchanged input from the working directory, and lists it in the run directory.
pub(super) fn set_aside(run_dir: BorrowedFd<'_>, work_dir: BorrowedFd<'_>) -> io::Result<()> {
    let archive = match openat(run_dir, INPUT_ARCHIVE, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        archive => File::from(archive?),
    };
    let mut comparison =
        Comparison { work_dir, marks: Vec::new(), directories: BTreeMap::new(), path_bytes: 0, compared_bytes: 0 };
    let deadline = Instant::now() + READ_TIMEOUT;
    let walked = walk(&archive, |entry| {
        if Instant::now() > deadline {
            return Err(io::Error::other("the comparison takes too long, so the rest of the input counts as results"));
        }
        comparison.visit(entry);
        Ok(())
    });
    comparison.remove_emptied_directories();
    // Even after a failure, the files that were removed must be listed.
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    File::from(openat(run_dir, UNCHANGED, flags, Mode::RUSR | Mode::WUSR)?).write_all(&comparison.marks)?;
    if !comparison.marks.contains(&IS_UNCHANGED) {
        unlinkat(run_dir, INPUT_ARCHIVE, AtFlags::empty())?;
    }
    walked.map(drop)
}

struct Comparison<'a> {
    work_dir: BorrowedFd<'a>,
    /// One for each entry so far.
    marks: Vec<u8>,
    /// The directories that are as in the archive except for their contents, each with the index of its mark.
    directories: BTreeMap<PathBuf, usize>,
    path_bytes: usize,
    compared_bytes: u64,
}

impl Comparison<'_> {
    fn visit(&mut self, entry: &mut Entry<'_>) {
        // An entry that cannot be compared stays in the directory, and is saved like a result.
        let is_removed = self.remove_if_unchanged(entry).unwrap_or(false);
        self.marks.push(if is_removed { IS_UNCHANGED } else { IS_CHANGED });
    }

    fn remove_if_unchanged(&mut self, entry: &mut Entry<'_>) -> io::Result<bool> {
        let Some(path) = unpacked_path(entry) else { return Ok(false) };
        let (parent, name) = open_parent(self.work_dir, &path)?;
        let stat = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_unchanged = match (entry.header().entry_type(), FileType::from_raw_mode(stat.st_mode)) {
            (EntryType::Regular | EntryType::GNUSparse, FileType::RegularFile) => {
                has_same_attributes(entry, &stat)? && self.has_same_contents(entry, parent.as_fd(), name)?
            }
            (EntryType::Symlink, FileType::Symlink) => {
                entry.link_name_bytes().as_deref() == Some(readlinkat(&parent, name, Vec::new())?.as_bytes())
            }
            (EntryType::Directory, FileType::Directory) if has_same_mode(entry, &stat)? => {
                self.path_bytes += path.as_os_str().len();
                if self.path_bytes <= DIRECTORY_PATH_BYTES_MAX {
                    self.directories.insert(path.clone(), self.marks.len());
                }
                false
            }
            _ => false,
        };
        if is_unchanged {
            unlinkat(&parent, name, AtFlags::empty())?;
        }
        Ok(is_unchanged)
    }

    /// The sizes are equal.
    fn has_same_contents(&mut self, entry: &mut Entry<'_>, parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<bool> {
        let compared_bytes = self.compared_bytes.saturating_add(entry.size());
        if compared_bytes > COMPARED_BYTES_MAX {
            return Ok(false);
        }
        self.compared_bytes = compared_bytes;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(parent, name, flags, Mode::empty())?);
        let (mut packed, mut found) = (Vec::new(), Vec::new());
        loop {
            packed.clear();
            found.clear();
            entry.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut packed)?;
            Read::by_ref(&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut found)?;
            if packed != found || packed.is_empty() {
                return Ok(packed == found);
            }
        }
    }

    /// A directory that still has entries holds results. In reverse order, its subdirectories come before it.
    fn remove_emptied_directories(&mut self) {
        for (path, index) in self.directories.iter().rev() {
            let Ok((parent, name)) = open_parent(self.work_dir, path) else { continue };
            if let Some(mark) = self.marks.get_mut(*index)
                && unlinkat(&parent, name, AtFlags::REMOVEDIR).is_ok()
            {
                *mark = IS_UNCHANGED;
            }
        }
    }
}

fn open_parent<'p>(work_dir: BorrowedFd<'_>, path: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok((openat2(work_dir, Path::new(".").join(parent), flags, Mode::empty(), resolve)?, name))
}

/// A file that the job has written again or touched is a result, even if it has its former contents.
fn has_same_attributes(entry: &Entry<'_>, stat: &Stat) -> io::Result<bool> {
    let has_same_size = u64::try_from(stat.st_size) == Ok(entry.size());
    let has_same_time = u64::try_from(stat.st_mtime) == Ok(entry.header().mtime()?);
    Ok(has_same_size && has_same_time && has_same_mode(entry, stat)?)
}

fn has_same_mode(entry: &Entry<'_>, stat: &Stat) -> io::Result<bool> {
    let (packed, found) = (entry.header().mode()? & 0o777, stat.st_mode & 0o777);
    Ok(found == packed || found == packed & !UMASK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn shell(dir: &Path, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Packs what `input` creates, lets `job` change it, and returns the names that remain in the working directory.
    fn results(input: &str, job: &str) -> (tempfile::TempDir, String) {
        let dir = tempfile::tempdir().unwrap();
        shell(dir.path(), &format!("mkdir run work; cd work; {input}; tar -Scf ../run/input.tar .; {job}"));
        let [run, work] = ["run", "work"].map(|name| File::open(dir.path().join(name)).unwrap());
        set_aside(run.as_fd(), work.as_fd()).unwrap();
        let left = shell(&dir.path().join("work"), "find . -mindepth 1 -printf '%P\\n' | LC_ALL=C sort | xargs");
        (dir, left)
    }

    #[test]
    fn only_what_the_job_has_created_or_changed_remains() {
        let input = "mkdir -p a/b c; for f in a/b/same c/same edited touched chmod gone; do echo 1 > $f; done; \
                     truncate -s 9M holes; ln -s gone link; ln -s gone moved; touch -d @1000 edited touched";
        let job = "echo 2 > edited; touch -d @1000 edited; touch touched c/new; chmod +x chmod; rm gone; \
                   ln -sf chmod moved";
        assert_eq!(results(input, job).1, "c c/new chmod edited moved touched\n");
    }

    #[test]
    fn a_link_in_place_of_a_directory_is_not_followed() {
        let (dir, left) = results("mkdir a; echo 1 > a/f", "mv a ../outside; ln -s ../outside a");
        assert_eq!(left, "a\n");
        assert!(dir.path().join("outside/f").exists());
        assert!(!dir.path().join("run/input.tar").exists(), "nothing refers to the archive");
    }
}
