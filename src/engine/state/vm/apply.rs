//! Applies the verbs and reports of VMs.

use super::change::{change_address, check_quota, set_vm};
use super::node_failure::is_disk_unused;
use super::{FAILURES_MAX, VmTransition, delete, device, previous_image, saved_container, shares, sleep};
use crate::backup::apply::request_final_save;
use crate::call::deferred::{defer, line_up};
use crate::operation::apply::make_irreversible;
use crate::operation::migration::apply as migration;
use crate::operation::{disk_job, storage_move, update, write};
use crate::recovery::{needs_final_save, undo};
use crate::scheduler::capacity::capacity_freed;
use crate::scheduler::vm_placement::{VmPlacement, place};
use crate::transaction::Transaction;
use crate::volume::{search, snapshot};
use crate::{
    ActualState, Conditions, DiskWrite, EventKind, FoundSnapshot, Node, OperationKind, Reply, State, Vm, VmDraft, VmId,
    VmReport, VmSpec, VmVerb,
};
use blixard_text::{Refusal, message};
use blixard_util::mutants::{Mutant, injected};

pub(crate) fn vm_verb(
    tx: &mut Transaction<'_>,
    id: VmId,
    verb: &VmVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let vm = tx.state.vms.existing(id)?;
    tx.check_vm_permission(id, verb.permission())?;
    conditions.check_version(vm.display_name(), vm.version)?;
    if line_up(tx, &vm, verb)? {
        return Ok(Reply::Done);
    }
    update::verb::make_way(tx, &vm, verb)?;
    match verb {
        VmVerb::ShutDown { grace_ms } if vm.is_in_sleep() => {
            VmSpec::check_grace(grace_ms.unwrap_or(vm.spec.grace_ms))?;
            defer(tx, &vm, VmVerb::Stop { grace_ms: *grace_ms })?;
            Ok(Reply::Done)
        }
        VmVerb::Fork { snapshot: from, name, changes } => snapshot::fork(tx, &vm, from, name.as_deref(), changes),
        VmVerb::Clone { snapshot: from, name, with_image } => {
            snapshot::clone_vm(tx, &vm, from, name.as_deref(), *with_image)
        }
        VmVerb::CloneCurrent { name } => snapshot::clone_current(tx, &vm, name.as_deref()),
        // Going back from a failed version must not wait for its next retry, or for a `start` if there is none.
        VmVerb::Revert { with_image: true, .. } if vm.power.actual == ActualState::Failed => {
            let reply = tx.edit_vm(id, |tx, vm| apply_verb(tx, vm, verb))?;
            if tx.rules().starts_reverted_failures() {
                tx.edit_vm(id, |tx, vm| apply_verb(tx, vm, &VmVerb::Start))?;
            }
            Ok(reply)
        }
        _ => tx.edit_vm(id, |tx, vm| apply_verb(tx, vm, verb)),
    }
}

/// Without searches, a restored shared disk has no node, and only a node can remove its files.
fn place_for_removal(state: &State, vm: &mut VmDraft) {
    if vm.power.node.is_some() || vm.power.generation == 0 || state.rules().tracks_disk_contents() {
        return;
    }
    let has_disk =
        |node: &&Node| vm.volume.shared_storage.is_some() && node.platform.shared_storage == vm.volume.shared_storage;
    vm.power.node = state.nodes.iter().filter(has_disk).max_by_key(|node| node.is_live()).map(|node| node.id);
}

