//! Applies the verbs and reports of VMs.

use super::change::{change_address, check_quota, set_vm};
use super::lifecycle::{OnNoCapacity, apply_vm_change};
use super::{FAILURES_MAX, VmTransition, device};
use super::{delete, sleep};
use crate::call::deferred::{defer, line_up};
use crate::machine::transaction::Transaction;
use crate::operation::apply::make_irreversible;
use crate::operation::migration::apply as migration;
use crate::operation::{disk_job, storage_move, write};
use crate::scheduler::capacity::capacity_freed;
use crate::scheduler::vm_placement::{VmPlacement, place};
use crate::volume::{search, snapshot};
use crate::{
    AccessTarget, ActualState, Conditions, EventKind, FoundSnapshot, Node, OperationKind, Reply, Vm, VmId, VmReport,
    VmSpec, VmVerb,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};

pub(crate) fn vm_verb(
    tx: &mut Transaction<'_>,
    id: VmId,
    verb: &VmVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let mut vm = tx.state.vms.existing(id)?;
    tx.check_permission(AccessTarget::Vm(id), verb.permission(), format_args!("vm {id}"))?;
    conditions.check_version(format_args!("vm {id}"), vm.version)?;
    // Older rules have no search, so a restored shared disk has no node, and only a node can remove its files.
    let is_unplaced = vm.node.is_none() && vm.generation > 0 && !tx.rules().tracks_disk_contents();
    if matches!(verb, VmVerb::Delete | VmVerb::RemoveSnapshot { .. }) && is_unplaced {
        let has_disk = |node: &&Node| {
            vm.volume.shared_storage.is_some() && node.platform.shared_storage == vm.volume.shared_storage
        };
        vm.node = tx.state.nodes.iter().filter(has_disk).max_by_key(|node| node.is_live()).map(|node| node.id);
    }
    if line_up(tx, &vm, verb)? {
        return Ok(Reply::Done);
    }
    if let VmVerb::ShutDown { grace_ms } = *verb
        && vm.is_in_sleep()
    {
        VmSpec::check_grace(grace_ms.unwrap_or(vm.spec.grace_ms))?;
        defer(tx, &vm, VmVerb::Stop { grace_ms })?;
        return Ok(Reply::Done);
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
        VmVerb::Suspend => snapshot::suspend(tx, &mut vm, false),
        VmVerb::SnapshotMemory { name } => snapshot::take_with_memory(tx, &mut vm, name.as_deref()),
        VmVerb::Fork { snapshot: from, name, changes } => {
            return snapshot::fork(tx, &vm, from, name.as_deref(), changes);
        }
        VmVerb::Restart => vm.restart(),
        VmVerb::Pause => vm.check_not_in(OperationKind::Migrate).and_then(|()| vm.pause()),
        VmVerb::Resume => vm.resume(),
        VmVerb::Delete => delete::delete(tx, &mut vm, false),
        VmVerb::DeleteWithVolumes => delete::delete(tx, &mut vm, true),
        VmVerb::ForceDelete { with_volumes } => delete::force(tx, &mut vm, *with_volumes),
        VmVerb::Set { name, changes } => set_vm(tx, &mut vm, name.as_deref(), changes),
        VmVerb::Address { pool, ip } => change_address(tx, &mut vm, pool.as_deref(), *ip),
        VmVerb::Userdata { text } => vm.set_userdata(text),
        VmVerb::PlaceDisk => write::place_disk(tx, &mut vm),
        VmVerb::Device(verb) => device::verb::apply(tx, &mut vm, verb),
        VmVerb::Move { storage, volume } => storage_move::begin(tx, &mut vm, storage, volume.as_deref()),
        VmVerb::BlankDisk => search::give_up(&mut vm),
        VmVerb::Snapshot { name, origin } => snapshot::take(tx, &mut vm, name.as_deref(), *origin),
        VmVerb::Clone { snapshot: from, name } => return snapshot::clone_vm(tx, &vm, from, name.as_deref()),
        VmVerb::CloneCurrent { name } => return snapshot::clone_current(tx, vm, name.as_deref()),
        VmVerb::Revert { name, with_image } => snapshot::revert(tx, &mut vm, name, *with_image),
        VmVerb::RemoveSnapshot { name } => snapshot::remove(tx.state, &mut vm, name),
        VmVerb::Migrate { node, bandwidth } => migration::migrate(tx, &mut vm, node.as_deref(), *bandwidth),
        VmVerb::MigrateCancel => migration::cancel(tx.state, &mut vm),
    }?;
    if was_sleeping && change == VmTransition::Unchanged {
        change = VmTransition::Changed(if vm.is_active() { EventKind::Stopping } else { EventKind::Stopped });
    }
    if matches!(verb, VmVerb::Set { .. } | VmVerb::Address { .. } | VmVerb::Device(_)) {
        vm.fit_change_to_memory(tx.rules())?;
    }
    let needed = if change == VmTransition::Start { vm.running_usage() } else { vm.usage() };
    check_quota(tx.state, &vm, needed)?;
    apply_vm_change(tx, vm, change, OnNoCapacity::Refuse)
}

