//! Requests that wait: how many there are, and how each is interrupted.

use crate::fs::access::fair_slots::Shares;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

/// The most requests that wait at once: each is a process that is blocked.
const WAITING_MAX: usize = 16_384;

/// A request that waits.
#[derive(Debug)]
struct Waiter {
    uid: u32,
    cancel: CancellationToken,
    /// May a signal end it? Only what changes nothing: a program that was told EINTR does it again.
    interruptible: bool,
}

#[derive(Debug)]
struct Waiters {
    /// By the kernel's number.
    all: HashMap<u64, Waiter>,
    places: Shares<u32>,
}

/// The requests that wait.
#[derive(Debug)]
pub(super) struct Waiting(Mutex<Waiters>);

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting(Mutex::new(Waiters { all: HashMap::new(), places: Shares::new(WAITING_MAX) }))
    }
}

impl Waiting {
    fn lock(&self) -> std::sync::MutexGuard<'_, Waiters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a request.
    ///
    /// # Errors
    /// This user has so many already, and no more are left for all others.
    pub(super) fn begin(&self, unique: u64, uid: u32, interruptible: bool) -> Result<CancellationToken, usize> {
        let mut waiters = self.lock();
        waiters.places.take(uid)?;
        let cancel = CancellationToken::new();
        waiters.all.insert(unique, Waiter { uid, cancel: cancel.clone(), interruptible });
        Ok(cancel)
    }

    pub(super) fn end(&self, unique: u64) {
        let mut waiters = self.lock();
        if let Some(waiter) = waiters.all.remove(&unique) {
            waiters.places.give_back(&waiter.uid);
        }
    }

    /// Interrupts a request, if a signal may end it. False: it does not wait, since it has been answered, or is just being taken by another thread.
    pub(super) fn interrupt(&self, unique: u64) -> bool {
        let waiters = self.lock();
        let waiter = waiters.all.get(&unique);
        if let Some(Waiter { cancel, interruptible: true, .. }) = waiter {
            cancel.cancel();
        }
        waiter.is_some()
    }

    pub(super) fn interrupt_all(&self) {
        self.lock().all.values().for_each(|waiter| waiter.cancel.cancel());
    }
}
