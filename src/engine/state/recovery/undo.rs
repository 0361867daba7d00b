//! `undo-recovery`: returns a stopped VM to its kept disks, and keeps the disks that it has in their place.
//!
//! One entry changes all records. A kept volume and the volume that has replaced it only swap their names and
//! identities. A first disk has to be in its VM's directory, so the node of the kept volume then links the files there.
//! That volume stays until the node has reported it, so no failure can lose its data.

use super::Outcome;
use super::kept::{Cause, Kept, KeptDetails, keep_disk, origin, stem_for_first_disk, unused_name};
use crate::backup::apply::request_save_after_undo;
use crate::operation::admit::{admit, check_no_operation};
use crate::transaction::Transaction;
use crate::vm::device::Plugged;
use crate::vm::{check_not_active, check_unprotected};
use crate::volume::named::attach::check_volume_failover;
use crate::volume::named::settle::{remove_volume, store_volume};
use crate::volume::named::{Layer, VolumeSettings, VolumeTask};
use crate::{
    ActualState, Contents, DiskKey, EventKind, FoundSnapshot, NamedVolume, OperationKind, Reply, State, Subject, Vm,
    VmDraft, VmId, VmSpec, VmTransition, Work,
};
use blixard_text::attrs::shown;
use blixard_text::{Code, Message, Refusal, message};
use std::sync::Arc;

/// A kept volume, with its record of where it comes from.
struct KeptDisk {
    volume: NamedVolume,
    origin: Arc<Kept>,
}

impl KeptDisk {
    fn of(volume: &NamedVolume) -> Option<KeptDisk> {
        Some(KeptDisk { volume: volume.clone(), origin: volume.kept.clone()? })
    }

    fn details(&self) -> Option<&KeptDetails> {
        self.origin.details.as_deref()
    }
}

/// `wanted` is one of the kept volumes to return to. The default is those of the VM's last recovery.
pub(crate) fn begin(tx: &mut Transaction<'_>, vm: &mut VmDraft, wanted: Option<&str>) -> Result<VmTransition, Refusal> {
    let disks = choose(tx.state, vm, wanted)?;
    let Some(any) = disks.first().map(|disk| disk.origin.clone()) else { return Ok(VmTransition::Unchanged) };
    check_vm(tx.state, vm)?;
    for disk in &disks {
        check_disk(tx.state, vm, disk)?;
    }

    // The new kept volumes record the VM as it is now, so they come before any change of it.
    let leaving = Vm::clone(vm);
    // A return to what it wrote after a recovery restores the outcome of that recovery.
    let is_redo = any.details.as_ref().is_some_and(|details| details.is_from_undo);
    let cause = if is_redo { Cause::Recovery } else { Cause::Undo };
    let mut has_first_disk = false;
    for disk in disks {
        match disk.origin.volume_name() {
            Some(name) => swap_volume(tx, vm, &leaving, name, &disk, cause)?,
            None => {
                has_first_disk = true;
                swap_first_disk(tx, vm, &leaving, disk.volume, cause)?;
            }
        }
    }
    vm.recovery.return_to(&any, tx.cx.now.millis());
    vm.recovery.record = None;
    vm.volume.renew_generation_id(tx);
    // A plan must read everything again.
    vm.volume.release_bases(|_| true);
    if has_first_disk {
        return Ok(VmTransition::Changed(EventKind::Set));
    }
    request_save_after_undo(tx, vm);
    Ok(VmTransition::Changed(EventKind::OperationDone(OperationKind::UndoRecovery)))
}