fn apply_verb(tx: &mut Transaction<'_>, vm: &mut VmDraft, verb: &VmVerb) -> Result<VmTransition, Refusal> {
    if matches!(verb, VmVerb::Delete | VmVerb::RemoveSnapshot { .. }) {
        place_for_removal(tx.state, vm);
    }
    let was_sleeping =
        matches!(verb, VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Suspend) && vm.forbid_wake();
    let mut change = match verb {
        VmVerb::Start => vm.start(),
        VmVerb::Stop { grace_ms } | VmVerb::ShutDown { grace_ms } => {
            let grace_ms = grace_ms.unwrap_or(vm.spec.grace_ms);
            VmSpec::check_grace(grace_ms)?;
            vm.stop(grace_ms)
        }
        VmVerb::Kill => vm.kill(),
        VmVerb::Suspend => snapshot::suspend(tx, vm, false),
        VmVerb::SnapshotMemory { name, note } => snapshot::take_with_memory(tx, vm, name.as_deref(), note.as_deref()),
        VmVerb::Restart => vm.restart(),
        VmVerb::Pause => vm.check_not_in(OperationKind::Migrate).and_then(|()| vm.pause()),
        VmVerb::Resume => vm.resume(),
        VmVerb::Delete => delete::delete(tx, vm, false),
        VmVerb::DeleteWithVolumes => delete::delete(tx, vm, true),
        VmVerb::ForceDelete { with_volumes } => delete::force(tx, vm, *with_volumes),
        VmVerb::Set { name, changes } => set_vm(tx, vm, name.as_deref(), changes),
        VmVerb::Address { pool, ip } => change_address(tx, vm, pool.as_deref(), *ip),
        VmVerb::Userdata { text } => vm.set_userdata(text),
        VmVerb::PlaceDisk => write::place_disk(tx, vm),
        VmVerb::Device(verb) => device::verb::apply(tx, vm, verb),
        VmVerb::Move { storage, volume } => storage_move::begin(tx, vm, storage, volume.as_deref()),
        VmVerb::Update { image, rollback, options } => {
            update::verb::begin(tx, vm, image.as_deref(), *rollback, options)
        }
        VmVerb::Rollback => update::verb::begin_rollback(tx, vm),
        VmVerb::AwaitShare { path } => shares::await_share(vm, path),
        VmVerb::ForgetShare { path } => shares::forget_share(vm, path),
        VmVerb::BlankDisk => blank_disk(tx, vm),
        VmVerb::UndoRecovery { kept } => undo::begin(tx, vm, kept.as_deref()),
        VmVerb::Snapshot { name, origin, note } => snapshot::take(tx, vm, name.as_deref(), *origin, note.as_deref()),
        VmVerb::Revert { name, with_image } => snapshot::revert(tx, vm, name, *with_image),
        VmVerb::RemoveSnapshot { name } => snapshot::remove(tx.state, vm, name),
        VmVerb::Migrate { node, bandwidth } => migration::migrate(tx, vm, node.as_deref(), *bandwidth),
        VmVerb::MigrateCancel => migration::cancel(tx.state, vm),
        // They create another VM, so `vm_verb` has handled them.
        VmVerb::Fork { .. } | VmVerb::Clone { .. } | VmVerb::CloneCurrent { .. } => Ok(VmTransition::Unchanged),
    }?;
    if was_sleeping && change == VmTransition::Unchanged {
        change = VmTransition::Changed(if vm.power.is_active() { EventKind::Stopping } else { EventKind::Stopped });
    }
    if matches!(verb, VmVerb::Set { .. } | VmVerb::Address { .. } | VmVerb::Device(_)) {
        vm.fit_change_to_memory(tx.rules())?;
    }
    let needed = if change == VmTransition::Start { vm.running_usage() } else { vm.usage() };
    check_quota(tx.state, vm, needed)?;
    Ok(change.without_waiting())
}

fn blank_disk(tx: &Transaction<'_>, vm: &mut VmDraft) -> Result<VmTransition, Refusal> {
    let change = search::give_up(vm)?;
    if change != VmTransition::Unchanged {
        saved_container::disk_given_up(tx, vm)?;
    }
    Ok(change)
}

