//! Applies the verbs and reports of nodes, and removes nodes.

use super::clock::report_clock;
use super::upgrade::raise_rules;
use super::{ARCH_BYTES_MAX, HOST_BOOT_BYTES_MAX, RATIO_PERCENT};
use crate::backup::apply::{fail_runs_on_removed_node, forget_backups_on, request_final_save};
use crate::clocks::ClockReport;
use crate::hostdev::apply::drop_devices_of;
use crate::job::lifecycle::mark_jobs_lost;
use crate::labels::check_labels;
use crate::network::attachment::follow_nodes;
use crate::operation::migration::apply::{fail_migrations_of, prepare_drain};
use crate::operation::storage_move::show_pauses_on;
use crate::recovery::needs_final_save;
use crate::scheduler::capacity::capacity_freed;
use crate::scheduler::drain_return;
use crate::secret::keys::lose_keys_on;
use crate::transaction::Transaction;
use crate::vm::lifecycle::{cancel_moves_to, change_vms_on, forget_health_on, lose_disks_of};
use crate::volume::search;
use crate::{
    AccessTarget, Conditions, EventKind, Node, NodeChanges, NodeId, NodeRole, NodeScheduleState, NodeVerb,
    OvercommitRatios, Permission, Reply, Vm, VmDraft, VmId, operation, recovery,
};
use blixard_text::{Message, Refusal, message, name};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

/// The fields of [`crate::Command::NodeUp`].
pub(crate) struct NodeUpArgs<'c> {
    pub(crate) host_boot: &'c str,
    pub(crate) hypervisor: &'c str,
    pub(crate) memory_bytes: u64,
    pub(crate) cpus: u32,
    pub(crate) vcpus_max: Option<u32>,
    pub(crate) arch: &'c str,
    pub(crate) disk_bytes: u64,
}

pub(crate) fn node_up(tx: &mut Transaction<'_>, report: &NodeUpArgs<'_>) -> Result<Reply, Refusal> {
    if report.host_boot.is_empty() || report.host_boot.len() > HOST_BOOT_BYTES_MAX {
        return Err(Refusal::invalid(format!("invalid boot_id: it must be 1 to {HOST_BOOT_BYTES_MAX} bytes long")));
    }
    name::check(report.hypervisor)?;
    if report.arch.len() > ARCH_BYTES_MAX {
        return Err(Refusal::invalid(format!("invalid architecture: it exceeds the limit of {ARCH_BYTES_MAX} bytes")));
    }
    let (mut earlier_boot, run) = (String::new(), tx.cx.boot);
    let reply = change_node(tx, tx.cx.node, EventKind::Up, |node| {
        (node.up, node.up_run, node.joined_with) = (true, run, None);
        node.is_shutting_down = false;
        earlier_boot = std::mem::replace(&mut node.host_boot, report.host_boot.to_owned());
        report.hypervisor.clone_into(&mut node.hypervisor);
        (node.memory_bytes, node.cpus) = (report.memory_bytes, report.cpus);
        (node.vcpus_max, node.disk_bytes) = (report.vcpus_max, report.disk_bytes);
        report.arch.clone_into(&mut node.arch);
    })?;
    // The agent relies on this: it never finds a migration that its previous run had a part in.
    fail_migrations_of(tx, tx.cx.node, "was restarted");
    operation::apply::node_restarted(tx)?;
    search::node_changed(tx, tx.cx.node);
    if !earlier_boot.is_empty() && earlier_boot != report.host_boot {
        change_vms_on(tx, tx.cx.node, VmDraft::host_gone)?;
        mark_jobs_lost(tx, tx.cx.node, "its host rebooted while it was running");
    }
    Ok(reply)
}

