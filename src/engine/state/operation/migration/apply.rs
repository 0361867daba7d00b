//! Starts, decides and cancels live migrations.

use crate::hostdev::usage::hostdev_obstacle;
use crate::operation::admit;
use crate::operation::admit::{check_cancellable, check_present};
use crate::scheduler::vm_placement::{place_migration, place_stopped};
use crate::transaction::Transaction;
use crate::vm::ids;
use crate::volume::named::attach::migrated;
use crate::{
    ActualState, DesiredState, EventKind, Migration, MigrationProgress, MigrationReport, Node, NodeId, ObjectKind,
    OperationKind, State, Vm, VmDraft, VmId, VmOperations, VmTransition, Work,
};
use blixard_text::{Message, Refusal, message, name, size};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

/// The lowest `bandwidth=`, in bytes per second.
const BANDWIDTH_MIN: u64 = 1 << 20;
/// The failed migrations after which a drain stops the VM to move it.
pub(crate) const DRAIN_FAILURES_MAX: usize = 3;

/// The verb `migrate`. Without `node`, the scheduler chooses the target.
pub(crate) fn migrate(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    node: Option<&str>,
    bandwidth: Option<u64>,
) -> Result<VmTransition, Refusal> {
    if let Some(bytes) = bandwidth.filter(|bytes| *bytes < BANDWIDTH_MIN) {
        let (given, minimum) = (size::print(bytes), size::print(BANDWIDTH_MIN));
        return Err(Refusal::invalid(format!("invalid bandwidth={given}: the minimum is {minimum} per second")));
    }
    let wanted = node.map(|node| named_node(tx.state, node)).transpose()?;
    if vm.power.is_stopped() && tx.rules().migrates_stopped_vms() {
        return match bandwidth {
            Some(_) => Err(Refusal::invalid("invalid bandwidth=: it is only for a running VM; leave it out")),
            None => move_stopped(tx, vm, wanted),
        };
    }
    check_migratable(tx.state, vm)?;
    if wanted.is_some_and(|node| vm.power.node == Some(node.id)) {
        return Ok(VmTransition::Unchanged);
    }
    check_may_leave(tx.state, vm, bandwidth)?;
    let target = place_migration(tx.state, vm, wanted)?;
    Ok(VmTransition::Changed(vm.operations.begin_migration(target, bandwidth, tx.cx.seq)))
}

fn move_stopped(tx: &Transaction<'_>, vm: &mut VmDraft, wanted: Option<&Node>) -> Result<VmTransition, Refusal> {
    admit(tx.state, vm, OperationKind::Migrate)?;
    vm.check_not_failed_clone()?;
    if !vm.spec.is_diskless() {
        check_present(vm)?;
    }
    if wanted.is_some_and(|node| vm.power.node == Some(node.id)) {
        return Ok(VmTransition::Unchanged);
    }
    check_may_leave(tx.state, vm, None)?;
    let target = place_stopped(tx.state, vm, wanted)?;
    let event = vm.move_stopped_to(target.id, &target.name, tx.cx.seq);
    vm.power.placement_reason = Some("it was moved there".into());
    vm.operations.last.migration_error = None;
    Ok(VmTransition::Changed(event))
}

/// Checks the conditions on the VM's node for a migration that a user requests.
fn check_may_leave(state: &State, vm: &Vm, bandwidth: Option<u64>) -> Result<(), Refusal> {
    let Some(source) = vm.power.node.and_then(|id| state.nodes.get(id)) else { return Ok(()) };
    let node = &source.name;
    let reason = if vm.spec.constraints.node.as_ref() == Some(node) {
        format!("node={node} keeps it there; write 'set node=' first")
    } else if !source.is_live() {
        format!("its node '{node}' is down; bring it back first")
    } else if bandwidth.is_some() && is_being_drained(state, vm) {
        format!("its node '{node}' is draining; leave out bandwidth=")
    } else if let Some(job) = state.jobs.on_node(source.id).find(|job| job.spec.vm == Some(vm.id)) {
        format!("job {} is running in it; wait for that, or cancel the job", job.id)
    } else {
        return Ok(());
    };
    Err(Refusal::busy(format!("{} is busy: {reason}", vm.display_name())))
}

fn named_node<'s>(state: &'s State, node: &str) -> Result<&'s Node, Refusal> {
    name::check(node)?;
    state
        .nodes
        .named(node)
        .ok_or_else(|| Refusal::not_found(message!("node '{node}' was not found: see ", Message::read("nodes/list"))))
}

/// Checks the conditions for a migration that do not depend on any node.
pub(crate) fn check_migratable(state: &State, vm: &Vm) -> Result<(), Refusal> {
    admit(state, vm, OperationKind::Migrate)?;
    let reason = if vm.power.desired == DesiredState::Paused {
        "it is paused; resume it first".to_owned()
    } else if vm.power.actual == ActualState::Defined {
        "it has no node before its first start; 'set node=' chooses one".to_owned()
    } else if vm.power.actual != ActualState::Running {
        format!("it is {}, and only a running or stopped VM can migrate", vm.power.actual)
    } else if let Some(reason) = hostdev_obstacle(vm) {
        format!("{reason}; stop it to move it")
    } else if vm.power.is_resuming() {
        "it is still resuming; wait until it is ready".to_owned()
    } else if vm.power.run.hardware.is_none() {
        "it was started by a release without live migration; restart it once".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::busy(format!("{} is busy: {reason}", vm.display_name())))
}

