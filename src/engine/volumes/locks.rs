//! A table with one lock per VM or volume.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

/// A lock exists while it is in use.
#[derive(Debug)]
pub struct Locks<K, L>(Mutex<HashMap<K, Weak<L>>>);

impl<K, L> Default for Locks<K, L> {
    fn default() -> Self {
        Locks(Mutex::default())
    }
}

impl<K: Eq + Hash, L: Default> Locks<K, L> {
    pub fn of(&self, key: K) -> Arc<L> {
        let mut locks = self.0.lock();
        // Sweeping only a full table keeps a start of many VMs linear.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }
}
