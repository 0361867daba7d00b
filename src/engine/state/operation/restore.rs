//! Restores of a VM's backup. The engine chooses or creates the VM, and keeps it from starting while a client writes
//! its files. A new VM gets its name at the end, and is deleted if the restore fails.

use super::admit::{admit, check_not_read};
use super::write::{check_replaceable, place_disk};
use crate::scheduler::vm_placement::check_disk_resize;
use crate::transaction::Transaction;
use crate::vm::create::{ImageNeed, admit_vm};
use crate::vm::saved_container::{admit_restored, disk_restored};
use crate::vm::service::with_permitted_secrets;
use crate::vm::spec::UNIT_BYTES;
use crate::vm::{SavedContainer, check_not_active};
use crate::volume::named::restore::{SavedVolume, is_missing, reserve_volume, undo_reservation};
use crate::volume::named::settle::remove_volume;
use crate::{
    AccessTarget, ActualState, DiskWriteStatus, EventKind, NamedVolume, Operation, OperationKind, Permission, State,
    Subject, VmDraft, VmError, VmId, VmIdentity, VmSpec, VmTransition, VolumeId, Work,
};

use blixard_text::backup_order::{AbandonedPeriod, Predecessor};
use blixard_text::{Refusal, message, name};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const TEXT_BYTES_MAX: usize = 64;

/// What a backup records of its VM. Older backups have only the name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVm {
    pub name: Option<String>,
    pub identity: Option<VmIdentity>,
    pub owner: Option<String>,
    pub instance_id: Option<String>,
    #[serde(default)]
    pub volumes: Vec<SavedVolume>,
    /// The new VM's volumes are copies that expire with it, and leave the saved names free.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_trial: bool,
    /// For a container's disk.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub container: Option<Arc<SavedContainer>>,
    /// The new container switches to the image in its spec. Otherwise the saved version replaces that.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub switches_image: bool,
    /// The full name of the set that the new VM joins.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub set: Option<String>,
    /// The deleted VM whose history the new one continues, and the order of the backup that is restored.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub continues: Option<(VmIdentity, u64)>,
}

impl SavedVm {
    fn check(&self) -> Result<(), Refusal> {
        if let Some(container) = &self.container {
            container.check()?;
        }
        for part in self.set.iter().flat_map(|set| set.splitn(2, '/')) {
            name::check(part)?;
        }
        let is_legal = |text: &String| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        if [&self.name, &self.owner, &self.instance_id].into_iter().flatten().all(is_legal) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid name, owner or instance id: each has 1 to {TEXT_BYTES_MAX} bytes of text"
        )))
    }
}

/// A restore in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub saved: SavedVm,
    /// True if the restore has created the VM.
    pub is_new: bool,
    /// The volumes that the client has to write, after the disk.
    #[serde(default)]
    pub volumes: Vec<VolumeId>,
    /// The entry that started it.
    #[serde(default)]
    pub since: u64,
    /// Only missing volumes are restored.
    #[serde(default)]
    pub keeps_disk: bool,
    /// The missing volumes whose names have passed to new ones. They come back if the restore fails.
    #[serde(default)]
    pub displaced: Vec<NamedVolume>,
}

pub(super) fn begin_new(tx: &mut Transaction<'_>, saved: &SavedVm, spec: &VmSpec) -> Result<VmId, Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Create, "vms/new")?;
    saved.check()?;
    let owner = match saved.owner.as_deref() {
        // The next user of that name would inherit the VM.
        Some(deleted) if tx.rules().restores_for_existing_users() && tx.state.users.named(deleted).is_none() => {
            tx.user()
        }
        Some(owner) if tx.is_by_admin() => owner,
        _ => tx.user(),
    };
    let spec = with_permitted_secrets(tx, owner, spec.clone());
    let mut vm = match &saved.container {
        Some(container) => admit_restored(tx, saved, container, spec, owner)?,
        None => admit_vm(tx, saved.name.as_deref(), &spec, owner, ImageNeed::Data)?,
    };
    vm.name = None;
    if let Some((identity, order)) = saved.continues {
        let period = AbandonedPeriod { restored: order, recovered_ms: tx.cx.now.millis() };
        vm.recovery.predecessor = Some(Arc::new(Predecessor { identity: identity.to_string(), period }));
    }
    begin(tx, &mut vm, Restore { saved: saved.clone(), is_new: true, ..Restore::default() }, false)?;
    if let Some(set) = saved.set.as_deref().filter(|set| may_join(tx, set)) {
        tx.state.sets.insert(Subject::Vm(vm.id), set.into());
    }
    Ok(tx.add_vm(vm))
}

