//! Exclusive checkout of a value by one blocked read. The value is returned on drop, so also when the read is
//! cancelled.

use blixard_text::Refusal;
use parking_lot::Mutex;

/// A guard that holds the checked-out value.
pub(crate) struct Checkout<'l, T> {
    slot: &'l Mutex<Option<T>>,
    /// `None` only during drop.
    value: Option<T>,
}

impl<T> Checkout<'_, T> {
    /// Takes the value out of `slot`. Fails with EBUSY if it is already checked out.
    pub(crate) fn take(slot: &Mutex<Option<T>>) -> Result<Checkout<'_, T>, Refusal> {
        let value = slot.lock().take();
        match value {
            Some(value) => Ok(Checkout { slot, value: Some(value) }),
            None => Err(Refusal::busy("busy: another read is already waiting on this open file")),
        }
    }

    pub(crate) fn get(&mut self) -> Option<&mut T> {
        self.value.as_mut()
    }
}

impl<T> Drop for Checkout<'_, T> {
    fn drop(&mut self) {
        *self.slot.lock() = self.value.take();
    }
}
