//! The named volumes of the cluster and their indexes.

use super::{Layer, NamedVolume};
use crate::operation::Operations;
use crate::support::index::{Counts, Sums, differences, update_index};
use crate::transaction::Moment;
use crate::user::usage::UsageByOwner;
use crate::vm::device::PlugPhase;
use crate::volume::deleted::TOMBSTONES_MAX;
use crate::{Change, NodeId, SnapshotId, Usage, Vm, VmId, VolumeId};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// An event of a node examines all of them.
const VOLUMES_MAX: usize = 10_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Records", into = "Records")]
pub struct NamedVolumes {
    records: Records,
    names: OrdMap<Arc<str>, VolumeId>,
    /// The volumes that are attached to each VM, are in its snapshots, or are being copied from one.
    by_vm: OrdSet<(VmId, VolumeId)>,
    /// The volumes that are on each node, or are moving there.
    by_node: OrdSet<(NodeId, VolumeId)>,
    /// The old disks of each VM that was recovered.
    kept: OrdSet<(VmId, VolumeId)>,
    /// The copies that are being made of each volume.
    readers: Counts<VolumeId>,
    by_owner: UsageByOwner,
    local_bytes: Sums<NodeId>,
    shared_bytes: Sums<Arc<str>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    all: OrdMap<VolumeId, Arc<NamedVolume>>,
    last_id: u64,
    /// The directory names of the last deleted volumes, oldest first.
    deleted: Vector<String>,
}

impl From<Records> for NamedVolumes {
    fn from(records: Records) -> NamedVolumes {
        let mut volumes = NamedVolumes::default();
        records.all.values().for_each(|volume| volumes.index(None, Some(volume)));
        NamedVolumes { records, ..volumes }
    }
}

impl From<NamedVolumes> for Records {
    fn from(volumes: NamedVolumes) -> Records {
        volumes.records
    }
}

impl NamedVolumes {
    pub fn get(&self, id: VolumeId) -> Option<&NamedVolume> {
        self.records.all.get(&id).map(AsRef::as_ref)
    }

