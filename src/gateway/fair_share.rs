//! A limit on connections that no small number of parties can exhaust for the others.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

/// A party gets at most a quarter of what the others have left.
pub struct FairShare<K>(Arc<Mutex<Counts<K>>>);

struct Counts<K> {
    free: usize,
    taken: HashMap<K, usize>,
}

/// It is returned when it is dropped.
pub struct Slot<K: Eq + Hash> {
    counts: Arc<Mutex<Counts<K>>>,
    party: K,
}

impl<K: Eq + Hash + Copy> FairShare<K> {
    pub fn new(total: usize) -> FairShare<K> {
        FairShare(Arc::new(Mutex::new(Counts { free: total, taken: HashMap::new() })))
    }

    pub fn take(&self, party: K) -> Option<Slot<K>> {
        let mut counts = self.0.lock();
        let own = counts.taken.get(&party).copied().unwrap_or(0);
        if 3 * own >= counts.free {
            return None;
        }
        counts.free -= 1;
        counts.taken.insert(party, own + 1);
        Some(Slot { counts: self.0.clone(), party })
    }
}

impl<K: Eq + Hash> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.free += 1;
        if let Some((party, own @ 2..)) = counts.taken.remove_entry(&self.party) {
            counts.taken.insert(party, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_parties_leave_room_for_the_next() {
        let share = FairShare::new(64);
        let take_all = |party| Vec::from_iter(std::iter::from_fn(|| share.take(party)));
        let held = [1, 2, 3].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [16, 12, 9]);
        drop(held);
        assert_eq!(take_all(3).len(), 16);
        assert!(share.0.lock().taken.is_empty());
    }
}
