//! The open file table, keyed by the FUSE file handle that the kernel passes with each read and write.

use crate::fs::access::fair_slots::FairSlots;
use crate::fs::core::tree::{Handle, OpenedFile};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

/// Maximum number of open files.
const OPEN_MAX: usize = 65_536;

/// An open file, and whether it is a stream.
type OpenEntry = (Arc<dyn Handle>, bool);

/// The open files with their owners' uids, and the fair-share limiter for their slots.
type FileTableState = (HashMap<u64, (OpenEntry, u32)>, FairSlots<u32>);

/// The open files of a mount.
pub(super) struct FileTable {
    open: RwLock<FileTableState>,
    last_fh: AtomicU64,
}

impl Default for FileTable {
    fn default() -> FileTable {
        FileTable { open: RwLock::new((HashMap::new(), FairSlots::new(OPEN_MAX))), last_fh: AtomicU64::new(0) }
    }
}

impl FileTable {
    /// Registers an open file of this user and returns its file handle, or `None` if no slot is available.
    pub(super) fn insert(&self, uid: u32, opened: OpenedFile) -> Option<u64> {
        let (open, slots) = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
        slots.acquire(uid).ok()?;
        let fh = self.last_fh.fetch_add(1, Ordering::Relaxed) + 1;
        open.insert(fh, ((opened.handle, opened.stream), uid));
        Some(fh)
    }

    pub(super) fn get(&self, fh: u64) -> Option<OpenEntry> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.0.get(&fh).map(|(open, _)| open.clone())
    }

    /// Removes the file. Dropping its handle closes it, which happens outside the lock.
    pub(super) fn close(&self, fh: u64) {
        let closed = {
            let (open, slots) = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
            let closed = open.remove(&fh);
            closed.iter().for_each(|(_, uid)| slots.release(uid));
            closed
        };
        drop(closed);
    }
}