/// `NodeDown` follows, with the event.
pub(crate) fn node_shutting_down(tx: &mut Transaction<'_>) -> Result<Reply, Refusal> {
    let reply = change_node(tx, tx.cx.node, EventKind::Set, |node| node.is_shutting_down = true)?;
    fail_migrations_of(tx, tx.cx.node, "was shut down");
    // The others are saved when they have powered off.
    let is_due = |vm: &&Arc<Vm>| !vm.power.is_active() && needs_final_save(vm) && tx.state.has_unsaved_writes(vm);
    for vm in Vec::from_iter(tx.state.vms.on_node(tx.cx.node).filter(is_due).cloned()) {
        request_final_save(tx, &vm);
    }
    Ok(reply)
}

pub(crate) fn node_down(tx: &mut Transaction<'_>) -> Result<Reply, Refusal> {
    // The daemon may keep renewing its lease for a while; clearing `up_run` stops that from implying a live agent.
    let reply = change_node(tx, tx.cx.node, EventKind::Down, |node| (node.up, node.up_run) = (false, 0))?;
    fail_migrations_of(tx, tx.cx.node, "was shut down");
    search::node_changed(tx, tx.cx.node);
    forget_health_on(tx, tx.cx.node);
    show_pauses_on(tx, tx.cx.node);
    Ok(reply)
}

pub(crate) fn node_verb(
    tx: &mut Transaction<'_>,
    id: NodeId,
    verb: NodeVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let node = node_to_change(tx, id, conditions)?;
    match verb {
        NodeVerb::Promote | NodeVerb::Demote if node.role == NodeRole::Worker => Err(Refusal::busy(format!(
            "node '{}' cannot change its role: a worker has no Raft log; remove it and invite it as a \
             learner",
            node.name
        ))),
        NodeVerb::Promote if node.is_dropped() => Err(Refusal::busy(format!(
            "node '{}' cannot change its role: it was dropped; forget it, and let its host join again",
            node.name
        ))),
        NodeVerb::Promote if node.role == NodeRole::Voter => Ok(Reply::Unchanged),
        NodeVerb::Promote => {
            tx.state.nodes.check_voter_limit()?;
            change_node(tx, id, EventKind::Set, |node| node.role = NodeRole::Voter)
        }
        NodeVerb::Demote if node.role == NodeRole::Learner => Ok(Reply::Unchanged),
        NodeVerb::Demote => {
            check_majority_without(tx, &node)?;
            change_node(tx, id, EventKind::Set, |node| node.role = NodeRole::Learner)
        }
        NodeVerb::Remove => remove_node(tx, &node),
        NodeVerb::Forget if node.is_live() => Err(Refusal::busy(format!(
            "node '{}' is busy: it is still up; drain and remove it, or power it off first",
            node.name
        ))),
        NodeVerb::Forget if node.lease.is_unbounded() => Err(Refusal::busy(format!(
            "node '{}' is busy: its lease is unbounded, so its guests may still be running; start its daemon again",
            node.name
        ))),
        // If only the daemon has stopped, its VMs keep running until their fences kill them at the end of the
        // lease.
        NodeVerb::Forget if node.lease.counter != 0 && !node.lease.expired => Err(Refusal::busy(format!(
            "node '{}' is busy: its lease has not expired, so its guests may still be running; try again in {} s",
            node.name,
            node.lease.length_ms.div_ceil(1_000)
        ))),
        NodeVerb::Forget => {
            check_majority_without(tx, &node)?;
            recovery::apply::node_forgotten(tx, &node)?;
            operation::apply::node_lost(tx, id)?;
            let at = tx.moment();
            let heirs: Vec<Node> = tx.state.nodes.iter().filter(|other| other.id != id).cloned().collect();
            change_vms_on(tx, id, |vm| vm.node_forgotten(&node.name, &heirs, at))?;
            lose_disks_of(tx, &node);
            tx.state.images.lose_copies_on(tx.cx, id);
            tx.state.jobs.lose_input_copies_on(id);
            lose_keys_on(tx, id);
            mark_jobs_lost(tx, id, &format!("its node '{}' was permanently removed", node.name));
            remove_node(tx, &node)
        }
        NodeVerb::Cordon => set_schedule_state(tx, &node, NodeScheduleState::Cordoned, EventKind::Cordoned),
        NodeVerb::Drain if node.schedule == NodeScheduleState::Drained => Ok(Reply::Unchanged),
        NodeVerb::Drain => set_schedule_state(tx, &node, NodeScheduleState::Draining, EventKind::Draining),
        NodeVerb::Undrain => set_schedule_state(tx, &node, NodeScheduleState::Open, EventKind::Undrained),
        NodeVerb::UndrainAndReturn => {
            set_schedule_state(tx, &node, NodeScheduleState::Open, EventKind::Undrained)?;
            drain_return::begin(tx, id).map(|()| Reply::Done)
        }
        NodeVerb::Leave => {
            check_majority_without(tx, &node)?;
            tx.state.check_no_last_key(&node)?;
            set_schedule_state(tx, &node, NodeScheduleState::Leaving, EventKind::Leaving)
        }
    }
}

