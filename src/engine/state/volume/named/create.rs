//! Creates named volumes: for a user, and for a clone or a restored VM.

use super::attach::check_volume_failover;
use super::placement::{check_fits, roomiest};
use super::settle::store_volume;
use super::{
    Layer, NamedVolume, SERIAL_BYTES_MAX, VolumeChanges, VolumeOrigin, VolumeSettings, VolumeTask, check_serial,
};
use crate::transaction::Transaction;
use crate::vm::device::Plugged;
use crate::vm::spec::UNIT_BYTES;
use crate::volume::storage_id::is_ceph;
use crate::{
    Contents, DiskFormat, DiskId, EventKind, Node, NodeId, OperationKind, Permission, Reply, SnapshotId, State, Vm,
    VmDraft, VmId, VolumeId,
};
use blixard_text::attrs::quote;
use blixard_text::{Message, Refusal, message, size};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// A [`VolumeOrigin`] as a user names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSource {
    Empty,
    Image(String),
    Snapshot {
        vm: VmId,
        snapshot: String,
        volume: Option<String>,
    },
    /// It is unusable until its `data` has been written.
    Upload,
    /// The same, in the place of the missing volume that has its name.
    Restore,
}

/// Its attribute, after a space.
impl fmt::Display for VolumeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VolumeSource::Empty => Ok(()),
            VolumeSource::Upload => f.write_str(" data=later"),
            VolumeSource::Restore => f.write_str(" data=restore"),
            VolumeSource::Image(image) => write!(f, " image={}", quote(image)),
            VolumeSource::Snapshot { vm, snapshot, volume } => {
                let volume = volume.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
                write!(f, " from={}", quote(&format!("{vm}/{snapshot}{volume}")))
            }
        }
    }
}

pub(crate) fn create_volume(
    tx: &mut Transaction<'_>,
    name: &str,
    source: &VolumeSource,
    changes: &VolumeChanges,
) -> Result<Reply, Refusal> {
    check_serial(name)?;
    if tx.state.volumes.named(name).is_some() {
        return Err(Refusal::exists(format!("volume '{name}' already exists")));
    }
    let mut volume = draft(tx, name, tx.user())?;
    volume.shared_storage = tx.state.storage_id(changes.storage.as_deref())?;
    let (origin, node, origin_bytes) = resolve(tx, &volume, source)?;
    follow_origin(tx.state, &mut volume, &origin, changes.storage.is_some())?;
    if *source == VolumeSource::Upload {
        volume.contents = Contents::Blank;
    }
    volume.settings.bytes = origin_bytes;
    if changes.bytes.is_some_and(|bytes| bytes < origin_bytes) {
        return Err(Refusal::invalid(format!(
            "invalid size=: its source needs at least {}",
            size::print(origin_bytes)
        )));
    }
    changes.apply(tx, &mut volume)?;
    let nowhere = || {
        Refusal::no_space(message!(
            "no capacity: no node that could create the volume takes new work; see ",
            Message::read("nodes/list"),
            " and ",
            Message::read("storage/list")
        ))
    };
    start(tx, volume, origin, node.ok_or_else(nowhere)?).map(|id| Reply::Created(id.0))
}

/// Ceph copies a snapshot only within its pool.
fn follow_origin(state: &State, new: &mut NamedVolume, origin: &VolumeOrigin, is_chosen: bool) -> Result<(), Refusal> {
    let source = match *origin {
        VolumeOrigin::Snapshot { volume: Some(id), .. } => state.volumes.existing(id)?.shared_storage,
        VolumeOrigin::Snapshot { vm, .. } => state.vms.existing(vm)?.volume.shared_storage.clone(),
        VolumeOrigin::Empty | VolumeOrigin::Image(_) | VolumeOrigin::Former(_) => return Ok(()),
    };
    if source == new.shared_storage || !is_ceph(source.as_deref()) && !is_ceph(new.shared_storage.as_deref()) {
        return Ok(());
    }
    if is_chosen {
        return Err(Refusal::invalid(
            "invalid storage=: this copy starts on the storage of its snapshot; move it later",
        ));
    }
    new.shared_storage = source;
    Ok(())
}

/// The origin, the node that can copy it, and its size.
fn resolve(
    tx: &Transaction<'_>,
    new: &NamedVolume,
    source: &VolumeSource,
) -> Result<(VolumeOrigin, Option<NodeId>, u64), Refusal> {
    let state = &*tx.state;
    match source {
        VolumeSource::Empty | VolumeSource::Upload | VolumeSource::Restore => {
            Ok((VolumeOrigin::Empty, roomiest(state, new, |_| true), 0))
        }
        VolumeSource::Image(name) => {
            state.images.check_ready(name)?;
            tx.check_may_boot(name)?;
            let disk =
                state.images.disk_image(name).filter(|disk| matches!(disk.format, DiskFormat::Qcow2 | DiskFormat::Raw));
            let disk = disk.ok_or_else(|| Refusal::invalid(format!("invalid image={name}: it is not a disk image")))?;
            let has_copy = |node: &Node| state.images.named(name).is_some_and(|image| image.nodes.contains(&node.id));
            let bytes = disk.virtual_bytes.div_ceil(UNIT_BYTES).saturating_mul(UNIT_BYTES);
            Ok((VolumeOrigin::Image(name.clone()), roomiest(state, new, has_copy), bytes))
        }
        VolumeSource::Snapshot { vm: id, snapshot: name, volume } => {
            let vm = state.vms.existing(*id)?;
            tx.check_vm_permission(vm.id, Permission::Control)?;
            let (node, snapshot) = vm.snapshot_to_copy(state, name)?;
            let origin = |volume| VolumeOrigin::Snapshot { vm: vm.id, snapshot, volume };
            let Some(wanted) = volume else {
                return Ok((origin(None), Some(node), vm.snapshot_named(name)?.disk_bytes));
            };
            let found = state.volumes.in_snapshot(&vm, snapshot).find(|(volume, _)| *volume.name == **wanted);
            let missing =
                || Refusal::not_found(format!("the volume was not found in snapshot '{name}': see its status"));
            let (volume, layer) = found.ok_or_else(missing)?;
            Ok((origin(Some(volume.id)), Some(node_to_read(state, volume)?), layer.disk_bytes))
        }
    }
}

