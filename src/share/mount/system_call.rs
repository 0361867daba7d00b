//! The system call behind a FUSE request, from proc_pid_syscall(5).

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use nix::libc;
use rustix::fs::{Mode, OFlags};

/// The numbers on amd64, the architecture of all guests.
const RMDIR: &str = "84";
const UNLINKAT: &str = "263";
/// The kernel shows a call only once its thread sleeps, and the request can arrive before that.
const READS_MAX: usize = 1_000;
const READ_INTERVAL: Duration = Duration::from_micros(200);

/// True if the thread waits in a call that removes a directory with the name of this one.
pub(super) fn is_removing_directory(proc: &File, thread: u32, directory: &Path) -> bool {
    let Some(address) = blocked_call(proc, thread).as_deref().and_then(address_of_removed_path) else { return false };
    let Some(memory) = open(proc, thread, "mem") else { return false };
    let mut bytes = [0; libc::PATH_MAX as usize];
    let _stays_empty = memory.read_at(&mut bytes, address);
    let path = CStr::from_bytes_until_nul(&bytes).unwrap_or_default();
    Path::new(OsStr::from_bytes(path.to_bytes())).file_name() == directory.file_name()
}

fn blocked_call(proc: &File, thread: u32) -> Option<String> {
    for _ in 0..READS_MAX {
        let line = std::io::read_to_string(open(proc, thread, "syscall")?).ok()?;
        if !line.starts_with("running") {
            return Some(line);
        }
        std::thread::sleep(READ_INTERVAL);
    }
    None
}

fn address_of_removed_path(call: &str) -> Option<u64> {
    let number = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
    match *Vec::from_iter(call.split(' ')) {
        [RMDIR, path, ..] => number(path),
        [UNLINKAT, _, path, flags, ..] if number(flags)? & libc::AT_REMOVEDIR as u64 != 0 => number(path),
        _ => None,
    }
}

fn open(proc: &File, thread: u32, name: &str) -> Option<File> {
    rustix::fs::openat(proc, format!("{thread}/{name}"), OFlags::CLOEXEC, Mode::empty()).ok().map(File::from)
}
