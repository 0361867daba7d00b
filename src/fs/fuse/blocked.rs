//! Blocked FUSE requests: their limit and their interruption.

use blixard_fs_tree::fair_slots::FairSlots;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use tokio_util::sync::CancellationToken;

/// Maximum number of blocked requests. Each is a blocked process.
const BLOCKED_MAX: usize = 16_384;

#[derive(Debug)]
struct BlockedRequest {
    uid: u32,
    events: RequestEvents,
}

/// What can happen to a request while it is blocked.
#[derive(Debug, Clone, Default)]
pub(super) struct RequestEvents {
    pub(super) unmounted: CancellationToken,
    /// The caller has got a signal.
    pub(super) interrupted: CancellationToken,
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
    fn lock(&self) -> MutexGuard<'_, BlockedTable> {
        self.0.lock()
    }

    /// Registers a request.
    ///
    /// # Errors
    /// The number of slots that the user already holds, if the rest are reserved for other users.
    pub(super) fn register(&self, id: u64, uid: u32) -> Result<RequestEvents, usize> {
        let mut table = self.lock();
        table.slots.acquire(uid)?;
        let events = RequestEvents::default();
        table.requests.insert(id, BlockedRequest { uid, events: events.clone() });
        Ok(events)
    }

    pub(super) fn unregister(&self, id: u64) {
        let mut table = self.lock();
        if let Some(request) = table.requests.remove(&id) {
            table.slots.release(&request.uid);
        }
    }

    /// Reports a signal to a request, if it is still blocked.
    pub(super) fn interrupt(&self, id: u64) {
        if let Some(request) = self.lock().requests.get(&id) {
            request.events.interrupted.cancel();
        }
    }

    pub(super) fn cancel_all(&self) {
        self.lock().requests.values().for_each(|request| request.events.unmounted.cancel());
    }
}
