//! Keeps a program from copying or moving a file onto itself through two shares.
//!
//! Each share is another device, so a program that compares the two names with stat(2) takes them for two files. It
//! would empty or remove the destination before it reads the source. Two `share`s have their own users, options and
//! lifetimes, so one cannot cover the other as in [`super::aliases`]. The share of the destination refuses that first
//! step instead.
//!
//! Nothing here may look up a name in a share: the caller holds a directory's lock while it waits for the answer.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_util::mountinfo::{self, Mount};
use parking_lot::RwLock;
use rustix::fs::{Dir, Mode, OFlags, openat, readlinkat};

use super::mount_point::FS_TYPE;
use super::stat_log::{self, Stat, StatLog};

/// Positions in /proc/PID/stat, counted from the field after the program's name.
const PROCESS_GROUP_FIELD: usize = 2;
const START_STACK_FIELD: usize = 25;

pub(super) struct SelfCopyGuard {
    proc: Arc<File>,
    /// This share.
    own: Mount,
    /// The mounts of other shares that have some of its files.
    overlapping: RwLock<Vec<Mount>>,
    pub(super) stats: StatLog,
}

impl SelfCopyGuard {
    /// The share must be the topmost mount at `point`.
    pub(super) fn new(proc: Arc<File>, point: &Path) -> io::Result<SelfCopyGuard> {
        let own = shares(&proc)?.into_iter().rfind(|share| share.point == point).ok_or(io::ErrorKind::NotFound)?;
        let stats = StatLog::listen(own.device)?;
        let guard = SelfCopyGuard { proc, own, overlapping: RwLock::default(), stats };
        guard.find_overlaps();
        Ok(guard)
    }

    /// Reads the mount table again. True if a share with some of the same files has appeared.
    pub(super) fn find_overlaps(&self) -> bool {
        let Ok(mut found) = shares(&self.proc) else { return false };
        let own = origin(&self.own);
        found.retain(|other| other.device != self.own.device);
        found.retain(|other| own.starts_with(origin(other)) || origin(other).starts_with(&own));
        let mut known = self.overlapping.write();
        let has_new = found.iter().any(|other| !known.contains(other));
        *known = found;
        has_new
    }

    pub(super) fn has_overlaps(&self) -> bool {
        !self.overlapping.read().is_empty()
    }

    /// The other shares that have this file of the share, each with its path there.
    pub(super) fn second_paths(&self, file: &Path) -> Vec<(Mount, PathBuf)> {
        let original = origin(&self.own).join(file);
        let mut paths = Vec::new();
        for other in self.overlapping.read().iter() {
            let Ok(below) = original.strip_prefix(origin(other)) else { continue };
            let path = other.point.join(below);
            // One of the two shares covers the other there, so the file has only this path.
            if path != self.own.point.join(file) {
                paths.push((other.clone(), path));
            }
        }
        paths
    }

    pub(super) fn record_stat(&self, thread: u32, file: &Path) -> io::Result<()> {
        self.stats.record(self.stat_by(thread, file)?);
        Ok(())
    }

    /// True if the thread has this file open through another share. Programs open the source before they empty the
    /// destination.
    pub(super) fn is_open_elsewhere(&self, thread: u32, file: &Path) -> io::Result<bool> {
        let open_files = self.open_files(thread)?;
        Ok(self.second_paths(file).iter().any(|(_, path)| open_files.contains(path)))
    }

    /// True if the thread has any hard link to the file with this `st_ino` open through another share.
    pub(super) fn is_link_open_elsewhere(&self, thread: u32, inode: u64) -> io::Result<bool> {
        let all = shares(&self.proc)?;
        let is_other = |share: &Mount| share.device != self.own.device;
        if !all.iter().any(is_other) {
            return Ok(false);
        }
        let descriptors = open(&self.proc, &format!("{thread}/fd"))?;
        for entry in Dir::read_from(&descriptors)?.flatten() {
            let descriptor = entry.file_name().to_string_lossy();
            let info = read_text(&self.proc, &format!("{thread}/fdinfo/{descriptor}")).unwrap_or_default();
            let number = info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse::<u64>().ok());
            let path = read_link(&descriptors, entry.file_name()).unwrap_or_default();
            if number == Some(inode) && mountinfo::containing(&all, &path).is_some_and(is_other) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// True if the thread's program has asked another share for this file's attributes. A program may remove the
    /// destination before it opens the source, but not before it has compared the two.
    pub(super) fn was_examined_elsewhere(&self, thread: u32, file: &Path) -> io::Result<bool> {
        let stat = self.stat_by(thread, file)?;
        Ok(self.second_paths(file).iter().any(|(other, _)| stat_log::has_recorded(other.device, stat)))
    }

    fn stat_by(&self, thread: u32, file: &Path) -> io::Result<Stat> {
        // Node.js and Go make the calls of one copy on several threads.
        let status = read_text(&self.proc, &format!("{thread}/status"))?;
        let process = status.lines().find_map(|line| line.strip_prefix("Tgid:")).unwrap_or_default().trim();
        let figures = read_text(&self.proc, &format!("{process}/stat"))?;
        let (number_and_name, after_name) = figures.rsplit_once(") ").unwrap_or_default();
        let name = number_and_name.split_once('(').unwrap_or_default().1;
        let field = |index| after_name.split(' ').nth(index).unwrap_or_default();
        // rsync compares in one process and removes in another. A fork keeps the stack's address, and an exec does not.
        let program = [name, field(PROCESS_GROUP_FIELD), field(START_STACK_FIELD)];
        Ok(Stat::new(&program, &origin(&self.own).join(file)))
    }

    fn open_files(&self, thread: u32) -> io::Result<Vec<PathBuf>> {
        let descriptors = open(&self.proc, &format!("{thread}/fd"))?;
        let entries = Dir::read_from(&descriptors)?.flatten();
        Ok(entries.flat_map(|entry| read_link(&descriptors, entry.file_name())).collect())
    }
}

/// The client's machine, and the path there of what the mount point shows.
fn origin(share: &Mount) -> PathBuf {
    Path::new(&share.source).join(share.root.strip_prefix("/").unwrap_or(&share.root))
}

fn shares(proc: &File) -> io::Result<Vec<Mount>> {
    let mut mounts = mountinfo::parse(&read(proc, "self/mountinfo")?);
    mounts.retain(|mount| mount.fs_type == FS_TYPE);
    Ok(mounts)
}

fn open(proc: &File, path: &str) -> io::Result<File> {
    Ok(openat(proc, path, OFlags::CLOEXEC, Mode::empty())?.into())
}

fn read(proc: &File, path: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(proc, path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn read_text(proc: &File, path: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&read(proc, path)?).into_owned())
}

fn read_link(dir: &File, path: impl rustix::path::Arg) -> io::Result<PathBuf> {
    Ok(OsStr::from_bytes(readlinkat(dir, path, Vec::new())?.as_bytes()).into())
}