/// The verb `migrate-cancel`.
pub(crate) fn cancel(state: &State, vm: &mut VmDraft) -> Result<VmTransition, Refusal> {
    // Older rules do not number a move, and cannot cancel it.
    if let Some(operation) = vm.operations.get(OperationKind::MoveDisk).filter(|operation| operation.id.is_some()) {
        check_cancellable(state, vm, operation)?;
        return Ok(vm.abort_disk_move("it was cancelled"));
    }
    let Some(operation) = vm.operations.get(OperationKind::Migrate) else { return Ok(VmTransition::Unchanged) };
    check_cancellable(state, vm, operation)?;
    Ok(VmTransition::Changed(super::fail(vm, "it was cancelled")))
}

/// Applies a report. One about a migration that is already decided has no effect.
pub(crate) fn reported(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    id: u64,
    report: &MigrationReport,
) -> Result<VmTransition, Refusal> {
    let from = tx.cx.node;
    let unchecked = || {
        let is_late = matches!(report, MigrationReport::Received { .. }) && vm.power.actual == ActualState::Running;
        let migration = Migration { id, target: from, bandwidth: None, progress: MigrationProgress::default() };
        (injected(Mutant::SwitchoverUnchecked) && is_late).then_some(migration)
    };
    let Some(migration) = vm.operations.migration().filter(|migration| migration.id == id).or_else(unchecked) else {
        return Ok(VmTransition::Unchanged);
    };
    let (is_source, is_target) = (vm.power.node == Some(from), migration.target == from);
    match report {
        MigrationReport::Progress(progress) if is_source => {
            if let Some(operation) = vm.operations.get_mut(OperationKind::Migrate) {
                operation.work = Work::Migrate(Migration { progress: *progress, ..migration });
            }
            if tx.rules().tracks_operations() {
                tx.cx.touch(ObjectKind::Operation);
            }
            Ok(VmTransition::Observed)
        }
        MigrationReport::Received { pid } if is_target => {
            if let Some(source) =
                vm.power.node.filter(|_| tx.rules().remembers_former_nodes() && !vm.spec.publish.is_empty())
            {
                vm.power.run.record_move(source, from);
            }
            migrated(tx, vm, from, id);
            let event = switch_over(vm, id, &tx.state.nodes.existing(from)?, *pid);
            Ok(VmTransition::Changed(event))
        }
        MigrationReport::Failed { reason } if is_source || is_target => {
            if is_being_drained(tx.state, vm) && vm.power.retries.failed_targets.len() < DRAIN_FAILURES_MAX {
                vm.power.retries.failed_targets.push(migration.target);
            }
            Ok(VmTransition::Changed(super::fail(vm, reason)))
        }
        MigrationReport::Progress(_) | MigrationReport::Received { .. } | MigrationReport::Failed { .. } => {
            let id = vm.id;
            Err(Refusal::denied(message!("no permission: node {from} cannot report this about vm ", id)))
        }
    }
}

/// Fails the migrations to and from a node. `cause` follows its name, as in "was lost".
pub(crate) fn fail_migrations_of(tx: &mut Transaction<'_>, id: NodeId, cause: &str) {
    let vms = ids(tx.state.vms.migrating_from(id).chain(tx.state.vms.migrating_to(id)));
    let reason = tx.state.nodes.get(id).map(|node| format!("node '{}' {cause}", node.name)).unwrap_or_default();
    for vm in vms {
        fail(tx, vm, &reason);
    }
}

/// Prepares a drain: fails the migrations that would hold it up, and forgets the failures of an earlier one.
pub(crate) fn prepare_drain(tx: &mut Transaction<'_>, id: NodeId) {
    let is_limited = |vm: &&Arc<Vm>| vm.operations.migration().is_some_and(|migration| migration.bandwidth.is_some());
    let obstacles = tx.state.vms.migrating_from(id).filter(is_limited).chain(tx.state.vms.migrating_to(id));
    for vm in ids(obstacles) {
        fail(tx, vm, "one of its nodes is being drained");
    }
    let tried = tx.state.vms.on_node(id).filter(|vm| !vm.power.retries.failed_targets.is_empty());
    for vm in ids(tried) {
        tx.update_vm(vm, |_, vm| {
            vm.power.retries.failed_targets.clear();
            VmTransition::Observed
        });
    }
}

fn fail(tx: &mut Transaction<'_>, id: VmId, reason: &str) {
    tx.update_vm(id, |_, vm| VmTransition::Changed(super::fail(vm, reason)));
}

fn is_being_drained(state: &State, vm: &Vm) -> bool {
    vm.power.node.is_some_and(|node| state.nodes.is_draining(node))
}

impl VmOperations {
    pub(crate) fn begin_migration(&mut self, to: &Node, bandwidth: Option<u64>, seq: u64) -> EventKind {
        let migration = Migration { id: seq, target: to.id, bandwidth, progress: MigrationProgress::default() };
        self.begin(Work::Migrate(migration));
        self.last.migration_error = None;
        EventKind::Migrating(to.name.as_str().into())
    }
}

fn switch_over(vm: &mut VmDraft, id: u64, target: &Node, pid: u32) -> EventKind {
    vm.operations.end(OperationKind::Migrate, Ok(()));
    vm.power.run.migration_epoch = id;
    vm.power.retries.failed_targets.clear();
    (vm.power.node, vm.power.run.pid) = (Some(target.id), Some(pid));
    vm.power.placement_reason = Some("it was migrated there".into());
    if vm.has_local_disk() {
        vm.volume.id.copy = id;
    }
    EventKind::Migrated(target.name.as_str().into())
}
