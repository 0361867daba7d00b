//! Tombstones of deleted volumes. A node deletes a copy of a VM that is gone only if it finds one.

use crate::{DiskId, Vm, VmIdentity};
use imbl::Vector;
use serde::{Deserialize, Serialize};

/// A node that was away for more deletions than this keeps its stale copies, and lists them as leaks.
pub(super) const TOMBSTONES_MAX: usize = 10_000;

/// The VM and the [`DiskId::since`] of the last deleted volumes, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedVolumes(Vector<(VmIdentity, u64)>);

impl DeletedVolumes {
    /// True if the log says that this very volume was deleted.
    pub fn contains(&self, vm: VmIdentity, disk: DiskId) -> bool {
        self.0.contains(&(vm, disk.since))
    }

    pub(crate) fn record(&mut self, vm: &Vm) {
        self.0.push_back((vm.identity(), vm.volume.id.since));
        if self.0.len() > TOMBSTONES_MAX {
            self.0.pop_front();
        }
    }
}