/// Empty if the recovery has been undone already.
fn choose(state: &State, vm: &Vm, wanted: Option<&str>) -> Result<Vec<KeptDisk>, Refusal> {
    let mut all = Vec::from_iter(state.kept_volumes(vm).filter_map(KeptDisk::of));
    let names = Vec::from_iter(all.iter().map(|disk| &*disk.volume.name)).join(" ");
    let Some(newest) = all.iter().max_by_key(|disk| disk.origin.at_ms) else {
        check_owner_has(state, vm, |_| true)?;
        return Err(Refusal::invalid(format!("invalid request: {} has no kept volumes", vm.display_name())));
    };
    let at_ms = match (wanted, vm.recovery.record.as_ref().map(|record| &record.outcome)) {
        (Some(name), _) => {
            let named = all.iter().find(|disk| *disk.volume.name == *name).ok_or_else(|| {
                Refusal::not_found(format!("kept volume '{}' was not found: the VM has {names}", shown(name)))
            })?;
            named.origin.at_ms
        }
        (None, Some(Outcome::Done { at_ms, .. })) if *at_ms == newest.origin.at_ms => *at_ms,
        (None, _) if newest.details().is_some_and(|details| details.is_from_undo) => return Ok(Vec::new()),
        (None, _) => {
            return Err(Refusal::invalid(format!(
                "invalid request: it is not clear which disks it should return to; name one of {names} with kept="
            )));
        }
    };
    check_owner_has(state, vm, |kept| kept.at_ms == at_ms)?;
    all.retain(|disk| disk.origin.at_ms == at_ms);
    Ok(all)
}

/// Kept volumes stay with their owner when the VM gets another.
fn check_owner_has(state: &State, vm: &Vm, is_needed: impl Fn(&Kept) -> bool) -> Result<(), Refusal> {
    for volume in state.volumes.kept_from(vm.id).filter(|volume| volume.owner != vm.owner) {
        if volume.kept.as_ref().is_some_and(|kept| kept.vm == vm.identity() && is_needed(kept)) {
            return Err(Refusal::invalid(format!(
                "invalid request: a kept volume of {} belongs to another user; an admin can set owner={} on it",
                vm.display_name(),
                vm.owner
            )));
        }
    }
    Ok(())
}

fn check_vm(state: &State, vm: &Vm) -> Result<(), Refusal> {
    check_unprotected(vm)?;
    check_not_active(vm, "its recovery can be undone")?;
    let is_to_start = vm.power.actual == ActualState::Waiting || vm.power.retries.due_ms.is_some();
    if is_to_start || vm.is_in_sleep() || vm.power.has_suspended_memory() {
        let state = vm.power.state_name();
        return Err(Refusal::busy(format!("{} is busy: it is {state}; shut it down first", vm.display_name())));
    }
    check_no_operation(vm)?;
    admit(state, vm, OperationKind::UndoRecovery)
}

fn check_disk(state: &State, vm: &Vm, disk: &KeptDisk) -> Result<(), Refusal> {
    let volume = &disk.volume;
    let name = &volume.name;
    if let Some(node) = volume.node.and_then(|id| state.nodes.get(id)).filter(|node| !node.is_live()) {
        let message =
            format!("the host is down: volume '{name}' is on node '{}'; try again when it is back", node.name);
        return Err(Refusal::new(Code::HostDown, message));
    }
    volume.check_detached()?;
    volume.check_idle()?;
    volume.check_usable()?;
    if state.volumes.is_read(volume.id) {
        return Err(Refusal::busy(format!("volume '{name}' is busy: it is being copied; wait for that")));
    }
    match disk.origin.volume_name() {
        Some(original) => check_volume(state, vm, disk, original),
        None => check_first_disk(state, vm, volume),
    }
}

fn check_volume(state: &State, vm: &Vm, disk: &KeptDisk, original: &str) -> Result<(), Refusal> {
    check_volume_failover(&vm.spec, &disk.volume)?;
    let Some(current) = state.volumes.named(original).filter(|current| current.id != disk.volume.id) else {
        return Ok(());
    };
    if current.vm != Some(vm.id) {
        return Err(Refusal::exists(format!(
            "volume '{original}' exists, and '{}' needs its name; attach it to {} first",
            disk.volume.name,
            vm.display_name()
        )));
    }
    current.check_idle()
}

fn check_first_disk(state: &State, vm: &Vm, kept: &NamedVolume) -> Result<(), Refusal> {
    if !vm.has_local_disk() || !kept.is_local() {
        let remedy = Message::write(format!("vms/{}/ctl", vm.id), "move storage=local");
        return Err(Refusal::invalid(message!(
            format!(
                "invalid request: its first disk and '{}' must be on local storage; move the disk with ",
                kept.name
            ),
            remedy
        )));
    }
    if let Some(other) = kept.layers.iter().find_map(|layer| layer.vm) {
        let name = &kept.name;
        return Err(Refusal::busy(message!(
            "volume '{name}' is busy: it is in a snapshot of vm ",
            other,
            "; remove that"
        )));
    }
    let awaiting = vm.power.node.and_then(|node| state.volume_awaiting(node, DiskKey::Root(vm.id)));
    awaiting.map_or(Ok(()), NamedVolume::check_idle)
}

