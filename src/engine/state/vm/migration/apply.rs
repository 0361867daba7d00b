//! Starts, decides and cancels live migrations.

use crate::scheduler::vm_placement::place_migration;
use crate::transaction::Transaction;
use crate::vm::VmTransition;
use crate::vm::lifecycle::store_vm;
use crate::{
    ActualState, DesiredState, EventKind, Migration, MigrationProgress, MigrationReport, Node, NodeId, Reply, State, Vm,
};
use blixard_text::{Refusal, name, size};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

/// The lowest `bandwidth=`, in bytes per second.
const BANDWIDTH_MIN: u64 = 1 << 20;
/// The failed migrations after which a drain stops the VM to move it.
pub(crate) const DRAIN_FAILURES_MAX: usize = 3;

/// The verb `migrate`. Without `node`, the scheduler chooses the target.
pub(in crate::vm) fn migrate(
    tx: &Transaction<'_>,
    vm: &mut Vm,
    node: Option<&str>,
    bandwidth: Option<u64>,
) -> Result<VmTransition, Refusal> {
    if let Some(bytes) = bandwidth.filter(|bytes| *bytes < BANDWIDTH_MIN) {
        let (given, minimum) = (size::print(bytes), size::print(BANDWIDTH_MIN));
        return Err(Refusal::invalid(format!("invalid bandwidth={given}: the minimum is {minimum} per second")));
    }
    let wanted = node.map(|node| named_node(tx.state, node)).transpose()?;
    check_migratable(tx.state, vm)?;
    if wanted.is_some_and(|node| vm.node == Some(node.id)) {
        return Ok(VmTransition::Unchanged);
    }
    check_may_leave(tx.state, vm, bandwidth)?;
    let target = place_migration(tx.state, vm, wanted)?;
    Ok(VmTransition::Changed(vm.begin_migration(target, bandwidth, tx.cx.seq)))
}

/// Checks the conditions on the VM's node for a migration that a user requests.
fn check_may_leave(state: &State, vm: &Vm, bandwidth: Option<u64>) -> Result<(), Refusal> {
    let Some(source) = vm.node.and_then(|id| state.nodes.get(id)) else { return Ok(()) };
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
    state.nodes.named(node).ok_or_else(|| Refusal::not_found(format!("node '{node}' was not found: see nodes/list")))
}

/// Checks the conditions for a migration that do not depend on any node.
pub(crate) fn check_migratable(state: &State, vm: &Vm) -> Result<(), Refusal> {
    vm.check_not_migrating()?;
    let reason = if vm.desired == DesiredState::Paused {
        "it is paused; resume it first".to_owned()
    } else if vm.actual != ActualState::Running {
        format!("it is {}, and only a running VM can migrate", vm.actual)
    } else if vm.hardware.is_none() {
        "it was started by a release without live migration; restart it once".to_owned()
    } else if vm.disk_to_grow().is_some() {
        "its disk is growing; wait for that".to_owned()
    } else if let Some(disk_use) = state.disk_use(vm) {
        format!("{disk_use}; wait for that")
    } else {
        return Ok(());
    };
    Err(Refusal::busy(format!("{} is busy: {reason}", vm.display_name())))
}

/// The verb `migrate-cancel`.
pub(in crate::vm) fn cancel(state: &State, vm: &mut Vm) -> Result<VmTransition, Refusal> {
    if vm.migration.is_none() {
        return Ok(VmTransition::Unchanged);
    }
    if is_being_drained(state, vm) {
        return Err(Refusal::busy(format!(
            "{} is busy: the drain of its node would move it again; undrain or cordon the node first",
            vm.display_name()
        )));
    }
    Ok(VmTransition::Changed(vm.fail_migration("it was cancelled")))
}

