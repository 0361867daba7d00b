//! What one reader at a time may have, in the hands of the one who waits; given back even when the wait is dropped.

use crate::text::Refusal;
use std::sync::{Mutex, PoisonError};

/// Something that is lent.
pub(crate) struct Checkout<'l, T> {
    slot: &'l Mutex<Option<T>>,
    /// Always there but while it is given back.
    value: Option<T>,
}

impl<T> Checkout<'_, T> {
    /// # Errors
    /// EBUSY: somebody has it.
    pub(crate) fn take(slot: &Mutex<Option<T>>) -> Result<Checkout<'_, T>, Refusal> {
        let value = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        match value {
            Some(value) => Ok(Checkout { slot, value: Some(value) }),
            None => Err(Refusal::busy("busy: another read of this open file is waiting already")),
        }
    }

    /// The thing itself.
    pub(crate) fn get(&mut self) -> Option<&mut T> {
        self.value.as_mut()
    }
}

impl<T> Drop for Checkout<'_, T> {
    fn drop(&mut self) {
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = self.value.take();
    }
}
