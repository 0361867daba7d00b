//! What one reader at a time may have, in the hands of the one who waits; given back even when the wait is dropped.

use crate::text::Refusal;
use std::sync::{Mutex, PoisonError};

/// Something that is lent.
pub(crate) struct Lent<'l, T> {
    from: &'l Mutex<Option<T>>,
    /// Always there but while it is given back.
    thing: Option<T>,
}

impl<T> Lent<'_, T> {
    /// # Errors
    /// EBUSY: somebody has it.
    pub(crate) fn of(from: &Mutex<Option<T>>) -> Result<Lent<'_, T>, Refusal> {
        let thing = from.lock().unwrap_or_else(PoisonError::into_inner).take();
        match thing {
            Some(thing) => Ok(Lent { from, thing: Some(thing) }),
            None => Err(Refusal::busy("busy: another read of this open file is waiting already")),
        }
    }

    /// The thing itself.
    pub(crate) fn get(&mut self) -> Option<&mut T> {
        self.thing.as_mut()
    }
}

impl<T> Drop for Lent<'_, T> {
    fn drop(&mut self) {
        *self.from.lock().unwrap_or_else(PoisonError::into_inner) = self.thing.take();
    }
}
