//! The limit on the large states that a node holds in memory while they are read or written.

use crate::core::handles::OpenContext;
use crate::core::server::Extension;
use blixard_fs_tree::fair_slots::FairSlots;
use blixard_text::Refusal;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// A state up to this size needs no slot. The limits on open files bound those.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// One user gets at most half of them.
const SLOTS: usize = 8;
/// Shorter than a 9P client's timeout for a read.
const SLOT_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) struct LargeStates {
    slots: Mutex<FairSlots<String>>,
    released: Notify,
}

impl Default for LargeStates {
    fn default() -> LargeStates {
        LargeStates { slots: Mutex::new(FairSlots::new(SLOTS)), released: Notify::new() }
    }
}

impl Extension for LargeStates {}

impl LargeStates {
    fn slots(&self) -> MutexGuard<'_, FairSlots<String>> {
        self.slots.lock()
    }

    async fn acquire(&self, user: &str) {
        loop {
            let released = self.released.notified();
            if self.slots().acquire(user.to_owned()).is_ok() {
                return;
            }
            released.await;
        }
    }
}

/// The right to hold one state in memory, until it is dropped.
#[derive(Default)]
pub(super) struct Reservation {
    slot: Option<(Arc<LargeStates>, String)>,
}

impl Reservation {
    /// Extends it to a state of this size, waiting for a slot if that needs one.
    pub(super) async fn cover(&mut self, open: &OpenContext, bytes: usize) -> Result<(), Refusal> {
        if bytes <= SMALL_BYTES_MAX || self.slot.is_some() {
            return Ok(());
        }
        let (states, user) = (open.server.extension::<LargeStates>()?, open.caller.user.clone());
        timeout(SLOT_TIMEOUT, states.acquire(&user)).await.map_err(|_elapsed| {
            Refusal::again("busy: too many states above 1 MiB are being read or written on this node; try again")
        })?;
        self.slot = Some((states, user));
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((states, user)) = &self.slot {
            states.slots().release(user);
            states.released.notify_waiters();
        }
    }
}