/// The kept volume takes the name, the settings and the place of the volume that has replaced it.
fn swap_volume(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    leaving: &Vm,
    name: &str,
    disk: &KeptDisk,
    cause: Cause,
) -> Result<(), Refusal> {
    let mut returning = NamedVolume { name: name.into(), vm: Some(vm.id), kept: None, ..disk.volume.clone() };
    returning.written_seq = tx.cx.seq;
    returning.layers = linked_layers(&disk.volume, disk.details(), vm.id);
    let current = tx.state.volumes.named(name).filter(|current| current.id != returning.id).cloned();
    if let Some(current) = current {
        returning.settings = VolumeSettings { bytes: returning.settings.bytes, ..current.settings };
        returning.is_protected = current.is_protected;
        // Its backups go on.
        returning.inherited_identity = Some(current.identity().into());
        for plug in &mut vm.devices.plugs {
            if let Plugged::Volume { id, .. } = &mut plug.device
                && *id == current.id
            {
                *id = returning.id;
            }
        }
        keep_volume(tx, leaving, current, &disk.volume.identity(), cause);
    } else {
        let saved = disk.details().cloned().unwrap_or_default();
        // One that the recovery has detached has kept its name and its settings.
        if disk.volume.name != returning.name {
            returning.settings = VolumeSettings { bytes: returning.settings.bytes, ..saved.settings };
        }
        returning.is_protected = saved.is_protected;
        vm.plug(Plugged::Volume { id: returning.id, serial: saved.serial.unwrap_or_else(|| name.into()) })?;
    }
    if disk.volume.name != returning.name {
        announce_end_of_name(tx, &disk.volume);
    }
    store_volume(tx, returning, Some(EventKind::Attached(vm.id)));
    Ok(())
}

/// The volume's layers, each in the snapshot of the VM that it was in when it was kept.
fn linked_layers(volume: &NamedVolume, details: Option<&KeptDetails>, vm: VmId) -> Vec<Layer> {
    let mut layers = volume.layers.clone();
    for layer in layers.iter_mut().filter(|layer| layer.vm.is_none() && !layer.is_stuck) {
        match details {
            Some(details) => {
                let saved = details.layers.iter().find(|saved| saved.id == layer.id && saved.vm == Some(vm));
                if let Some(saved) = saved {
                    *layer = Layer { stored_bytes: layer.stored_bytes, ..saved.clone() };
                }
            }
            // Older rules have recorded nothing. The layer is released again unless the VM has its snapshot.
            None => *layer = Layer { vm: Some(vm), was_detached: false, ..layer.clone() },
        }
    }
    layers
}

fn keep_volume(tx: &mut Transaction<'_>, vm: &Vm, mut volume: NamedVolume, identity: &str, cause: Cause) {
    let node_name = volume.node.and_then(|id| tx.state.nodes.get(id)).map(|node| node.name.clone());
    volume.kept = Some(origin(tx, vm, DiskKey::Named(volume.id), &node_name.unwrap_or_default(), cause));
    volume.name = unused_name(tx.state, &volume.name).into();
    volume.inherited_identity = Some(identity.into());
    volume.vm = None;
    volume.is_copy_for_vm = false;
    volume.is_protected = true;
    volume.settings.skips_backups = true;
    for layer in volume.layers.iter_mut().filter(|layer| layer.vm == Some(vm.id)) {
        layer.vm = None;
        layer.was_detached = true;
    }
    store_volume(tx, volume, Some(EventKind::Created));
}

/// To its readers, a volume that gets another name is gone.
fn announce_end_of_name(tx: &mut Transaction<'_>, volume: &NamedVolume) {
    let subject = Subject::Volume(volume.name.clone());
    tx.cx.owned_event(subject, EventKind::Removed, Some(volume.owner.clone()), None);
}