/// Returns the node after checking the user's permission and the `version=` precondition.
fn node_to_change(tx: &Transaction<'_>, id: NodeId, conditions: &Conditions) -> Result<Node, Refusal> {
    let node = tx.state.nodes.existing(id)?;
    tx.check_permission(AccessTarget::Cluster, Permission::Administer, format_args!("nodes/{}", node.name))?;
    conditions.check_version(format_args!("node '{}'", node.name), node.version).map(|()| node)
}

fn set_schedule_state(
    tx: &mut Transaction<'_>,
    node: &Node,
    schedule: NodeScheduleState,
    event: EventKind,
) -> Result<Reply, Refusal> {
    if schedule == node.schedule {
        return Ok(Reply::Unchanged);
    }
    if schedule.is_draining() && !node.schedule.is_draining() {
        prepare_drain(tx, node.id);
        drain_return::record_vms(tx, node.id);
    }
    tx.cx.unsettled_volumes.extend(tx.state.volumes.on_node(node.id).map(|volume| volume.id));
    // A move that is in progress completes without being tracked.
    let moving = node.moving.filter(|_| schedule.is_draining() || injected(Mutant::DrainGoesOn));
    change_node(tx, node.id, event, |node| (node.schedule, node.moving) = (schedule, moving))
}

pub(crate) fn set_node(
    tx: &mut Transaction<'_>,
    id: NodeId,
    changes: &NodeChanges,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let node = node_to_change(tx, id, conditions)?;
    let labels = changes.labels.clone().unwrap_or_else(|| node.labels.clone());
    check_labels(&labels)?;
    let removes_cpu_ratio = changes.cpus_percent == Some(0) && tx.rules().removes_cpu_ratios();
    let ratios = OvercommitRatios {
        memory_percent: changes.memory_percent.unwrap_or(node.ratios.memory_percent),
        cpus_percent: if removes_cpu_ratio { None } else { changes.cpus_percent.or(node.ratios.cpus_percent) },
        disk_percent: changes.disk_percent.unwrap_or(node.ratios.disk_percent),
    };
    let given = [Some(ratios.memory_percent), ratios.cpus_percent, Some(ratios.disk_percent)];
    if given.into_iter().flatten().any(|ratio| !RATIO_PERCENT.contains(&ratio)) {
        let (min, max) = (RATIO_PERCENT.start(), RATIO_PERCENT.end());
        return Err(Refusal::invalid(format!("invalid ratio: it must be between {min}% and {max}%")));
    }
    if (&labels, ratios) == (&node.labels, node.ratios) {
        return Ok(Reply::Unchanged);
    }
    change_node(tx, id, EventKind::Set, |node| (node.labels, node.ratios) = (labels, ratios))
}

