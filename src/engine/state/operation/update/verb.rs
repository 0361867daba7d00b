//! Admits the verbs `update` and `rollback`, and decides what becomes of other verbs while an update runs.

use super::step::{fail, undo_pending_settings};
use super::{Phase, Update, predecessors};
use crate::operation::admit::admit;
use crate::transaction::Transaction;
use crate::vm::broken_predecessor;
use crate::vm::change::{check_quota, set_vm};
use crate::vm::last_boot::spec_with_image_of;
use crate::vm::service::check_secrets;
use crate::vm::version::{self, WayBack};
use crate::volume::snapshot::SNAPSHOTS_MAX;
use crate::{
    ActualState, DesiredState, EventKind, OperationKind, SpecChanges, State, UpdateOptions, Usage, Vm, VmDraft,
    VmTransition, VmVerb, Work,
};
use blixard_text::{Message, Refusal, message};
use std::sync::Arc;

/// Begins an update to this image, or to the newest version of the VM's.
pub(crate) fn begin(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    image: Option<&str>,
    rolls_back: bool,
    options: &UpdateOptions,
) -> Result<VmTransition, Refusal> {
    if vm.power.actual == ActualState::Deleting {
        return vm.check_has_disk().map(|()| VmTransition::Unchanged);
    }
    check_is_container(vm)?;
    let image = image.unwrap_or_else(|| newest_version(tx.state, vm)).to_owned();
    if let Some(running) = vm.operations.update()
        && running.image == image
        && running.rolls_back == rolls_back
        && !running.is_rollback
    {
        return Ok(VmTransition::Unchanged);
    }
    vm.check_not_in(OperationKind::Update)?;
    // An image that `set` has given it is still new until it has run.
    let is_same_image = image == vm.spec.image && vm.boot.last_image().is_none_or(|booted| booted == image);
    if is_same_image && !(options.takes_settings && version::has_untried_settings(vm, tx.state)) {
        return Ok(VmTransition::Unchanged);
    }
    if vm.spec.is_protected()
        && !options.permits_protected
        && tx.rules().records_versions()
        && is_refused_if_protected(vm, &image, is_same_image)
    {
        return Err(Refusal::busy(message!(
            "VM ",
            vm.id,
            " is busy: it is protected; to update it all the same, add protected=yes, or --protected to the command"
        )));
    }
    check_image(tx, vm, &image, options)?;
    check_can_restart(tx.state, vm, if rolls_back { 2 } else { 1 })?;
    let predecessors = predecessors::resolve(tx, vm, &options.snapshots_of)?;
    if tx.rules().records_versions() {
        vm.adopt_older_version();
    }
    let predecessors = predecessors.into_iter().map(|id| (id, None)).collect();
    let update =
        Update { rolls_back, predecessors, takes_settings: options.takes_settings, ..Update::waiting(vm, image) };
    Ok(start_operation(vm, update))
}

/// An image that was set before the protection has passed that check already.
fn is_refused_if_protected(vm: &Vm, image: &str, is_same_image: bool) -> bool {
    is_same_image || (image != vm.spec.image && image != vm.effective_spec().image)
}

/// Begins the return to the last version that has worked before an update.
pub(crate) fn begin_rollback(tx: &Transaction<'_>, vm: &mut VmDraft) -> Result<VmTransition, Refusal> {
    vm.check_has_disk()?;
    check_is_container(vm)?;
    if vm.operations.update().is_some_and(|running| running.is_rollback) {
        return Ok(VmTransition::Unchanged);
    }
    vm.check_not_in(OperationKind::Update)?;
    let Some(WayBack { snapshot, is_taken }) = version::way_back(vm) else {
        return Err(Refusal::not_found(message!(
            "a snapshot to roll VM ",
            vm.id,
            " back to was not found: only an update of a version that has worked takes one; for others, see ",
            Message::read(format!("vms/{}/snapshots/list", vm.id))
        )));
    };
    if is_taken {
        return Ok(VmTransition::Unchanged);
    }
    let image = spec_with_image_of(vm, tx, snapshot)?.image;
    let earlier = version::spec_with_settings_of(vm, tx.state, snapshot);
    if let Some(mount) = earlier.service.mounts.iter().find(|mount| !vm.devices.has_serial(&mount.volume)) {
        return Err(Refusal::busy(message!(
            "VM ",
            vm.id,
            format!(" is busy: its earlier version has mount={mount}, but that volume is detached; attach it first")
        )));
    }
    check_secrets(tx, &vm.owner, Some(&vm.spec), &earlier)?;
    check_can_restart(tx.state, vm, 1)?;
    let update = Update { is_rollback: true, fallback: Some(snapshot.id), ..Update::waiting(vm, image) };
    Ok(start_operation(vm, update))
}

impl Update {
    fn waiting(vm: &Vm, image: String) -> Update {
        Update {
            image,
            rolls_back: false,
            was_running: vm.power.desired != DesiredState::Stopped,
            phase: Phase::Waiting,
            fallback: None,
            failure: None,
            is_rollback: false,
            takes_settings: false,
            undone: None,
            predecessors: Vec::new(),
        }
    }
}

