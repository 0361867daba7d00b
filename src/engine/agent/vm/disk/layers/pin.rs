//! Mutual exclusion between the readers of a VM's frozen layers and the merge that rewrites one.

use crate::AgentShared;
use blixard_engine_state::VmId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// One lock per VM, which exists while it is in use.
#[derive(Default)]
pub(crate) struct LayerLocks(Mutex<HashMap<VmId, Weak<RwLock<()>>>>);

impl LayerLocks {
    pub(crate) fn of(&self, vm: VmId) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(vm, Arc::downgrade(&lock));
        lock
    }
}

/// Waits for a merge in progress. The frozen layers then stay unchanged until the guard is dropped.
///
/// Read the VM's state afterwards. Do not pin twice: a merge that waits for the first guard blocks the second.
pub(crate) async fn pin(shared: &AgentShared, vm: VmId) -> OwnedRwLockReadGuard<()> {
    shared.layer_locks.of(vm).read_owned().await
}
