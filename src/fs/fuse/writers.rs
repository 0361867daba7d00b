//! What a close(2) means for a file that holds back written data: nothing, the end of a line, or a killed writer.
//!
//! The kernel sends a flush for the close of every descriptor, also of a duplicate or a child's, and the program waits
//! for its outcome. The release follows the last close, but nobody waits for it. So a line ends at the opener's last
//! flush where that can be recognized, and otherwise at the release.

use super::files::OpenFile;
use super::program::is_same_process;
use super::short_stream::Reader as Opener;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{ABORT_OFFSET, Completion, END_LINE_OFFSET, Writes};
use blixard_util::blocking;
use bytes::Bytes;
use fuser::LockOwner;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The position of `exit_code` in /proc/PID/stat, counted from the field after the program's name.
const EXIT_CODE_FIELD: usize = 49;
const SIGNAL_MASK: u32 = 0x7f;
/// A process in execve(2) may hold a lock that /proc needs, and wait for its flush.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The writers of the open files whose close has an effect, by file handle.
#[derive(Default)]
pub(super) struct Writers(Mutex<HashMap<u64, Writer>>);

#[derive(Clone, Copy)]
struct Writer {
    opener: Opener,
    writes: Writes,
    /// Identifies the process of the last write, whichever of its threads closes the file.
    last: Option<LockOwner>,
    /// The process of the last write has closed its last descriptor.
    has_last_closed: bool,
    has_unfinished_line: bool,
}

/// The process that closes a descriptor.
#[derive(Clone, Copy)]
pub(super) struct Closer {
    pub(super) pid: u32,
    pub(super) owner: LockOwner,
}

impl Writers {
    pub(super) fn insert(&self, fh: u64, opener: Opener, writes: Writes) {
        let writer = Writer { opener, writes, last: None, has_last_closed: false, has_unfinished_line: false };
        self.0.lock().insert(fh, writer);
    }

    pub(super) fn record_write(&self, fh: u64, owner: Option<LockOwner>, data: &[u8]) {
        self.update(fh, |writer| {
            writer.last = owner;
            writer.has_last_closed = false;
            writer.has_unfinished_line = writer.writes.takes_lines() && !data.ends_with(b"\n");
        });
    }

    pub(super) fn flush(self: &Arc<Self>, fh: u64, file: OpenFile, closer: Closer) -> Completion<usize> {
        let Some(writer) = self.get(fh) else { return confirm_document(&file) };
        // Nothing else is held back for these files, and most closes come here.
        if writer.writes == Writes::Lines && !writer.has_unfinished_line {
            return Completion::Now(Ok(0));
        }
        if writer.is_interrupted(closer) {
            return file.write(ABORT_OFFSET, Bytes::new());
        }
        if !writer.has_unfinished_line {
            return confirm_document(&file);
        }
        let is_opener = is_same_process(closer.pid, writer.opener.pid);
        let has_written = writer.last == Some(closer.owner);
        // A child that outlives the opener may be in the middle of its line.
        let may_end_line = is_opener && (has_written || writer.has_last_closed);
        if !may_end_line && !has_written {
            return Completion::Now(Ok(0));
        }
        let writers = self.clone();
        Completion::Later(Box::pin(async move {
            // A shell closes a duplicate after each command with `>&3`.
            if !is_last_descriptor(closer.pid, writer.opener.inode).await {
                return Ok(0);
            }
            if may_end_line {
                return writers.end_line(fh, &file).resolve().await;
            }
            // The shell that has opened the file will ignore an error at its own close, but a program such as cat
            // reports one.
            writers.update(fh, |writer| writer.has_last_closed = true);
            file.write(CONFIRM_OFFSET, Bytes::new()).resolve().await
        }))
    }

    pub(super) fn fsync(&self, fh: u64, file: &OpenFile) -> Completion<usize> {
        match self.get(fh) {
            Some(writer) if writer.writes.takes_lines() => self.end_line(fh, file),
            _ => confirm_document(file),
        }
    }

    pub(super) fn release(&self, fh: u64, file: OpenFile) -> Completion<usize> {
        if !self.0.lock().remove(&fh).is_some_and(|writer| writer.has_unfinished_line) {
            return Completion::Now(Ok(0));
        }
        Completion::Later(Box::pin(async move { file.write(END_LINE_OFFSET, Bytes::new()).resolve().await }))
    }

    fn end_line(&self, fh: u64, file: &OpenFile) -> Completion<usize> {
        self.update(fh, |writer| writer.has_unfinished_line = false);
        file.write(END_LINE_OFFSET, Bytes::new())
    }

    fn get(&self, fh: u64) -> Option<Writer> {
        self.0.lock().get(&fh).copied()
    }

    fn update(&self, fh: u64, change: impl FnOnce(&mut Writer)) {
        self.0.lock().entry(fh).and_modify(change);
    }
}

impl Writer {
    /// Whether a flush comes from a writer that was killed, or has failed within a line, as under `set -e`. A child
    /// that merely inherited a written file does not count.
    fn is_interrupted(&self, closer: Closer) -> bool {
        let is_writer = self.opener.pid == closer.pid || self.last.is_none_or(|last| last == closer.owner);
        let is_failure = |status: u32| status & SIGNAL_MASK != 0 || (status != 0 && self.has_unfinished_line);
        is_writer && exit_status(closer.pid).is_some_and(is_failure)
    }
}

fn confirm_document(file: &OpenFile) -> Completion<usize> {
    match file {
        OpenFile::Document(document) => document.confirm(),
        _ => Completion::Now(Ok(0)),
    }
}

/// Whether a process in close(2) has no other descriptor of this inode. False if that cannot be seen.
async fn is_last_descriptor(pid: u32, inode: u64) -> bool {
    let inspection = blocking::run(move || has_descriptor(pid, inode));
    matches!(tokio::time::timeout(INSPECTION_TIMEOUT, inspection).await, Ok(Ok(Ok(false))))
}

/// It reads `fdinfo`, because a stat through `fd` would be a request to this file system.
fn has_descriptor(pid: u32, inode: u64) -> io::Result<bool> {
    if is_exiting(pid) {
        return Ok(false);
    }
    for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
        let info = match std::fs::read_to_string(entry?.path()) {
            // Another thread has just closed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            info => info?,
        };
        // Linux shows the inode from 5.14 on.
        let number = info.lines().find_map(|line| line.strip_prefix("ino:")).ok_or(io::ErrorKind::Unsupported)?;
        if number.trim().parse() == Ok(inode) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Only an exiting process has released its memory.
fn is_exiting(pid: u32) -> bool {
    let status = std::fs::read(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !String::from_utf8_lossy(&status).contains("\nVmSize:"))
}

/// The wait(2) status of a process that is exiting.
fn exit_status(pid: u32) -> Option<u32> {
    // Reading `stat` would deadlock with a flush from execve(2).
    if !is_exiting(pid) {
        return None;
    }
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(EXIT_CODE_FIELD)?.parse().ok()
}
