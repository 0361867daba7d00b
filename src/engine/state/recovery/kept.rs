//! Kept volumes: the disks that a recovery has left on a lost node. They have the writes since the backup.

use crate::transaction::Transaction;
use crate::volume::named::create::unchecked_draft;
use crate::volume::named::settle::{remove_volume, store_volume};
use crate::volume::named::{SERIAL_BYTES_MAX, VolumeOrigin, VolumeTask};
use crate::{
    Contents, Disk, DiskId, DiskImage, DiskKey, EventKind, NamedVolume, Node, NodeId, State, Vm, VmId, VmIdentity,
    VolumeId,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Where a kept volume comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub vm: VmIdentity,
    /// The disk, as in `volume 'data'`.
    pub of: Arc<str>,
    pub node_name: Arc<str>,
    /// The time of the recovery.
    pub at_ms: u64,
}

/// The files that a kept volume takes over when its node returns. No other record in the log describes them any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerDisk {
    pub vm: VmId,
    /// A process of this generation or an earlier one may still be writing them.
    pub generation: u64,
    /// None for the VM's first disk.
    volume: Option<VolumeId>,
    created: u64,
    id: DiskId,
    found_as: Option<DiskId>,
    image: Option<(String, Arc<DiskImage>)>,
}

impl FormerDisk {
    pub fn key(&self) -> DiskKey {
        DiskKey::of(self.vm, self.volume)
    }

    /// The disk as it was on this node.
    pub fn disk(&self, node: NodeId) -> Disk {
        Disk {
            key: self.key(),
            name: "the old disk".to_owned(),
            vm: Some(self.vm),
            created: self.created,
            id: self.id,
            found_as: self.found_as,
            contents: Contents::Present,
            storage: None,
            node: Some(node),
            expected_on: vec![node],
            storage_move: None,
            bytes: None,
            image: self.image.clone(),
            layers: Vec::new(),
            damaged_layers: Vec::new(),
            write: None,
            needs_prepared: false,
            deleter: None,
        }
    }
}

impl NamedVolume {
    pub fn former_disk(&self) -> Option<&FormerDisk> {
        match self.task()? {
            VolumeTask::Create(VolumeOrigin::Former(former)) => Some(former),
            _ => None,
        }
    }

    /// True until its node has taken over the files of the old disk.
    pub fn awaits_old_disk(&self) -> bool {
        self.former_disk().is_some()
    }

    /// The layers of a kept volume are all that is left of its VM's snapshots.
    pub(crate) fn keeps_layers(&self) -> bool {
        self.kept.is_some() && self.is_protected
    }
}

impl State {
    /// The old disks of the VM that its owner still has, oldest first.
    pub fn kept_volumes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a NamedVolume> {
        let is_own = |volume: &&NamedVolume| {
            volume.owner == vm.owner && volume.kept.as_ref().is_some_and(|kept| kept.vm == vm.identity())
        };
        self.volumes.kept_from(vm.id).filter(is_own)
    }

    /// The kept volume that has yet to take over the files in this disk's place on the node.
    pub fn volume_awaiting(&self, node: NodeId, key: DiskKey) -> Option<&NamedVolume> {
        let mut here = self.volumes.all_kept().filter(|volume| volume.node == Some(node));
        here.find(|volume| volume.former_disk().is_some_and(|former| former.key() == key))
    }
}

/// Records a volume for the files of a disk on the lost node, and returns its name. None if the disk had no data.
///
/// The data exists whatever the limits say, so neither a quota nor the number of volumes can prevent this.
pub(super) fn keep_disk(tx: &mut Transaction<'_>, vm: &Vm, disk: &Disk, stem: &str, lost: &Node) -> Option<Arc<str>> {
    if disk.contents == Contents::Blank && !disk.key.is_root() {
        return None;
    }
    let former = FormerDisk {
        vm: vm.id,
        generation: vm.power.generation,
        volume: if let DiskKey::Named(id) = disk.key { Some(id) } else { None },
        created: disk.created,
        id: disk.id,
        found_as: disk.found_as,
        image: disk.image.clone(),
    };
    let mut volume = unchecked_draft(tx, &unused_name(tx.state, stem), &vm.owner);
    volume.node = Some(lost.id);
    volume.shared_storage = None;
    volume.settings.bytes = disk.bytes.unwrap_or_default();
    // A plan that saves everything would fail for as long as the node is away.
    volume.settings.skips_backups = true;
    volume.is_protected = true;
    volume.kept = Some(origin(tx, vm, &disk.name, lost));
    volume.begin(VolumeTask::Create(VolumeOrigin::Former(Box::new(former))), tx.cx.seq);
    let name = volume.name.clone();
    store_volume(tx, volume, Some(EventKind::Created));
    Some(name)
}

/// Keeps a volume that the VM gives up, under its own name.
pub(super) fn keep_in_place(tx: &mut Transaction<'_>, vm: &Vm, mut volume: NamedVolume, lost: &Node) -> Arc<str> {
    let name = volume.name.clone();
    volume.is_protected = true;
    volume.kept = Some(origin(tx, vm, &format!("volume '{name}'"), lost));
    store_volume(tx, volume, Some(EventKind::Set));
    name
}

fn origin(tx: &Transaction<'_>, vm: &Vm, disk: &str, lost: &Node) -> Arc<Kept> {
    let node_name = lost.name.as_str().into();
    Arc::new(Kept { vm: vm.identity(), of: disk.into(), node_name, at_ms: tx.cx.now.millis() })
}

/// `STEM-kept`, or else `STEM-kept2` and so on. The stem is shortened to fit.
fn unused_name(state: &State, stem: &str) -> String {
    let mut suffix = "-kept".to_owned();
    let mut number = 1_u64;
    loop {
        let shortened = String::from_iter(stem.chars().take(SERIAL_BYTES_MAX.saturating_sub(suffix.len())));
        let name = format!("{}{suffix}", shortened.trim_end_matches(['-', '.', '_']));
        if state.volumes.named(&name).is_none() {
            return name;
        }
        number += 1;
        suffix = format!("-kept{number}");
    }
}

/// Removes the volumes that wait for a node that will never return. That deletes no file of an old disk.
pub(super) fn drop_awaited(tx: &mut Transaction<'_>, node: NodeId) {
    for volume in Vec::from_iter(tx.state.volumes.on_node(node).filter(|volume| volume.awaits_old_disk()).cloned()) {
        remove_volume(tx, &volume);
    }
}
