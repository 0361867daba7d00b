//! Open files, by the number that the kernel gives back with each read and write.

use crate::fs::access::fair_slots::FairSlots;
use crate::fs::core::tree::{Handle, OpenedFile};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

/// The most files that are open at once.
const OPEN_MAX: usize = 65_536;

/// An open file, and whether it is a stream.
type OpenEntry = (Arc<dyn Handle>, bool);

/// Those that are open, with whose they are, and whose the places are.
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
    /// Keeps an open file of this user's, and gives its number; None: there are too many.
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

    /// Forgets it; dropping the handle is its close, and happens outside the lock.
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