    pub fn named(&self, name: &str) -> Option<&NamedVolume> {
        self.get(*self.names.get(name)?)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &NamedVolume> {
        self.records.all.values().map(AsRef::as_ref)
    }

    /// Those with an id greater than `after`, in id order.
    pub fn after(&self, after: VolumeId) -> impl Iterator<Item = &NamedVolume> {
        self.records.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, volume)| &**volume)
    }

    pub fn changed_since<'a>(&'a self, older: &'a NamedVolumes) -> impl Iterator<Item = Change<'a, Arc<NamedVolume>>> {
        differences(&older.records.all, &self.records.all)
    }

    /// Those that are on the node or are moving there.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = &NamedVolume> {
        self.by_node.range((node, VolumeId(0))..=(node, VolumeId(u64::MAX))).filter_map(|(_, id)| self.get(*id))
    }

    /// In the order of their slots.
    pub fn attached_to<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a NamedVolume> {
        vm.devices.plugs.iter().filter_map(|plug| self.get(plug.volume()?))
    }

    /// The same, without those that are being added or removed.
    pub fn plugged_into<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a NamedVolume> {
        vm.devices
            .plugs
            .iter()
            .filter(|plug| plug.phase == PlugPhase::Present)
            .filter_map(|plug| self.get(plug.volume()?))
    }

    /// The volumes in a snapshot, except for those that now have another owner than the VM.
    pub fn in_snapshot<'a>(&'a self, vm: &'a Vm, id: SnapshotId) -> impl Iterator<Item = (&'a NamedVolume, &'a Layer)> {
        let own = self.related_to(vm.id).filter(|volume| volume.owner == vm.owner);
        own.filter_map(move |volume| Some((volume, volume.layer(vm.id, id)?)))
    }

    /// The attached volumes that a revert to the snapshot would leave alone.
    pub fn outside_snapshot<'a>(&'a self, vm: &'a Vm, id: SnapshotId) -> impl Iterator<Item = &'a NamedVolume> {
        self.attached_to(vm).filter(move |volume| volume.layer(vm.id, id).is_none_or(|layer| layer.was_detached))
    }

    /// True if the log says that the volume with this directory name was deleted.
    pub fn was_deleted(&self, directory_name: &str) -> bool {
        self.records.deleted.iter().any(|name| name == directory_name)
    }

    pub fn existing(&self, id: VolumeId) -> Result<NamedVolume, Refusal> {
        self.get(id).cloned().ok_or_else(|| Refusal::not_found("the volume was not found: it has been deleted"))
    }

    pub(crate) fn existing_named(&self, name: &str) -> Result<&NamedVolume, Refusal> {
        let missing = || {
            Refusal::not_found(message!(
                format!("volume '{}' was not found: see ", shown(name)),
                Message::read("volumes/list")
            ))
        };
        self.named(name).ok_or_else(missing)
    }

    pub(crate) fn is_attached(&self, name: &str, vm: &Vm) -> bool {
        self.attached_to(vm).any(|volume| *volume.name == *name)
    }

    pub(crate) fn related_to(&self, vm: VmId) -> impl Iterator<Item = &NamedVolume> {
        self.by_vm.range((vm, VolumeId(0))..=(vm, VolumeId(u64::MAX))).filter_map(|(_, id)| self.get(*id))
    }

    pub fn all_kept(&self) -> impl Iterator<Item = &NamedVolume> {
        self.kept.iter().filter_map(|(_, id)| self.get(*id))
    }

    pub(crate) fn kept_from(&self, vm: VmId) -> impl Iterator<Item = &NamedVolume> {
        self.kept.range((vm, VolumeId(0))..=(vm, VolumeId(u64::MAX))).filter_map(|(_, id)| self.get(*id))
    }

    /// True while another volume is being copied from one of its layers.
    pub(crate) fn is_read(&self, id: VolumeId) -> bool {
        self.readers.get(&id) > 0
    }

    pub(crate) fn usage_by(&self, owner: &str) -> Usage {
        self.by_owner.get(owner)
    }

    pub(crate) fn bytes_on(&self, node: NodeId) -> u64 {
        self.local_bytes.get(&node)
    }

    pub(crate) fn bytes_on_shared(&self, storage: &Arc<str>) -> u64 {
        self.shared_bytes.get(storage)
    }

    pub(super) fn check_count(&self) -> Result<(), Refusal> {
        if self.records.all.len() >= VOLUMES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit of {VOLUMES_MAX} volumes is reached")));
        }
        Ok(())
    }

    pub(super) fn next_id(&self) -> VolumeId {
        VolumeId(self.records.last_id + 1)
    }

    pub(super) fn are_indexes_right(&self) -> bool {
        *self == self.records.clone().into() && self.names.len() == self.records.all.len()
    }

    /// Returns the old value.
    pub(super) fn insert(&mut self, volume: NamedVolume, at: Moment) -> Option<Arc<NamedVolume>> {
        let new = Arc::new(NamedVolume { version: volume.version + 1, changed: at.now, changed_seq: at.seq, ..volume });
        self.records.last_id = self.records.last_id.max(new.id.0);
        let old = self.records.all.insert(new.id, new.clone());
        self.index(old.as_deref(), Some(&new));
        old
    }

    /// The files of a missing volume stay, if they turn up.
    pub(super) fn remove(&mut self, id: VolumeId) {
        let old = self.records.all.remove(&id);
        self.index(old.as_deref(), None);
        self.records.deleted.extend(old.filter(|old| old.contents.search().is_none()).map(|old| old.directory_name()));
        if self.records.deleted.len() > TOMBSTONES_MAX {
            self.records.deleted.pop_front();
        }
    }

    /// Detaches the volumes from the nodes of the cluster that was backed up.
    pub(crate) fn restore(&mut self, operations: &mut Operations, at: Moment) {
        let reason = "the cluster was restored from a backup";
        for mut volume in Vec::from_iter(self.iter().cloned()) {
            if let Some(id) = volume.operation() {
                operations.record_end(id, Some(reason.into()), at);
            }
            // It may have been detached or protected after the backup, and so must not expire with its VM.
            volume.is_copy_for_vm = false;
            volume.mark_missing(reason, at);
            self.insert(volume, at);
        }
    }

    fn index(&mut self, old: Option<&NamedVolume>, new: Option<&NamedVolume>) {
        if let Some(old) = old {
            self.names.remove(&old.name);
            for vm in old.related_vms() {
                self.by_vm.remove(&(vm, old.id));
            }
            for node in old.nodes() {
                self.by_node.remove(&(node, old.id));
                self.local_bytes.update(old.is_local().then(|| (node, old.space_bytes())), None);
            }
        }
        if let Some(new) = new {
            self.names.insert(new.name.clone(), new.id);
            self.by_vm.extend(new.related_vms().map(|vm| (vm, new.id)));
            for node in new.nodes() {
                self.by_node.insert((node, new.id));
                self.local_bytes.update(None, new.is_local().then(|| (node, new.space_bytes())));
            }
        }
        let kept = |volume: &NamedVolume| Some((volume.kept.as_ref()?.vm.id, volume.id));
        update_index(&mut self.kept, old.and_then(kept), new.and_then(kept));
        let source = |volume: &NamedVolume| volume.source()?.2;
        self.readers.update(old.and_then(source), new.and_then(source));
        self.by_owner.update(old.map(|old| (&*old.owner, old.usage())), new.map(|new| (&*new.owner, new.usage())));
        let shared = |volume: &NamedVolume| Some((volume.shared_storage.clone()?, volume.space_bytes()));
        self.shared_bytes.update(old.and_then(shared), new.and_then(shared));
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.records.last_id += count;
    }
}

impl NamedVolume {
    pub(super) fn related_vms(&self) -> impl Iterator<Item = VmId> {
        let in_snapshots = self.layers.iter().filter_map(|layer| layer.vm);
        in_snapshots.chain(self.vm).chain(self.source().map(|(vm, ..)| vm)).chain(self.heir())
    }

    /// The nodes on which it takes space.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.node.into_iter().chain(self.target())
    }
}
