//! A table with one lock per VM.

use blixard_engine_state::VmId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// A lock exists while it is in use.
#[derive(Debug, Default)]
pub struct VmLocks<L>(Mutex<HashMap<VmId, Weak<L>>>);

impl<L: Default> VmLocks<L> {
    pub fn of(&self, vm: VmId) -> Arc<L> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Sweeping only a full table keeps a start of many VMs linear.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(vm, Arc::downgrade(&lock));
        lock
    }
}
