//! Requests that wait: how many there are, and how each is interrupted.

use crate::fs::access::fair_slots::FairSlots;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

/// The most requests that wait at once: each is a process that is blocked.
const BLOCKED_MAX: usize = 16_384;

/// A request that waits.
#[derive(Debug)]
struct BlockedRequest {
    uid: u32,
    cancel: CancellationToken,
    /// May a signal end it? Only what changes nothing: a program that was told EINTR does it again.
    interruptible: bool,
}

#[derive(Debug)]
struct BlockedTable {
    /// By the kernel's number.
    requests: HashMap<u64, BlockedRequest>,
    slots: FairSlots<u32>,
}

/// The requests that wait.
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
    /// This user has so many already, and no more are left for all others.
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

    /// Interrupts a request, if a signal may end it. False: it does not wait, since it has been answered, or is just being taken by another thread.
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