/// A VM in the set of another user could keep that user's spec file from pruning.
fn may_join(tx: &Transaction<'_>, set: &str) -> bool {
    tx.is_by_admin() || set.split_once('/').is_some_and(|(user, _)| user == tx.user())
}

pub(super) fn begin_in_place(
    tx: &mut Transaction<'_>,
    saved: &SavedVm,
    disk_bytes: u64,
    replace: bool,
) -> Result<VmId, Refusal> {
    saved.check()?;
    let id = target(tx.state, saved, replace)?;
    tx.check_vm_permission(id, Permission::Control)?;
    tx.edit_vm(id, |tx, vm| {
        if vm.volume.is_missing() && vm.operations.is_empty() {
            vm.power.node = None;
        }
        admit(tx.state, vm, OperationKind::Restore)?;
        let keeps_disk = !replace && !vm.volume.is_missing();
        if keeps_disk {
            check_not_active(vm, "its volumes can be restored")?;
        } else {
            reserve_disk(tx, vm, disk_bytes)?;
        }
        // The old deadline would delete what is restored.
        if vm.expires_at_ms.take().is_some() || vm.spec.expires_volumes() {
            vm.spec = VmSpec { expires_ms: None, expire_volumes: None, ..VmSpec::clone(&vm.spec) }.into();
        }
        begin(tx, vm, Restore { saved: saved.clone(), keeps_disk, ..Restore::default() }, replace)?;
        if keeps_disk && tx.rules().checks_memory_on_volume_restore() {
            // A suspended guest would resume with a cache that is newer than its volumes.
            vm.check_fits_memory(tx.rules())?;
        }
        Ok(VmTransition::Changed(EventKind::Restoring))
    })?;
    Ok(id)
}

fn reserve_disk(tx: &Transaction<'_>, vm: &mut VmDraft, disk_bytes: u64) -> Result<(), Refusal> {
    check_not_read(tx.state, vm, None)?;
    let mut replaced = vm.clone();
    // A disk with snapshots is moved aside, where no quota counts it.
    if tx.is_by_admin() {
        replaced.volume.snapshots.clear();
    }
    check_replaceable(tx.state, &replaced)?;
    vm.volume.require_data();

    let charged = vm.usage();
    let spec = VmSpec {
        disk_bytes: vm.spec.disk_bytes.max(disk_bytes.checked_next_multiple_of(UNIT_BYTES)),
        ..VmSpec::clone(&vm.spec)
    };
    spec.check()?;
    check_disk_resize(tx.state, vm, spec.disk_bytes)?;
    vm.spec = Arc::new(spec);
    tx.state.check_user_quota(&vm.owner, vm.usage().minus(charged))?;

    vm.operations.last.disk_write = None;
    Ok(())
}

fn begin(tx: &mut Transaction<'_>, vm: &mut VmDraft, mut restore: Restore, replace: bool) -> Result<(), Refusal> {
    restore.since = tx.cx.seq;
    vm.operations.begin(Work::Restore(restore.clone()));
    if vm.power.node.is_none() && !restore.saved.volumes.is_empty() || !restore.is_new && !restore.keeps_disk {
        place_disk(tx, vm)?;
    }
    for volume in &restore.saved.volumes {
        if !restore.keeps_disk || is_missing(tx.state, vm, volume) {
            let is_trial = restore.is_new && restore.saved.is_trial;
            restore.volumes.extend(reserve_volume(tx, vm, volume, replace, is_trial, &mut restore.displaced)?);
        }
    }
    if let Some(operation) = vm.operations.get_mut(OperationKind::Restore) {
        operation.work = Work::Restore(restore);
    }
    Ok(())
}