pub(crate) fn vm_report(
    tx: &mut Transaction<'_>,
    id: VmId,
    generation: u64,
    report: &VmReport,
) -> Result<Reply, Refusal> {
    let vm = tx.state.vms.existing(id)?;
    // These may come from another node than the VM's.
    match report {
        VmReport::DiskWrite(write) => return tx.edit_vm(id, |tx, vm| disk_write_reported(tx, vm, write)),
        VmReport::Migration { id: migration, report } => {
            return tx.edit_vm(id, |tx, vm| migration::reported(tx, vm, *migration, report));
        }
        VmReport::Wake => return sleep::wake(tx, id),
        VmReport::ExpiryDue => return Ok(Reply::Unchanged),
        VmReport::Irreversible { operation } => return tx.edit_vm(id, |tx, vm| make_irreversible(tx, vm, *operation)),
        VmReport::VolumeSearched { round, found } => return search::answered(tx, id, *round, found.as_ref()),
        _ => {}
    }
    if vm.power.node != Some(tx.cx.node) {
        return Err(Refusal::denied(message!(
            "no permission: vm ",
            id,
            format!(" is not placed on node {}", tx.cx.node)
        )));
    }
    // Work on its disks outlasts a generation.
    if let VmReport::StorageMove { copy, report } = report {
        return tx.edit_vm(id, |tx, vm| Ok(storage_move::reported(tx, vm, *copy, report)));
    }
    if let VmReport::DiskJob { job, outcome, operation } = report {
        // The same job may have been cancelled and requested again.
        if operation.is_some_and(|id| vm.operations.numbered(id).is_none()) {
            return Ok(Reply::Unchanged);
        }
        return tx.edit_vm(id, |tx, vm| {
            let transition = disk_job::reported(tx, vm, *job, outcome);
            // A drain, or a start on another node, may have been waiting for the job.
            capacity_freed(tx);
            Ok(transition)
        });
    }
    if generation != vm.power.generation && !injected(Mutant::Generation) {
        let message = message!(
            "vm ",
            id,
            format!(" is at generation {}, but the report is for generation {generation}", vm.power.generation)
        );
        return Err(Refusal::stale(message));
    }
    // The VMs of a node that is down or lost have no known health, whatever was in flight.
    if matches!(report, VmReport::Health { .. }) && !tx.state.nodes.get(tx.cx.node).is_some_and(|node| node.is_live()) {
        return Ok(Reply::Unchanged);
    }
    match report {
        VmReport::GrowFailed { .. } => {
            tx.cx.changed_vms.insert(id);
            Ok(Reply::Done)
        }
        VmReport::Failed { may_retry, .. } if may_start_elsewhere(tx, &vm, *may_retry) => start_failed(tx, id, report),
        _ => tx.edit_vm(id, |tx, vm| apply_report(tx, vm, report)),
    }
}

fn disk_write_reported(tx: &mut Transaction<'_>, vm: &mut VmDraft, write: &DiskWrite) -> Result<VmTransition, Refusal> {
    let transition = write::reported(tx, vm, write)?;
    // The write tied a shared disk to its node.
    if vm.volume.shared_storage.is_some() {
        capacity_freed(tx);
    }
    Ok(transition)
}

/// Applies a report of the VM's node about its current generation.
fn apply_report(tx: &mut Transaction<'_>, vm: &mut VmDraft, report: &VmReport) -> Result<VmTransition, Refusal> {
    vm.record_boot(tx.state, report);
    Ok(match report {
        VmReport::PoweredOff | VmReport::Ended | VmReport::Failed { .. } if ends_for_shutdown(tx.state, vm) => {
            request_final_save(tx, vm);
            // If it should run, it waits for its node.
            vm.ended()
        }
        VmReport::SnapshotDue { due_ms } => snapshot::snapshot_due(tx, vm, *due_ms),
        VmReport::FileSystems(measured) => {
            let Some(new) = vm.power.file_systems_after(measured) else { return Ok(VmTransition::Unchanged) };
            vm.power.record_file_systems(new)
        }
        VmReport::GuestAddresses(reported) => {
            let Some(addresses) = vm.power.guest_addresses_after(reported) else { return Ok(VmTransition::Unchanged) };
            vm.power.run.guest_addresses = addresses;
            VmTransition::Observed
        }
        VmReport::KeptAwake { by } => sleep::record_use(vm, by),
        VmReport::UnmountedData(dirs) => vm.unmounted_data_reported(dirs),
        VmReport::ShareForgotten { path, by_itself } => shares::guest_has_forgotten(vm, path, *by_itself),
        VmReport::Idle => sleep::fall_asleep(tx, vm),
        VmReport::HostdevProblems(problems) => vm.hostdev_problems_reported(problems),
        VmReport::Hardware(hardware) => {
            hardware.check()?;
            vm.power.run.hardware = Some(hardware.clone());
            VmTransition::Observed
        }
        VmReport::Device { change, error } => device::plug::reported(tx, vm, *change, error.as_deref()),
        VmReport::GuestReady if vm.boot.is_container() && tx.rules().has_container_services() => {
            vm.power.container_booted()
        }
        VmReport::VolumeMissing { reason } => volume_missing(tx, vm, reason),
        VmReport::SnapshotsFound { snapshots } => snapshots_found(tx, vm, snapshots)?,
        VmReport::Failed { message, may_retry } if is_last_try_to_resume(tx, vm, *may_retry) => {
            vm.power.retries.is_held = true;
            VmTransition::Changed(vm.refuse_start(message))
        }
        VmReport::Service(_) | VmReport::Health { .. } => {
            let change = vm.report(report, tx.cx.now)?;
            previous_image::record_if_good(vm, tx.rules());
            change
        }
        _ => vm.report(report, tx.cx.now)?,
    })
}

