//! Open files, by the number that the kernel gives back with each read and write.

use crate::fs::access::fair_slots::Shares;
use crate::fs::core::tree::{Handle, Opened};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

/// The most files that are open at once.
const OPEN_MAX: usize = 65_536;

/// An open file, and whether it is a stream.
type Open = (Arc<dyn Handle>, bool);

/// Those that are open, with whose they are, and whose the places are.
type All = (HashMap<u64, (Open, u32)>, Shares<u32>);

/// The open files of a mount.
pub(super) struct Files {
    open: RwLock<All>,
    last: AtomicU64,
}

impl Default for Files {
    fn default() -> Files {
        Files { open: RwLock::new((HashMap::new(), Shares::new(OPEN_MAX))), last: AtomicU64::new(0) }
    }
}

impl Files {
    /// Keeps an open file of this user's, and gives its number; None: there are too many.
    pub(super) fn keep(&self, uid: u32, opened: Opened) -> Option<u64> {
        let (open, places) = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
        places.take(uid).ok()?;
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        open.insert(number, ((opened.handle, opened.stream), uid));
        Some(number)
    }

    pub(super) fn get(&self, number: u64) -> Option<Open> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.0.get(&number).map(|(open, _)| open.clone())
    }

    /// Forgets it; dropping the handle is its close, and happens outside the lock.
    pub(super) fn close(&self, number: u64) {
        let closed = {
            let (open, places) = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
            let closed = open.remove(&number);
            closed.iter().for_each(|(_, uid)| places.give_back(uid));
            closed
        };
        drop(closed);
    }
}