/// The VM that was saved. A name can pass to another VM, so it selects one only for an explicit replacement.
fn target(state: &State, saved: &SavedVm, replace: bool) -> Result<VmId, Refusal> {
    let same = saved.identity.and_then(|identity| state.vms.get(identity.id).filter(|vm| vm.identity() == identity));
    let named = saved.name.as_deref().and_then(|name| state.vms.named(name));
    match (same.filter(|vm| vm.power.actual != ActualState::Deleting), named) {
        (Some(vm), _) if vm.volume.is_missing() => Ok(vm.id),
        (Some(saved), Some(named)) if replace && saved.id != named.id => Err(Refusal::invalid(message!(
            format!("invalid request: the backup is of {}, but its name now belongs to vm ", saved.display_name()),
            named.id,
            "; choose one with --name"
        ))),
        (Some(vm), _) | (None, Some(vm)) if replace => Ok(vm.id),
        (Some(vm), _) if saved.volumes.iter().any(|volume| is_missing(state, vm, volume)) => Ok(vm.id),
        (_, Some(vm)) => Err(Refusal::exists(format!(
            "{} already exists; restore a copy under another name (--name), or replace its disk (--replace)",
            vm.display_name()
        ))),
        (_, None) => Err(Refusal::not_found("the VM of this backup was not found; restore it as a new VM")),
    }
}

/// The disk is about to be replaced. It must never boot under another instance id, even if the client is killed now.
pub(super) fn commit(vm: &mut VmDraft) {
    if let Some(Operation { work: Work::Restore(restore), is_irreversible, .. }) =
        vm.operations.get_mut(OperationKind::Restore)
    {
        *is_irreversible = !restore.is_new;
        vm.boot.instance_id = restore.saved.instance_id.as_deref().map(Arc::from).or(vm.boot.instance_id.take());
    }
}

pub(super) fn finish(tx: &mut Transaction<'_>, vm: &mut VmDraft, restore: &Restore) -> Result<VmTransition, Refusal> {
    vm.check_not_in(OperationKind::WriteDisk)?;
    match vm.operations.disk_write() {
        _ if restore.keeps_disk => {}
        Some(write) if write.status == DiskWriteStatus::Done => {}
        // The backup has no disk.
        None if restore.is_new && restore.saved.container.is_none() => {}
        write => {
            let reason = write.map_or("no data came".into(), |write| write.error);
            return Ok(fail(tx, vm, restore, &format!("the disk was not written: {reason}")));
        }
    }
    let mut volumes = restore.volumes.iter().filter_map(|id| tx.state.volumes.get(*id));
    if let Some(volume) = volumes.find(|volume| volume.written_seq < restore.since) {
        let reason =
            format!("volume '{}' was not written: {}", volume.name, volume.error.as_deref().unwrap_or("no data came"));
        return Ok(fail(tx, vm, restore, &reason));
    }
    if let Some(name) = restore.saved.name.as_deref().filter(|_| restore.is_new) {
        tx.state.vms.check_name(name, Some(vm.id))?;
        vm.name = Some(name.into());
    }
    if !restore.keeps_disk && !restore.is_new {
        disk_restored(tx, vm, &restore.saved)?;
        vm.operations.last.update_failure = None;
    }
    vm.volume.renew_generation_id(tx);
    vm.power.volume_is_back("restored");
    vm.operations.end(OperationKind::Restore, Ok(()));
    Ok(VmTransition::Changed(EventKind::operation_ended(OperationKind::Restore, Ok(()))))
}

pub(super) fn fail(tx: &mut Transaction<'_>, vm: &mut VmDraft, restore: &Restore, reason: &str) -> VmTransition {
    let ended = vm.operations.end(OperationKind::Restore, Err(reason));
    if vm.operations.get(OperationKind::WriteDisk).is_some_and(|write| !write.is_irreversible) {
        vm.operations.fail_write(reason);
    }
    if restore.is_new
        && let Ok(change) = vm.delete()
    {
        for id in &restore.volumes {
            tx.state.volumes.existing(*id).iter().for_each(|volume| remove_volume(tx, volume));
        }
        return change;
    }
    restore.volumes.iter().for_each(|id| undo_reservation(tx, vm, *id, &restore.displaced));
    if ended.is_some_and(|operation| operation.is_irreversible) {
        let message = "a restore was interrupted, and may lack volumes or firmware state; repeat it with --replace";
        vm.power.error = Some(VmError::new(message));
    }
    VmTransition::Changed(EventKind::operation_ended(OperationKind::Restore, Err(reason)))
}