fn ends_for_shutdown(state: &State, vm: &Vm) -> bool {
    let node = vm.power.node.and_then(|id| state.nodes.get(id));
    node.is_some_and(|node| node.is_shutting_down) && vm.power.is_active() && needs_final_save(vm)
}

/// True if a failure ends a start that another node could try.
fn may_start_elsewhere(tx: &Transaction<'_>, vm: &Vm, may_retry: bool) -> bool {
    let is_movable = tx.rules().fails_over_shared_disks() && !vm.has_local_disk();
    vm.power.actual == ActualState::Starting && is_movable && !is_last_try_to_resume(tx, vm, may_retry)
}

/// True if a failed start was to load memory, and must not be repeated whatever `restart=` says.
fn is_last_try_to_resume(tx: &Transaction<'_>, vm: &Vm, may_retry: bool) -> bool {
    if vm.power.actual != ActualState::Starting || vm.power.resume.is_none() {
        return false;
    }
    if !vm.power.has_suspended_memory() {
        // A retry would boot the guest, which only a user may decide.
        return true;
    }
    !may_retry && tx.rules().holds_failed_resumes()
}

fn volume_missing(tx: &Transaction<'_>, vm: &mut VmDraft, reason: &str) -> VmTransition {
    if vm.disk_node() != Some(tx.cx.node) {
        return VmTransition::Unchanged;
    }
    if is_disk_unused(vm) && tx.rules().notices_unused_missing_disks() {
        return vm.disk_is_gone(reason, tx.moment());
    }
    if vm.power.actual != ActualState::Starting {
        return VmTransition::Unchanged;
    }
    vm.abandon_operations("its disk is missing");
    let event = vm.refuse_start(&format!("{reason}; {}", vm.missing_disk_remedy()));
    vm.mark_missing(false, tx.moment());
    VmTransition::Changed(event)
}

fn snapshots_found(tx: &Transaction<'_>, vm: &mut VmDraft, found: &[FoundSnapshot]) -> Result<VmTransition, Refusal> {
    FoundSnapshot::check_all(found)?;
    if !vm.operations.is_empty() || vm.check_has_disk().is_err() {
        return Ok(VmTransition::Unchanged);
    }
    vm.volume.reconcile_snapshots(found, tx.moment());
    Ok(VmTransition::Changed(EventKind::Set))
}

/// Records the failed start of a VM that can run elsewhere. With `ha=restart`, the next node is tried at once.
fn start_failed(tx: &mut Transaction<'_>, id: VmId, report: &VmReport) -> Result<Reply, Refusal> {
    tx.edit_vm(id, |tx, vm| {
        vm.power.retries.start_failed_on(tx.cx.node);
        apply_report(tx, vm, report)
    })?;
    let vm = tx.state.vms.existing(id)?;
    let is_untried = |placed: VmPlacement| vm.power.retries.failures_on(placed.node) == 0;
    if vm.power.run.fenced
        && vm.power.retries.failures < FAILURES_MAX
        && place(tx.state, &vm, None).is_ok_and(is_untried)
    {
        tx.update_vm(id, |_, _| VmTransition::Start);
    }
    Ok(Reply::Done)
}
