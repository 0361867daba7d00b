//! Chooses or creates the volumes that a restore writes. One that fails leaves the unwritten ones as they were.

use super::attach::check_volume_failover;
use super::placement::roomiest;
use super::settle::{remove_volume, store_volume};
use super::{NamedVolume, VolumeChanges, VolumeOrigin, VolumeState, apply, create};
use crate::transaction::Transaction;
use crate::vm::device::Plugged;
use crate::volume::snapshot::clone::volume_node;
use crate::{
    AccessTarget, Contents, EventKind, OperationKind, Permission, Reply, State, Vm, VmDraft, VmTransition, VolumeId,
};
use blixard_text::{Message, Refusal, message};
use serde::{Deserialize, Serialize};

/// What a backup records of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVolume {
    pub name: String,
    pub serial: String,
    pub size: u64,
    pub iops: u32,
    pub bandwidth: u64,
    /// None for that of the VM's first disk, which also replaces one that cannot be used.
    #[serde(default)]
    pub storage: Option<String>,
}

/// The VM's volume with the saved serial.
fn attached<'a>(state: &'a State, vm: &Vm, saved: &SavedVolume) -> Option<&'a NamedVolume> {
    state
        .volumes
        .get(vm.devices.plugs.iter().filter(|plug| plug.name() == saved.serial).find_map(|plug| plug.volume())?)
}

pub(crate) fn is_missing(state: &State, vm: &Vm, saved: &SavedVolume) -> bool {
    attached(state, vm, saved).is_some_and(|volume| volume.state() == VolumeState::Missing)
}

/// The volume to write a saved one to. Without `replace`, one that still has its data keeps it.
///
/// A missing volume gives way to a new one with another directory, so its own files are safe if they turn up.
pub(crate) fn reserve_volume(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    saved: &SavedVolume,
    replace: bool,
    is_trial: bool,
    displaced: &mut Vec<NamedVolume>,
) -> Result<Option<VolumeId>, Refusal> {
    let old = attached(tx.state, vm, saved).cloned();
    if let Some(old) = &old {
        if old.contents == Contents::Present {
            return replace.then(|| reserve_intact(tx, old, saved)).transpose();
        }
        vm.devices.plugs.retain(|plug| plug.volume() != Some(old.id));
        remove_volume(tx, old);
    }
    let name = old.as_ref().map_or(&*saved.name, |old| &old.name);
    // A later restore of the real VM needs the saved name.
    let name = if is_trial { create::numbered_name(name, vm.id.0) } else { name.to_owned() };
    let draft = create::draft_for(tx, vm, &name, &saved.serial)?;
    let mut volume = NamedVolume { contents: Contents::Blank, is_copy_for_vm: is_trial, ..draft };
    let node = tx.state.nodes.existing(volume_node(vm)?)?;
    let storage = saved.storage.as_deref().and_then(|name| tx.state.storage_id(Some(name)).ok());
    let storage = storage.filter(|id| tx.state.can_reach(&node, id.as_deref()));
    volume.shared_storage =
        old.as_ref().map(|old| &old.shared_storage).or(storage.as_ref()).unwrap_or(&vm.volume.shared_storage).clone();
    volume.is_protected = old.as_ref().is_some_and(|old| old.is_protected);
    volume.inherited_identity =
        old.as_ref().filter(|_| tx.rules().keeps_volume_identities()).map(|old| old.identity().into());
    displaced.extend(old.filter(|old| old.state() == VolumeState::Missing));
    let settings = VolumeChanges {
        bytes: Some(saved.size),
        iops: Some(saved.iops),
        bandwidth: Some(saved.bandwidth),
        ..VolumeChanges::default()
    };
    settings.apply(tx, &mut volume)?;
    check_volume_failover(&vm.spec, &volume)?;
    create::start(tx, volume, VolumeOrigin::Empty, node.id).map(Some)
}

/// `data=restore`: gives the name, identity, settings and attachment of a volume without data to a new, blank one.
pub(crate) fn replace_missing(tx: &mut Transaction<'_>, name: &str, changes: &VolumeChanges) -> Result<Reply, Refusal> {
    let old = tx.state.volumes.existing_named(name)?.clone();
    tx.check_permission(AccessTarget::Volume(old.id), Permission::Control, format_args!("volume '{name}'"))?;
    if !matches!(old.state(), VolumeState::Missing | VolumeState::Failed) {
        return Err(Refusal::exists(format!("volume '{name}' already exists, and is not missing")));
    }
    tx.state.check_volume_unused(&old)?;
    let mut volume = NamedVolume {
        settings: old.settings,
        vm: old.vm,
        shared_storage: old.shared_storage.clone(),
        contents: Contents::Blank,
        is_protected: old.is_protected,
        inherited_identity: Some(old.identity().into()),
        ..create::draft(tx, name, &old.owner)?
    };
    changes.apply(tx, &mut volume)?;
    if changes.storage.is_some() || roomiest(tx.state, &volume, |_| true).is_none() {
        volume.shared_storage = tx.state.storage_id(changes.storage.as_deref())?;
    }
    let vm = old.vm.map(|id| tx.state.vms.existing(id)).transpose()?;
    let node = vm.as_ref().and_then(|vm| vm.power.node).or_else(|| roomiest(tx.state, &volume, |_| true));
    let node = node.ok_or_else(|| {
        Refusal::no_space(message!("no capacity: no node takes new work; see ", Message::read("nodes/list")))
    })?;
    remove_volume(tx, &old);
    if let Some(vm) = vm {
        tx.edit_vm(vm.id, |tx, vm| {
            vm.check_not_in(OperationKind::Restore)?;
            check_volume_failover(&vm.spec, &volume)?;
            replug(vm, old.id, volume.id);
            vm.check_fits_memory(tx.rules())?;
            Ok(VmTransition::Observed)
        })?;
    }
    create::start(tx, volume, VolumeOrigin::Empty, node).map(|id| Reply::Created(id.0))
}

fn replug(vm: &mut VmDraft, old: VolumeId, new: VolumeId) {
    for plug in vm.devices.plugs.iter_mut().filter(|plug| plug.volume() == Some(old)) {
        plug.device = Plugged::Volume { id: new, serial: plug.name().into() };
    }
}

fn reserve_intact(tx: &mut Transaction<'_>, volume: &NamedVolume, saved: &SavedVolume) -> Result<VolumeId, Refusal> {
    if *volume.name != saved.name || volume.settings.skips_backups {
        return Err(volume.busy("it has the serial of a saved volume, but another name or backup=no; detach it first"));
    }
    volume.check_unprotected()?;
    if !tx.is_by_admin() {
        tx.state.check_volume_replaceable(volume)?;
    }
    let bytes = Some(saved.size.max(volume.settings.bytes));
    apply::set(tx, volume, &VolumeChanges { bytes, ..VolumeChanges::default() }).map(|_| volume.id)
}

/// Removes a new volume that was never written, and puts back the one that it displaced.
pub(crate) fn undo_reservation(tx: &mut Transaction<'_>, vm: &mut VmDraft, id: VolumeId, displaced: &[NamedVolume]) {
    let Some(blank) = tx.state.volumes.get(id).filter(|volume| volume.contents == Contents::Blank).cloned() else {
        return;
    };
    remove_volume(tx, &blank);
    let Some(mut old) = displaced.iter().find(|old| old.name == blank.name).cloned() else {
        return vm.devices.plugs.retain(|plug| plug.volume() != Some(id));
    };
    replug(vm, id, old.id);
    old.contents.repeat_search(tx.cx.seq);
    store_volume(tx, old, Some(EventKind::Created));
}
