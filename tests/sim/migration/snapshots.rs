//! Checks the contents of snapshots, and tells the disk model what a revert or a clone must produce.

use crate::disks::{DiskKey, DiskModel};
use blixard::engine::state::{DiskJob, SnapshotId, SnapshotPhase, State, Vm, VmId, Work};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct SnapshotOracle {
    /// For each snapshot that was requested, the VM's last write then, and the number of all writes.
    requested: BTreeMap<(VmId, SnapshotId), (Option<u64>, u64)>,
    /// The last write that each snapshot holds.
    taken: BTreeMap<(VmId, SnapshotId), u64>,
    /// The reverts, clones and removals that have succeeded.
    pub checked: u64,
}

impl SnapshotOracle {
    /// Follows one entry and returns the violations.
    pub fn check_entry(&mut self, disks: &mut DiskModel, before: &State, after: &State) -> Vec<String> {
        let mut violations = Vec::new();
        for (old, new) in after.vms.changed_since(&before.vms) {
            let Some((old, vm)) = old.zip(new) else { continue };
            self.follow_job(disks, after, old, vm);
            violations.extend(self.check_snapshots(disks, vm));
        }
        violations
    }

    fn follow_job(&mut self, disks: &mut DiskModel, after: &State, old: &Vm, vm: &Vm) {
        for operation in old.operations.iter() {
            let record = operation.id.and_then(|id| after.operations.get(id));
            let source = match operation.work {
                _ if record.is_none_or(|record| record.ended.is_none() || record.error.is_some()) => continue,
                Work::Disk(DiskJob::Revert(snapshot)) => Some((vm.id, snapshot)),
                Work::Disk(DiskJob::CloneFrom { vm, snapshot }) => Some((vm, snapshot)),
                Work::Disk(DiskJob::Remove(_)) => None,
                _ => continue,
            };
            self.checked += 1;
            if let Some(source) = source {
                disks.expect(vm, self.taken[&source]);
            }
        }
    }

    fn check_snapshots(&mut self, disks: &DiskModel, vm: &Vm) -> Option<String> {
        let disk = DiskKey::of(vm).filter(|_| !vm.volume.is_missing())?;
        vm.volume.snapshots.iter().find_map(|snapshot| {
            let key = (vm.id, snapshot.id);
            let (last, writes) = *self.requested.entry(key).or_insert((disks.newest(vm), disks.writes));
            if snapshot.phase != SnapshotPhase::Ready {
                return None;
            }
            let found = disks.read_at(disk, Some(snapshot.id));
            let is_recent = |serial: &u64| last.is_none_or(|last| last == *serial) || *serial > writes;
            let expected = found.filter(is_recent).map(|serial| *self.taken.entry(key).or_insert(serial));
            (expected.is_none() || expected != found).then(|| {
                format!(
                    "snapshot {} of vm {} holds write {found:?}; it had {expected:?}, and was requested after {last:?}",
                    snapshot.name, vm.id
                )
            })
        })
    }
}
