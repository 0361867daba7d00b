//! Makes a job's output and files durable before its outcome is reported. A job that leaves none pays for no sync.

use crate::input_archive::UNCHANGED;
use crate::{OutputStream, SAVED_FILES};
use rustix::fs::{Dir, Mode, OFlags, fsync, openat, syncfs};
use rustix::io::{Errno, Result};
use rustix::path::Arg;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Each fsync commits the journal. For more files, one syncfs is faster, although it flushes guests' disks too.
const SEPARATE_SYNCS_MAX: usize = 256;

pub(super) fn sync_results(run_dir: BorrowedFd<'_>) -> Result<()> {
    let mut files = Vec::new();
    for name in [OutputStream::Out.name(), OutputStream::Err.name(), SAVED_FILES, UNCHANGED] {
        collect(run_dir, name, &mut files)?;
    }
    match files.len() {
        0 => Ok(()),
        SEPARATE_SYNCS_MAX.. => syncfs(run_dir),
        _ => files.iter().chain(&[open(run_dir, ".")?, open(run_dir, "..")?]).try_for_each(fsync),
    }
}

/// Opens a file or a tree, up to the limit.
fn collect(parent: BorrowedFd<'_>, name: impl Arg, files: &mut Vec<OwnedFd>) -> Result<()> {
    let file = match open(parent, name) {
        // A symbolic link is synced with its directory.
        Err(Errno::NOENT | Errno::LOOP) => return Ok(()),
        opened => opened?,
    };
    let mut entries = match Dir::read_from(&file) {
        Err(Errno::NOTDIR) => None,
        entries => Some(entries?),
    };
    while let Some(entry) = entries.as_mut().and_then(Dir::read).transpose()?
        && files.len() < SEPARATE_SYNCS_MAX
    {
        if !super::files::is_dots(entry.file_name()) {
            collect(file.as_fd(), entry.file_name(), files)?;
        }
    }
    files.push(file);
    Ok(())
}

fn open(parent: BorrowedFd<'_>, name: impl Arg) -> Result<OwnedFd> {
    openat(parent, name, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}