pub(crate) fn vm_report(
    tx: &mut Transaction<'_>,
    id: VmId,
    generation: u64,
    report: &VmReport,
) -> Result<Reply, Refusal> {
    let mut vm = tx.state.vms.existing(id)?;
    if let VmReport::DiskWrite(write) = report {
        let change = write::reported(tx, &mut vm, write)?;
        // The write tied a shared disk to its node.
        if vm.volume.shared_storage.is_some() {
            capacity_freed(tx);
        }
        return apply_vm_change(tx, vm, change, OnNoCapacity::Wait);
    }
    match report {
        VmReport::Migration { id, report } => return migration::reported(tx, vm, *id, report),
        VmReport::Wake => return sleep::wake(tx, vm),
        VmReport::ExpiryDue => return Ok(Reply::Unchanged),
        VmReport::Irreversible { operation } => return make_irreversible(tx, vm, *operation),
        VmReport::VolumeSearched { round, found } => return search::answered(tx, vm, *round, found.as_ref()),
        _ => {}
    }
    if vm.node != Some(tx.cx.node) {
        return Err(Refusal::denied(format!("no permission: vm {id} is not placed on node {}", tx.cx.node)));
    }
    if let VmReport::StorageMove { copy, report } = report {
        let change = storage_move::reported(tx, &mut vm, *copy, report);
        return apply_vm_change(tx, vm, change, OnNoCapacity::Wait);
    }
    if let VmReport::DiskJob { job, outcome, operation } = report {
        // The same job may have been cancelled and requested again.
        if operation.is_some_and(|id| vm.operations.numbered(id).is_none()) {
            return Ok(Reply::Unchanged);
        }
        let change = disk_job::reported(tx, &mut vm, *job, outcome);
        // A drain, or a start on another node, may have been waiting for the job.
        capacity_freed(tx);
        return apply_vm_change(tx, vm, change, OnNoCapacity::Wait);
    }
    if generation != vm.generation && !injected(Mutant::Generation) {
        let message =
            format!("vm {id} is at generation {}, but the report is for generation {generation}", vm.generation);
        return Err(Refusal::stale(message));
    }
    // The VMs of a node that is down or lost have no known health, whatever was in flight.
    if matches!(report, VmReport::Health { .. }) && !tx.state.nodes.get(tx.cx.node).is_some_and(|node| node.is_live()) {
        return Ok(Reply::Unchanged);
    }
    vm.record_boot(tx.state, report);
    let change = match report {
        VmReport::SnapshotDue { due_ms } => snapshot::snapshot_due(tx, &mut vm, *due_ms),
        VmReport::GrowFailed { .. } => {
            tx.cx.changed_vms.insert(id);
            return Ok(Reply::Done);
        }
        VmReport::FileSystems(measured) => {
            let Some(new) = vm.file_systems_after(measured) else { return Ok(Reply::Unchanged) };
            let change = vm.record_file_systems(new);
            if matches!(change, VmTransition::Unchanged) {
                tx.state.vms.annotate(tx.cx, vm);
                return Ok(Reply::Done);
            }
            change
        }
        VmReport::GuestAddresses(reported) => {
            let Some(addresses) = vm.guest_addresses_after(reported) else { return Ok(Reply::Unchanged) };
            vm.run.guest_addresses = addresses;
            tx.state.vms.annotate(tx.cx, vm);
            return Ok(Reply::Done);
        }
        VmReport::KeptAwake { by } => return Ok(sleep::record_use(tx, vm, by)),
        VmReport::Idle => sleep::fall_asleep(tx, &mut vm),
        VmReport::HostdevProblems(problems) => vm.hostdev_problems_reported(problems),
        VmReport::Hardware(hardware) => {
            hardware.check()?;
            vm.run.hardware = Some(hardware.clone());
            tx.state.vms.annotate(tx.cx, vm);
            return Ok(Reply::Done);
        }
        VmReport::Device { change, error } => device::plug::reported(tx, &mut vm, *change, error.as_deref()),
        VmReport::GuestReady if vm.is_container() && tx.rules().has_container_services() => vm.container_booted(),
        VmReport::VolumeMissing { reason } => volume_missing(tx, &mut vm, reason),
        VmReport::SnapshotsFound { snapshots } => snapshots_found(tx, &mut vm, snapshots)?,
        VmReport::Failed { message, may_retry } if is_last_try_to_resume(tx, &vm, *may_retry) => {
            vm.retries.is_held = true;
            VmTransition::Changed(vm.refuse_start(message))
        }
        VmReport::Failed { .. }
            if vm.actual == ActualState::Starting && tx.rules().fails_over_shared_disks() && !vm.has_local_disk() =>
        {
            return start_failed(tx, vm, report);
        }
        _ => vm.report(report, tx.cx.now)?,
    };
    apply_vm_change(tx, vm, change, OnNoCapacity::Wait)
}