fn swap_first_disk(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    leaving: &Vm,
    mut volume: NamedVolume,
    cause: Cause,
) -> Result<(), Refusal> {
    let node = volume.node.ok_or_else(|| Refusal::fault("a usable volume has no node"))?;
    if let Some(holder) = leaving.disk_node().filter(|_| !leaving.volume.is_missing()) {
        let holder = tx.state.nodes.existing(holder)?;
        keep_disk(tx, leaving, &leaving.disk(), &stem_for_first_disk(leaving), &holder, cause);
    }
    vm.forget_snapshots("its recovery was undone");
    vm.volume.id = vm.volume.id.successor(tx.cx.now);
    vm.volume.contents = Contents::Present;
    vm.volume.found_as = None;
    vm.volume.is_self_contained = true;
    vm.volume.is_unfinished_clone = false;
    vm.power.place_stopped(node, "its kept disk is there");
    if vm.spec.disk_bytes < Some(volume.settings.bytes) {
        vm.spec = Arc::new(VmSpec { disk_bytes: Some(volume.settings.bytes), ..VmSpec::clone(&vm.spec) });
    }
    vm.operations.begin(Work::UndoRecovery(volume.id));
    volume.begin(VolumeTask::HandOver(vm.id), tx.cx.seq);
    volume.error = None;
    store_volume(tx, volume, None);
    Ok(())
}

/// The node has made the volume's files the VM's first disk, which has these snapshots.
pub(crate) fn handed_over(
    tx: &mut Transaction<'_>,
    volume: &NamedVolume,
    id: VmId,
    snapshots: &[FoundSnapshot],
) -> Result<Reply, Refusal> {
    FoundSnapshot::check_all(snapshots)?;
    let details = volume.kept.as_ref().and_then(|kept| kept.details.as_deref());
    tx.edit_vm(id, |tx, vm| {
        vm.operations.end(OperationKind::UndoRecovery, Ok(()));
        match details {
            Some(details) => {
                vm.volume.snapshots.clone_from(&details.snapshots);
                vm.boot.last_boot.clone_from(&details.last_boot);
                vm.boot.restored_system.clone_from(&details.restored_system);
            }
            None => vm.boot.outdate_last_boot(tx.rules()),
        }
        vm.volume.reconcile_snapshots(snapshots, tx.moment());
        // Those that a plan had taken are of no use, since it reads everything again.
        vm.volume.release_bases(|_| true);
        let temporary = vm.volume.snapshots.iter().filter(|snapshot| snapshot.is_temporary);
        for id in Vec::from_iter(temporary.map(|snapshot| snapshot.id)) {
            vm.queue_removal(id);
        }
        // The guest has been without that memory since.
        vm.forbid_wake();
        remove_volume(tx, volume);
        request_save_after_undo(tx, vm);
        Ok(VmTransition::Changed(EventKind::OperationDone(OperationKind::UndoRecovery)))
    })
}

/// The volume's files are gone or incomplete. The disks that the VM had before are still kept.
pub(crate) fn hand_over_failed(tx: &mut Transaction<'_>, id: VmId, reason: &str) {
    tx.update_vm(id, |tx, vm| {
        if vm.operations.end(OperationKind::UndoRecovery, Err(reason)).is_none() {
            return VmTransition::Unchanged;
        }
        vm.mark_missing(false, tx.moment());
        VmTransition::Changed(EventKind::operation_ended(OperationKind::UndoRecovery, Err(reason)))
    });
}

/// Shows in the operation why the node makes no progress.
pub(crate) fn track(state: &State, vm: &mut VmDraft) {
    let Some(operation) = vm.operations.get_mut(OperationKind::UndoRecovery) else { return };
    let Work::UndoRecovery(id) = operation.work else { return };
    operation.problem = state.volumes.get(id).and_then(|volume| volume.error.clone());
}

impl NamedVolume {
    /// The VM whose first disk it is about to become.
    pub fn heir(&self) -> Option<VmId> {
        if let Some(VolumeTask::HandOver(vm)) = self.task() { Some(*vm) } else { None }
    }
}
