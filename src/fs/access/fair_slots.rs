//! Places that many share, and nobody can have alone: who asks for one more has no more of them than are left to all others.
//!
//! So one user has half of them at the most, the next half of the rest, and whoever comes finds one as long as there is any.

use std::collections::HashMap;
use std::hash::Hash;

/// So many places, and who has how many of them.
#[derive(Debug)]
pub(crate) struct Shares<W> {
    free: usize,
    taken: HashMap<W, usize>,
}

impl<W: Eq + Hash> Shares<W> {
    pub(crate) fn new(places: usize) -> Shares<W> {
        Shares { free: places, taken: HashMap::new() }
    }

    /// Takes a place.
    ///
    /// # Errors
    /// Nothing was taken: they have so many already, which is what is left.
    pub(crate) fn take(&mut self, who: W) -> Result<(), usize> {
        let own = self.taken.get(&who).copied().unwrap_or_default();
        if own >= self.free {
            return Err(own);
        }
        self.free -= 1;
        self.taken.insert(who, own + 1);
        Ok(())
    }

    /// Gives one back.
    pub(crate) fn give_back(&mut self, who: &W) {
        let Some(own) = self.taken.get_mut(who) else { return };
        (*own, self.free) = (*own - 1, self.free + 1);
        if *own == 0 {
            self.taken.remove(who);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_comes_finds_a_place_while_there_is_any() {
        let mut shares = Shares::new(100);
        let greedy = |shares: &mut Shares<u32>, who| {
            std::iter::repeat_with(|| shares.take(who)).take_while(Result::is_ok).count()
        };
        assert_eq!([1, 2, 3].map(|who| greedy(&mut shares, who)), [50, 25, 13]);
        assert_eq!(shares.take(1), Err(50));
        // What others give back is no more than half the greedy one's.
        (0..25).for_each(|_| shares.give_back(&2));
        assert_eq!((shares.take(1), shares.take(4)), (Err(50), Ok(())));
        (0..50).for_each(|_| shares.give_back(&1));
        (0..13).for_each(|_| shares.give_back(&3));
        shares.give_back(&4);
        assert_eq!((shares.free, shares.taken.len()), (100, 0), "nothing is kept of who has gone");
    }
}
