//! Checks the contents of snapshots, and tells the disk model what a revert or a clone must produce.

use super::updates::UpdateOracle;
use crate::disks::{DiskCopy, DiskModel};
use blixard::engine::state::recovery::FormerDisk;
use blixard::engine::state::volume::named::{VolumeOrigin, VolumeTask};
use blixard::engine::state::{
    Contents, Disk, DiskJob, DiskKey, NamedVolume, SnapshotId, SnapshotPhase, State, Vm, Work,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct SnapshotOracle {
    /// For each snapshot that was requested, the VM's last write then, and the number of all writes.
    requested: BTreeMap<(DiskKey, SnapshotId), (Option<u64>, u64)>,
    /// The last write that each snapshot holds.
    taken: BTreeMap<(DiskKey, SnapshotId), u64>,
    /// The reverts, clones and removals that have succeeded.
    pub checked: u64,
    pub attachments: u64,
    pub resumes: u64,
    pub wakes: u64,
    pub updates: UpdateOracle,
    /// The volumes that were lost with their node.
    pub lost: BTreeSet<DiskKey>,
}

impl SnapshotOracle {
    /// Follows one entry and returns the violations.
    pub fn check_entry(&mut self, disks: &mut DiskModel, before: &State, after: &State) -> Vec<String> {
        let mut violations = Vec::new();
        for (old, new) in after.volumes.changed_since(&before.volumes) {
            if let (None, Some(kept)) = (old, new) {
                self.follow_keeping(kept);
            }
            let Some((old, volume)) = old.zip(new) else { continue };
            violations.extend(self.follow_volume(disks, after, old, volume));
        }
        for (old, new) in after.vms.changed_since(&before.vms) {
            let Some((old, vm)) = old.zip(new) else { continue };
            self.wakes += u64::from(old.power.is_asleep() && vm.power.is_waking());
            self.resumes += u64::from(
                old.power.resume().is_some() && old.power.run().pid.is_none() && vm.power.run().pid.is_some(),
            );
            violations.extend(self.updates.check(after, old, vm));
            self.follow_job(disks, before, after, old, vm);
            for snapshot in vm.volume.snapshots().iter().filter(|_| !vm.volume.is_missing()) {
                let volumes = after.volumes.in_snapshot(vm, snapshot.id).map(|(volume, _)| volume.disk(after));
                for disk in volumes.filter(|disk| disk.contents == Contents::Present).chain([vm.disk()]) {
                    violations.extend(self.check_layer(disks, &disk, snapshot.id, snapshot.phase));
                }
            }
        }
        violations
    }

    /// A kept volume has the layers of its old disk, which `undo-recovery` puts into their snapshots again.
    fn follow_keeping(&mut self, kept: &NamedVolume) {
        let Some(former) = kept.former_disk().map(FormerDisk::key) else { return };
        let ids = Vec::from_iter(self.requested.keys().filter(|(disk, _)| *disk == former).map(|(_, id)| *id));
        for id in ids {
            let key = (DiskKey::Named(kept.id), id);
            self.requested.insert(key, self.requested[&(former, id)]);
            self.taken.extend(self.taken.get(&(former, id)).copied().map(|write| (key, write)));
        }
    }

    fn follow_volume(
        &mut self,
        disks: &mut DiskModel,
        after: &State,
        old: &NamedVolume,
        new: &NamedVolume,
    ) -> Option<String> {
        let disk = new.disk(after);
        self.attachments += u64::from(old.vm.is_none() && new.vm.is_some());
        if new.contents.search().is_some() {
            self.lost.insert(disk.key);
            let node = after.nodes.get(old.node?).filter(|node| node.is_live())?;
            return Some(format!("{} is missing, although node {} is up", disk.name, node.id));
        }
        match old.task() {
            _ if new.contents != Contents::Present => {}
            // The oracle of recoveries knows what it must have.
            _ if old.awaits_old_disk() => {}
            Some(VolumeTask::Create(VolumeOrigin::Snapshot { vm, snapshot, volume })) => {
                let copied = self.taken[&(DiskKey::of(*vm, *volume), *snapshot)];
                disks.expect(&disk, copied);
                // A fork's copy also starts with a layer, which must hold exactly that.
                self.requested.insert((disk.key, *snapshot), (Some(copied), u64::MAX));
            }
            Some(VolumeTask::Create(_)) => disks.expect(&disk, 0),
            Some(VolumeTask::Move { .. }) if !disks.is_current(&disk) => {
                return Some(format!("{} has lost its last write in a move", disk.name));
            }
            _ => {}
        }
        None
    }

    fn follow_job(&mut self, disks: &mut DiskModel, before: &State, after: &State, old: &Vm, vm: &Vm) {
        for operation in old.operations.iter() {
            let record = operation.id.and_then(|id| after.operations.get(id));
            let Some(record) = record.filter(|record| record.ended.is_some()) else { continue };
            match operation.work {
                // The VM was deleted or has lost its disk in the middle of the revert.
                Work::Disk(DiskJob::Revert(_)) if record.error.is_some() && operation.is_irreversible => {
                    before.volumes.attached_to(old).for_each(|volume| disks.accept(&volume.disk(before)));
                }
                _ if record.error.is_some() => continue,
                Work::Disk(DiskJob::Revert(snapshot)) => {
                    let members = before.volumes.in_snapshot(old, snapshot).filter(|(_, layer)| !layer.was_detached);
                    for disk in members.map(|(volume, _)| volume.disk(before)).chain([vm.disk()]) {
                        disks.expect(&disk, self.taken[&(disk.key, snapshot)]);
                    }
                }
                Work::Disk(DiskJob::CloneFrom { vm: source, snapshot }) => {
                    disks.expect(&vm.disk(), self.taken[&(DiskKey::Root(source), snapshot)]);
                }
                Work::Disk(DiskJob::Remove(_)) => {}
                _ => continue,
            }
            self.checked += 1;
        }
    }

    fn check_layer(&mut self, disks: &DiskModel, disk: &Disk, id: SnapshotId, phase: SnapshotPhase) -> Option<String> {
        let copy = DiskCopy::of(disk)?;
        let (last, writes) = *self.requested.entry((disk.key, id)).or_insert((disks.newest(disk), disks.writes));
        if phase != SnapshotPhase::Ready {
            return None;
        }
        let found = disks.read_at(copy, Some(id));
        let is_recent = |serial: &u64| last.is_none_or(|last| last == *serial) || *serial > writes;
        let expected = found.filter(is_recent).map(|serial| *self.taken.entry((disk.key, id)).or_insert(serial));
        (expected.is_none() || expected != found).then(|| {
            format!(
                "snapshot {id} of {} holds write {found:?}; it had {expected:?}, and was requested after {last:?}",
                disk.name
            )
        })
    }
}
