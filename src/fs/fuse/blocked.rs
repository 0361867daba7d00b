//! Blocked FUSE requests: their limit and their interruption.

use crate::fs::access::fair_slots::FairSlots;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

/// Maximum number of blocked requests. Each is a blocked process.
const BLOCKED_MAX: usize = 16_384;

#[derive(Debug)]
struct BlockedRequest {
    uid: u32,
    cancel: CancellationToken,
    /// Whether a signal may cancel the request. Only requests without side effects qualify, because a program retries
    /// on EINTR.
    interruptible: bool,
}

#[derive(Debug)]
struct BlockedTable {
    /// Keyed by the kernel's unique request id.
    requests: HashMap<u64, BlockedRequest>,
    slots: FairSlots<u32>,
}

#[derive(Debug)]
pub(super) struct BlockedRequests(Mutex<BlockedTable>);

impl Default for BlockedRequests {
    fn default() -> BlockedRequests {
        BlockedRequests(Mutex::new(BlockedTable { requests: HashMap::new(), slots: FairSlots::new(BLOCKED_MAX) }))
    }
}

impl BlockedRequests {
    fn lock(&self) -> std::sync::MutexGuard<'_, BlockedTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a request.
    ///
    /// # Errors
    /// The number of slots that the user already holds, if the rest are reserved for other users.
    pub(super) fn register(&self, unique: u64, uid: u32, interruptible: bool) -> Result<CancellationToken, usize> {
        let mut table = self.lock();
        table.slots.acquire(uid)?;
        let cancel = CancellationToken::new();
        table.requests.insert(unique, BlockedRequest { uid, cancel: cancel.clone(), interruptible });
        Ok(cancel)
    }

    pub(super) fn unregister(&self, unique: u64) {
        let mut table = self.lock();
        if let Some(waiter) = table.requests.remove(&unique) {
            table.slots.release(&waiter.uid);
        }
    }

    /// Cancels a request if it is interruptible. Returns false if it is not registered: it has completed, or another
    /// thread is about to register it.
    pub(super) fn interrupt(&self, unique: u64) -> bool {
        let table = self.lock();
        let waiter = table.requests.get(&unique);
        if let Some(BlockedRequest { cancel, interruptible: true, .. }) = waiter {
            cancel.cancel();
        }
        waiter.is_some()
    }

    pub(super) fn interrupt_all(&self) {
        self.lock().requests.values().for_each(|waiter| waiter.cancel.cancel());
    }
}