/// Gives a clone a copy of each volume in its snapshot.
pub(crate) fn clone_volumes(
    tx: &mut Transaction<'_>,
    clone: &mut VmDraft,
    source: &Vm,
    snapshot: SnapshotId,
) -> Result<(), Refusal> {
    let volumes = tx.state.volumes.clone();
    let mut members = Vec::from_iter(volumes.in_snapshot(source, snapshot));
    members.sort_by_key(|(volume, _)| source.devices.plug_of(volume.id).map_or(u8::MAX, |plug| plug.slot));
    for (volume, layer) in members {
        check_volume_failover(&clone.spec, volume)?;
        let node = node_to_read(tx.state, volume)?;
        let mut copy = draft_for(tx, clone, &layer.serial, &layer.serial)?;
        copy.settings = VolumeSettings { bytes: layer.disk_bytes, ..volume.settings };
        copy.shared_storage.clone_from(&volume.shared_storage);
        copy.is_copy_for_vm = tx.rules().copies_volumes_with_their_vm();
        if tx.rules().copies_volumes_with_their_vm() && source.shares_layer(snapshot) {
            copy.layers.push(forked_layer(volume, layer, clone.id));
        }
        start(tx, copy, VolumeOrigin::Snapshot { vm: source.id, snapshot, volume: Some(volume.id) }, node)?;
    }
    Ok(())
}

/// A copy's part of the snapshot `forked`. Its size is an estimate until the copy has been made.
fn forked_layer(source: &NamedVolume, layer: &Layer, fork: VmId) -> Layer {
    let chain = source.layers.iter().filter(|older| older.id <= layer.id);
    let stored_bytes = chain.filter_map(|older| older.stored_bytes).fold(0, u64::saturating_add);
    let forked = Layer::new(layer.id, Some(fork), layer.serial.clone(), layer.disk_bytes);
    Layer { stored_bytes: Some(stored_bytes.min(layer.disk_bytes)), ..forked }
}

fn node_to_read(state: &State, volume: &NamedVolume) -> Result<NodeId, Refusal> {
    volume.check_usable()?;
    volume.check_idle()?;
    volume.vm.and_then(|id| state.vms.get(id)).map_or(Ok(()), |vm| vm.check_not_in(OperationKind::Migrate))?;
    volume.node.ok_or_else(|| volume.busy("no node has its shared storage"))
}

pub(super) fn draft(tx: &Transaction<'_>, name: &str, owner: &str) -> Result<NamedVolume, Refusal> {
    tx.state.volumes.check_count()?;
    Ok(unchecked_draft(tx, name, owner))
}

pub(crate) fn unchecked_draft(tx: &Transaction<'_>, name: &str, owner: &str) -> NamedVolume {
    NamedVolume {
        id: tx.state.volumes.next_id(),
        name: name.into(),
        owner: owner.into(),
        settings: VolumeSettings::default(),
        vm: None,
        node: None,
        shared_storage: tx.state.nodes.shared_storage(),
        contents: Contents::Unconfirmed,
        copy: DiskId::default(),
        found_as: None,
        layers: Vec::new(),
        work: None,
        error: None,
        written_seq: 0,
        failed_write: None,
        version: 0,
        created: tx.cx.now,
        changed: tx.cx.now,
        changed_seq: 0,
        is_protected: false,
        is_copy_for_vm: false,
        stays_in_drain: false,
        inherited_identity: None,
        kept: None,
    }
}

/// A new volume that is plugged into a stopped VM. If the name is taken, it gets the VM's number or a higher one.
pub(crate) fn draft_for(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    name: &str,
    serial: &str,
) -> Result<NamedVolume, Refusal> {
    check_serial(name).and(check_serial(serial))?;
    let numbered = (vm.id.0..u64::MAX).map(|number| numbered_name(name, number));
    let name = std::iter::once(name.to_owned()).chain(numbered).find(|name| tx.state.volumes.named(name).is_none());
    let volume = NamedVolume { vm: Some(vm.id), ..draft(tx, &name.unwrap_or_default(), &vm.owner)? };
    vm.plug(Plugged::Volume { id: volume.id, serial: Arc::from(serial) })?;
    Ok(volume)
}

pub(super) fn numbered_name(name: &str, number: u64) -> String {
    let suffix = format!("-{number}");
    name.chars().take(SERIAL_BYTES_MAX.saturating_sub(suffix.len())).chain(suffix.chars()).collect()
}

/// Stores a volume that has no files, and has the node create them.
pub(crate) fn start(
    tx: &mut Transaction<'_>,
    mut volume: NamedVolume,
    origin: VolumeOrigin,
    node: NodeId,
) -> Result<VolumeId, Refusal> {
    let id = volume.id;
    check_fits(tx.state, node, &volume, volume.settings.bytes)?;
    tx.state.check_user_quota(&volume.owner, volume.usage())?;
    volume.node = Some(node);

    volume.begin(VolumeTask::Create(origin), tx.cx.seq);
    store_volume(tx, volume, Some(EventKind::Created));
    Ok(id)
}
