//! Detects killed writers. The kernel closes their files like any others, but its flush names the process.

use fuser::LockOwner;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;

/// The position of `exit_code` in /proc/PID/stat, counted from the field after the program's name.
const EXIT_CODE_FIELD: usize = 49;
const SIGNAL_MASK: u32 = 0x7f;

/// The writers of the open files that commit at close, by file handle.
#[derive(Default)]
pub(super) struct Writers(Mutex<HashMap<u64, Writer>>);

struct Writer {
    opener: u32,
    /// Identifies the process of the last write, whichever of its threads closes the file.
    last: Option<LockOwner>,
}

impl Writers {
    fn table(&self) -> MutexGuard<'_, HashMap<u64, Writer>> {
        self.0.lock()
    }

    pub(super) fn insert(&self, fh: u64, opener: u32) {
        self.table().insert(fh, Writer { opener, last: None });
    }

    pub(super) fn record_write(&self, fh: u64, owner: Option<LockOwner>) {
        self.table().entry(fh).and_modify(|writer| writer.last = owner);
    }

    pub(super) fn remove(&self, fh: u64) {
        self.table().remove(&fh);
    }

    /// Whether a flush comes from a killed writer. A child that merely inherited a written file does not count.
    pub(super) fn is_killed(&self, fh: u64, pid: u32, owner: LockOwner) -> bool {
        let matches = |writer: &Writer| writer.opener == pid || writer.last.is_none_or(|last| last == owner);
        let is_writer = self.table().get(&fh).is_some_and(matches);
        is_writer && exit_status(pid).is_some_and(|status| status & SIGNAL_MASK != 0)
    }
}

/// The wait(2) status of a process that is exiting.
fn exit_status(pid: u32) -> Option<u32> {
    let read = |file| std::fs::read(format!("/proc/{pid}/{file}")).ok();
    // Reading `stat` would deadlock with a flush from execve(2). Only an exiting process has released its memory.
    if String::from_utf8_lossy(&read("status")?).contains("\nVmSize:") {
        return None;
    }
    String::from_utf8_lossy(&read("stat")?).rsplit_once(')')?.1.split_whitespace().nth(EXIT_CODE_FIELD)?.parse().ok()
}