/// Applies a report. One about a migration that is already decided has no effect.
pub(in crate::vm) fn reported(
    tx: &mut Transaction<'_>,
    mut vm: Vm,
    id: u64,
    report: &MigrationReport,
) -> Result<Reply, Refusal> {
    let from = tx.cx.node;
    let unchecked = || {
        let is_late = matches!(report, MigrationReport::Received { .. }) && vm.actual == ActualState::Running;
        let migration = Migration { id, target: from, bandwidth: None, progress: MigrationProgress::default() };
        (injected(Mutant::SwitchoverUnchecked) && is_late).then_some(migration)
    };
    let Some(migration) = vm.migration.filter(|migration| migration.id == id).or_else(unchecked) else {
        return Ok(Reply::Unchanged);
    };
    let (is_source, is_target) = (vm.node == Some(from), migration.target == from);
    match report {
        MigrationReport::Progress(progress) if is_source => {
            vm.migration = Some(Migration { progress: *progress, ..migration });
            tx.state.vms.annotate(tx.cx, vm);
        }
        MigrationReport::Received { pid } if is_target => {
            let event = vm.switch_over(id, &tx.state.nodes.existing(from)?, *pid);
            store_vm(tx, vm, event);
        }
        MigrationReport::Failed { reason } if is_source || is_target => {
            if is_being_drained(tx.state, &vm) && vm.failed_targets.len() < DRAIN_FAILURES_MAX {
                vm.failed_targets.push(migration.target);
            }
            fail(tx, vm, reason);
        }
        MigrationReport::Progress(_) | MigrationReport::Received { .. } | MigrationReport::Failed { .. } => {
            let id = vm.id;
            return Err(Refusal::denied(format!("no permission: node {from} cannot report this about vm {id}")));
        }
    }
    Ok(Reply::Done)
}

/// Fails the migrations to and from a node. `cause` follows its name, as in "was lost".
pub(crate) fn fail_migrations_of(tx: &mut Transaction<'_>, id: NodeId, cause: &str) {
    let vms: Vec<Arc<Vm>> = tx.state.vms.migrating_from(id).chain(tx.state.vms.migrating_to(id)).cloned().collect();
    let reason = tx.state.nodes.get(id).map(|node| format!("node '{}' {cause}", node.name)).unwrap_or_default();
    for vm in vms {
        fail(tx, Vm::clone(&vm), &reason);
    }
}

/// Prepares a drain: fails the migrations that would hold it up, and forgets the failures of an earlier one.
pub(crate) fn prepare_drain(tx: &mut Transaction<'_>, id: NodeId) {
    let is_limited = |vm: &&Arc<Vm>| vm.migration.is_some_and(|migration| migration.bandwidth.is_some());
    let obstacles = tx.state.vms.migrating_from(id).filter(is_limited).chain(tx.state.vms.migrating_to(id));
    for vm in obstacles.cloned().collect::<Vec<_>>() {
        fail(tx, Vm::clone(&vm), "one of its nodes is being drained");
    }
    let tried = tx.state.vms.on_node(id).filter(|vm| !vm.failed_targets.is_empty());
    for vm in tried.cloned().collect::<Vec<_>>() {
        tx.state.vms.annotate(tx.cx, Vm { failed_targets: Vec::new(), ..Vm::clone(&vm) });
    }
}

fn fail(tx: &mut Transaction<'_>, mut vm: Vm, reason: &str) {
    let event = vm.fail_migration(reason);
    store_vm(tx, vm, event);
}

fn is_being_drained(state: &State, vm: &Vm) -> bool {
    vm.node.is_some_and(|node| state.nodes.is_draining(node))
}

impl Vm {
    pub(crate) fn begin_migration(&mut self, to: &Node, bandwidth: Option<u64>, seq: u64) -> EventKind {
        self.migration = Some(Migration { id: seq, target: to.id, bandwidth, progress: MigrationProgress::default() });
        self.migration_error = None;
        EventKind::Migrating(to.name.as_str().into())
    }

    fn switch_over(&mut self, id: u64, target: &Node, pid: u32) -> EventKind {
        (self.migration, self.migration_epoch, self.failed_targets) = (None, id, Vec::new());
        (self.node, self.pid) = (Some(target.id), Some(pid));
        self.placement_reason = Some("it was migrated there".into());
        if self.has_local_disk() {
            self.disk.copy = id;
        }
        EventKind::Migrated(target.name.as_str().into())
    }
}
