//! Keeps a program from copying or moving a file onto itself through two shares.
//!
//! Each share is another device, so cp(1) and mv(1) take the two names for two files. They would empty or remove the
//! destination before they read the source. Two `share`s have their own users, options and lifetimes, so one cannot
//! cover the other as in [`super::aliases`]. The share of the destination refuses that first step instead.
//!
//! Nothing here may look up a name in this share: the caller holds a directory's lock while it waits for the answer.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use blixard_util::mountinfo::{self, Mount};
use rustix::fs::{Dir, Mode, OFlags, openat, readlinkat};

use super::mount_point::FS_TYPE;

/// These remove a destination before they open its source, which only their arguments then show.
const COPYING_PROGRAMS: [&[u8]; 4] = [b"cp", b"mv", b"install", b"ln"];
/// Ends a loop of symbolic links.
const LINK_DEPTH_MAX: usize = 8;

pub(super) struct SelfCopyGuard {
    proc: Arc<File>,
    /// This share.
    own: Mount,
}

impl SelfCopyGuard {
    /// The share must be the topmost mount at `point`.
    pub(super) fn new(proc: Arc<File>, point: &Path) -> io::Result<SelfCopyGuard> {
        let own = shares(&proc)?.into_iter().rfind(|share| share.point == point).ok_or(io::ErrorKind::NotFound)?;
        Ok(SelfCopyGuard { proc, own })
    }

    /// True if the thread uses this file of the share as a source, through another share.
    pub(super) fn is_source_of(&self, thread: u32, file: &Path) -> io::Result<bool> {
        let shares = shares(&self.proc)?;
        let original = origin(&self.own).join(file);
        for other in shares.iter().filter(|share| share.device != self.own.device) {
            let Ok(below) = original.strip_prefix(origin(other)) else { continue };
            let second_path = other.point.join(below);
            if self.open_files(thread)?.contains(&second_path) {
                return Ok(true);
            }
            // An operand may be a directory that is copied with all its files.
            let leads_there = |operand: &PathBuf| operand.starts_with(&other.point) && second_path.starts_with(operand);
            if self.operands(thread, &shares)?.iter().any(leads_there) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn open_files(&self, thread: u32) -> io::Result<Vec<PathBuf>> {
        let descriptors = open(&self.proc, &format!("{thread}/fd"))?;
        let entries = Dir::read_from(&descriptors)?.flatten();
        Ok(entries.flat_map(|entry| read_link(&descriptors, entry.file_name())).collect())
    }

    /// The arguments of a copying program, as absolute paths.
    fn operands(&self, thread: u32, shares: &[Mount]) -> io::Result<Vec<PathBuf>> {
        let name = read(&self.proc, &format!("{thread}/comm"))?;
        let program = name.trim_ascii_end();
        if !COPYING_PROGRAMS.contains(&program) {
            return Ok(Vec::new());
        }
        let directory = read_link(&self.proc, format!("{thread}/cwd"))?;
        let command_line = read(&self.proc, &format!("{thread}/cmdline"))?;
        let mut arguments = command_line.split(|byte| *byte == 0).filter(|word| !word.is_empty());
        if arguments.next().is_some_and(|first| !first.ends_with(program)) && program == b"mv" {
            // busybox's shell runs it without an exec, which hides its arguments. Its source may be in any share.
            return Ok(shares.iter().map(|share| share.point.clone()).collect());
        }
        let own = Vec::from_iter(shares.iter().filter(|share| share.device == self.own.device));
        Ok(arguments.map(|word| resolve(&directory.join(OsStr::from_bytes(word)), &own, 0)).collect())
    }
}

/// Follows `..`, and the symbolic links outside the mounts of this share.
fn resolve(path: &Path, own: &[&Mount], depth: usize) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        if depth == LINK_DEPTH_MAX || own.iter().any(|mount| resolved.starts_with(&mount.point)) {
            continue;
        }
        if let Ok(target) = resolved.read_link() {
            resolved.pop();
            resolved = resolve(&resolved.join(target), own, depth + 1);
        }
    }
    resolved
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

fn read_link(dir: &File, path: impl rustix::path::Arg) -> io::Result<PathBuf> {
    Ok(OsStr::from_bytes(readlinkat(dir, path, Vec::new())?.as_bytes()).into())
}