fn start_operation(vm: &mut VmDraft, update: Update) -> VmTransition {
    let event = EventKind::Updating(update.image.as_str().into());
    vm.operations.last.update_failure = None;
    vm.operations.begin(Work::Update(update));
    VmTransition::Changed(event)
}

fn check_is_container(vm: &Vm) -> Result<(), Refusal> {
    if vm.boot.is_container() {
        return Ok(());
    }
    Err(Refusal::invalid(message!(
        "invalid verb: VM ",
        vm.id,
        " does not run a container image, so update it inside its guest"
    )))
}

/// Checks that the VM can be stopped, get this many snapshots, and start again.
fn check_can_restart(state: &State, vm: &Vm, snapshots: usize) -> Result<(), Refusal> {
    vm.check_has_disk()?;
    check_power(vm)?;
    check_predecessors(state, vm)?;
    admit(state, vm, OperationKind::Update)?;
    check_room(state, vm, snapshots)
}

fn newest_version<'a>(state: &'a State, vm: &'a Vm) -> &'a str {
    if let Some(running) = vm.operations.update() {
        return &running.image;
    }
    state.images.newer_than(&vm.spec.image).map_or(&vm.spec.image, |newer| &newer.name)
}

/// Refuses what `set image=` would. The later steps have no user whose rights they could check.
fn check_image(tx: &Transaction<'_>, vm: &VmDraft, image: &str, options: &UpdateOptions) -> Result<(), Refusal> {
    let changes = SpecChanges { image: Some(image.to_owned()), ..SpecChanges::default() };
    let mut copy = vm.clone();
    if options.permits_protected {
        Arc::make_mut(&mut copy.spec).protect = None;
    }
    tx.rehearse(|tx| set_vm(tx, &mut copy, None, &changes)).map(drop)
}

/// The guest must be able to shut down, or its snapshot would lack what it has not written yet.
fn check_power(vm: &Vm) -> Result<(), Refusal> {
    let is_paused = vm.power.desired == DesiredState::Paused || vm.power.actual == ActualState::Paused;
    let has_memory = vm.is_in_sleep() || vm.is_suspending() || vm.power.resume.is_some() || vm.power.is_resuming();
    if !is_paused && !has_memory {
        return Ok(());
    }
    let remedy = Message::write(format!("vms/{}/ctl", vm.id), "resume");
    Err(Refusal::busy(message!("VM ", vm.id, " is busy: its guest cannot shut down now; first use ", remedy)))
}

/// Neither version could start again without the VMs of `after=`.
fn check_predecessors(state: &State, vm: &Vm) -> Result<(), Refusal> {
    let Some(name) = broken_predecessor(state, vm) else { return Ok(()) };
    Err(Refusal::busy(message!(
        "VM ",
        vm.id,
        " is busy: its start would wait for '{name}' of after=, which is off or unhealthy; mend that first"
    )))
}

/// Refuses an update that would stop the VM in vain, or could not roll back.
fn check_room(state: &State, vm: &Vm, needed: usize) -> Result<(), Refusal> {
    let lasting = vm.volume.snapshots.iter().filter(|snapshot| !snapshot.is_temporary).count();
    if lasting + needed > SNAPSHOTS_MAX {
        return Err(Refusal::no_space(message!(
            "no capacity: VM ",
            vm.id,
            format!(" has {lasting} of {SNAPSHOTS_MAX} snapshots, and the update may take {needed}; remove some first")
        )));
    }
    // Until its size is known, a snapshot counts as full disks.
    let mut snapshot = Usage { disk_bytes: vm.spec.disk_bytes.unwrap_or_default(), ..Usage::default() };
    for volume in state.volumes.attached_to(vm) {
        volume.check_usable()?;
        snapshot.disk_bytes = snapshot.disk_bytes.saturating_add(volume.settings.bytes);
    }
    check_quota(state, vm, vm.running_usage().plus(snapshot))
}

/// Ends a running update for a verb that stops the VM, and refuses the verbs that would disturb it.
pub(crate) fn make_way(tx: &mut Transaction<'_>, vm: &Vm, verb: &VmVerb) -> Result<(), Refusal> {
    let Some(update) = vm.operations.update() else { return Ok(()) };
    match verb {
        VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Kill | VmVerb::ForceDelete { .. } => {
            let reason = match &update.failure {
                Some(failure) => format!("{failure}; the VM was stopped during the rollback"),
                None => "the VM was stopped".to_owned(),
            };
            tx.update_vm(vm.id, |tx, vm| {
                if update.takes_settings && update.fallback.is_none() {
                    undo_pending_settings(tx, vm);
                }
                fail(vm, update, &reason, tx.rules())
            });
            Ok(())
        }
        VmVerb::Start | VmVerb::Resume if vm.power.actual == ActualState::Running => Ok(()),
        // The new version may be waiting for the share.
        VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => Ok(()),
        // Their handlers refuse another image.
        VmVerb::Set { .. } | VmVerb::Update { .. } | VmVerb::Rollback => Ok(()),
        _ => vm.check_not_in(OperationKind::Update),
    }
}