/// True if a failed start was to load memory, and must not be repeated whatever `restart=` says.
fn is_last_try_to_resume(tx: &Transaction<'_>, vm: &Vm, may_retry: bool) -> bool {
    if vm.actual != ActualState::Starting || vm.resume.is_none() {
        return false;
    }
    if !vm.has_suspended_memory() {
        // A retry would boot the guest, which only a user may decide.
        return true;
    }
    !may_retry && tx.rules().holds_failed_resumes()
}

fn volume_missing(tx: &Transaction<'_>, vm: &mut Vm, reason: &str) -> VmTransition {
    if vm.disk_node() != Some(tx.cx.node) {
        return VmTransition::Unchanged;
    }
    if vm.is_disk_unused() && tx.rules().notices_unused_missing_disks() {
        return vm.disk_is_gone(reason, tx.moment());
    }
    if vm.actual != ActualState::Starting {
        return VmTransition::Unchanged;
    }
    vm.abandon_operations("its disk is missing");
    let event = vm.refuse_start(&format!("{reason}; {}", vm.missing_disk_remedy()));
    vm.mark_missing(false, tx.moment());
    VmTransition::Changed(event)
}

fn snapshots_found(tx: &Transaction<'_>, vm: &mut Vm, found: &[FoundSnapshot]) -> Result<VmTransition, Refusal> {
    FoundSnapshot::check_all(found)?;
    if !vm.operations.is_empty() || vm.check_has_disk().is_err() {
        return Ok(VmTransition::Unchanged);
    }
    vm.volume.reconcile_snapshots(found, tx.moment());
    Ok(VmTransition::Changed(EventKind::Set))
}

/// Records the failed start of a VM that can run elsewhere. With `ha=restart`, the next node is tried at once.
fn start_failed(tx: &mut Transaction<'_>, mut vm: Vm, report: &VmReport) -> Result<Reply, Refusal> {
    let id = vm.id;
    vm.retries.start_failed_on(tx.cx.node);
    let change = vm.report(report, tx.cx.now)?;
    apply_vm_change(tx, vm, change, OnNoCapacity::Wait)?;
    let vm = tx.state.vms.existing(id)?;
    let is_untried = |placed: VmPlacement| vm.retries.failures_on(placed.node) == 0;
    if vm.run.fenced && vm.retries.failures < FAILURES_MAX && place(tx.state, &vm, None).is_ok_and(is_untried) {
        return apply_vm_change(tx, vm, VmTransition::Start, OnNoCapacity::Wait);
    }
    Ok(Reply::Done)
}