pub(crate) fn remove_node(tx: &mut Transaction<'_>, node: &Node) -> Result<Reply, Refusal> {
    check_majority_without(tx, node)?;
    let placed: Vec<VmId> = tx.state.vms.on_node(node.id).map(|vm| vm.id).take(9).collect();
    if !placed.is_empty() {
        let advice = match node.is_live() {
            true => "drain it first",
            false => "bring it back and drain it; if it is permanently gone, use 'recover' and then 'forget'",
        };
        let (name, vms) = (&node.name, Message::join(placed, ", "));
        return Err(Refusal::busy(message!("node '{name}' is busy: it has the VMs ", vms, "; {advice}")));
    }
    if tx.state.jobs.on_node(node.id).next().is_some() {
        return Err(Refusal::busy(format!("node '{}' is busy: it is running jobs; drain it first", node.name)));
    }
    if let Some(vm) = tx.state.vms.migrating_to(node.id).next() {
        return Err(Refusal::busy(message!(
            format!("node '{}' is busy: vm ", node.name),
            vm.id,
            " is migrating to it; drain it"
        )));
    }
    if let Some(vm) = tx.state.recovering_to(node.id).first() {
        return Err(Refusal::busy(message!(
            format!("node '{}' is busy: vm ", node.name),
            vm.id,
            " is being recovered onto it"
        )));
    }
    if let Some(volume) = tx.state.volumes.on_node(node.id).next() {
        return Err(Refusal::busy(format!(
            "node '{}' is busy: it has volume '{}'; drain it first",
            node.name, volume.name
        )));
    }
    if !tx.state.is_node_empty(node.id) {
        return Err(Refusal::busy(format!(
            "node '{}' is busy: disks are still being copied from it; wait until they have reached their new nodes",
            node.name
        )));
    }
    tx.state.images.check_no_last_copy(node)?;
    tx.state.jobs.check_no_last_input_copy(node)?;
    tx.state.check_no_last_key(node)?;
    if tx.state.nodes.may_vote(node) {
        return match node.schedule {
            NodeScheduleState::Leaving => Ok(Reply::Done),
            _ => change_node(tx, node.id, EventKind::Leaving, |node| node.schedule = NodeScheduleState::Leaving),
        };
    }
    cancel_moves_to(tx, node.id);
    tx.state.images.remove_node(tx.cx, node.id);
    tx.state.jobs.lose_input_copies_on(node.id);
    tx.state.scheduler.forget_node(node.id);
    drop_devices_of(tx, node.id);
    tx.state.nodes.remove(tx.cx, node);
    if tx.rules().forgets_reports_of_removed_nodes() {
        fail_runs_on_removed_node(tx, &node.name);
        report_clock(tx, node.id, ClockReport::default());
    }
    if tx.rules().forgets_backups_of_removed_nodes() {
        forget_backups_on(tx, &node.name);
    }
    search::node_changed(tx, node.id);
    follow_nodes(tx)?;
    raise_rules(tx);
    Ok(Reply::Done)
}

/// Checks that a majority of the remaining voters is live, so that the cluster keeps its quorum.
fn check_majority_without(tx: &Transaction<'_>, node: &Node) -> Result<(), Refusal> {
    if node.role != NodeRole::Voter {
        return Ok(());
    }
    let is_other = |other: &&Node| other.id != node.id && tx.state.should_vote(other);
    let others: Vec<&Node> = tx.state.nodes.voters().filter(is_other).collect();
    let live = others.iter().filter(|other| other.is_live()).count();
    if others.is_empty() {
        return Err(Refusal::busy(format!(
            "node '{}' is busy: it is the last voter; add another voter first",
            node.name
        )));
    }
    if 2 * live <= others.len() {
        let missing: Vec<&str> = others.iter().filter(|o| !o.is_live()).map(|o| o.name.as_str()).collect();
        return Err(Refusal::busy(format!(
            "node '{}' is busy: without it only {live} of {} voters would be up, which is not a majority; bring \
             back or remove {}",
            node.name,
            others.len(),
            missing.join(", ")
        )));
    }
    Ok(())
}

/// Changes a node, which may then be able to take waiting VMs and jobs.
pub(crate) fn change_node(
    tx: &mut Transaction<'_>,
    id: NodeId,
    event: EventKind,
    change: impl FnOnce(&mut Node),
) -> Result<Reply, Refusal> {
    tx.state.nodes.change(tx.cx, id, event, change)?;
    capacity_freed(tx);
    Ok(Reply::Done)
}
