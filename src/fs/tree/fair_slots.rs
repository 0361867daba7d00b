//! A fair-share limiter: a holder may take another slot only while it holds fewer than remain free.
//!
//! So one user gets at most half of the slots, the next half of the rest, and a new user gets one as long as any is
//! free.

use std::collections::HashMap;
use std::hash::Hash;

/// The number of free slots, and the number that each holder has.
#[derive(Debug)]
pub struct FairSlots<W> {
    free: usize,
    taken: HashMap<W, usize>,
}

impl<W: Eq + Hash> FairSlots<W> {
    pub fn new(capacity: usize) -> FairSlots<W> {
        FairSlots { free: capacity, taken: HashMap::new() }
    }

    /// Takes a slot.
    ///
    /// # Errors
    /// The number of slots already held, if that is at least the number of free ones.
    pub fn acquire(&mut self, holder: W) -> Result<(), usize> {
        let held = self.taken.get(&holder).copied().unwrap_or_default();
        if held >= self.free {
            return Err(held);
        }
        self.free -= 1;
        self.taken.insert(holder, held + 1);
        Ok(())
    }

    pub fn release(&mut self, holder: &W) {
        let Some(held) = self.taken.get_mut(holder) else { return };
        (*held, self.free) = (*held - 1, self.free + 1);
        if *held == 0 {
            self.taken.remove(holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::fair_slots::*;

    #[test]
    fn a_new_holder_gets_a_slot_while_any_is_free() {
        let mut slots = FairSlots::new(100);
        let greedy = |slots: &mut FairSlots<u32>, holder| {
            std::iter::repeat_with(|| slots.acquire(holder)).take_while(Result::is_ok).count()
        };
        assert_eq!([1, 2, 3].map(|holder| greedy(&mut slots, holder)), [50, 25, 13]);
        assert_eq!(slots.acquire(1), Err(50));
        // Slots released by others do not take the greedy holder beyond half.
        (0..25).for_each(|_| slots.release(&2));
        assert_eq!((slots.acquire(1), slots.acquire(4)), (Err(50), Ok(())));
        (0..50).for_each(|_| slots.release(&1));
        (0..13).for_each(|_| slots.release(&3));
        slots.release(&4);
        assert_eq!((slots.free, slots.taken.len()), (100, 0), "holders without slots leave no entry");
    }
}
