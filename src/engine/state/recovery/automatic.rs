//! `ha=restore`: recovers a fenced VM by itself, once its node has been lost for a while.
//!
//! Lease renewals drive it, so it needs no timer, and it follows later changes of the VM's attributes.

use super::apply::begin;
use super::policy::{next_schedule, wants_restore};
use super::{Automatic, Choices, Outcome};
use crate::transaction::Transaction;
use crate::{ActualState, EventKind, HaPolicy, Node, OperationKind, Vm, VmDraft, VmTransition};
use blixard_text::time::rfc3339;
use blixard_util::mutants::{Mutant, injected};

/// Follows the renewal of the submitting node's lease.
pub(crate) fn lease_renewed(tx: &mut Transaction<'_>) {
    // One node's renewals are often enough, however large the cluster is.
    let first = tx.state.nodes.iter().find(|node| node.is_live() && node.lease.counter > 0);
    if first.is_some_and(|node| node.id == tx.cx.node) {
        settle(tx);
    }
}

/// Takes the next step for each VM on a lost node.
pub(crate) fn settle(tx: &mut Transaction<'_>) {
    if !tx.rules().has_recoveries() {
        return;
    }
    for node in Vec::from_iter(tx.state.nodes.iter().filter(|node| node.lease.expired).cloned()) {
        let mut vms = tx.state.stranded_on(node.id);
        vms.retain(|vm| vm.spec.ha == HaPolicy::Restore || vm.recovery.schedule().is_some());
        vms.sort_by_key(|vm| std::cmp::Reverse(vm.spec.priority));
        for id in Vec::from_iter(vms.into_iter().map(|vm| vm.id)) {
            if let Ok(vm) = tx.state.vms.existing(id) {
                step(tx, &vm, &node);
            }
        }
    }
}

fn step(tx: &mut Transaction<'_>, vm: &Vm, node: &Node) {
    let has_other_loss = vm.recovery.record.as_ref().is_some_and(|record| record.node != node.id && !record.is_done());
    if vm.operations.has(OperationKind::Recover) || has_other_loss {
        return;
    }
    if !wants_restore(vm) {
        // Its owner has stopped it, or has changed ha=.
        if vm.recovery.schedule().is_some() {
            tx.update_vm(vm.id, |tx, vm| {
                vm.recovery.record = None;
                if vm.power.actual == ActualState::Stopped && tx.rules().clears_errors_of_dropped_recoveries() {
                    vm.power.error = None;
                }
                vm.power.explain_wait(&format!("node '{}' is lost; see 'blixard node recover'", node.name));
                VmTransition::Observed
            });
        }
        return;
    }
    let schedule = next_schedule(vm, node);
    if vm.power.may_run_on(node.id) && !injected(Mutant::RecoveryUnfenced) {
        let reason = "it was started before ha=restore was set, so it has no fence and may still be running; make \
                      sure that the host is off, then use 'blixard node recover'";
        // Once only, so that the outcome of an admin's attempt stays visible.
        if vm.recovery.schedule().is_none() {
            tx.update_vm(vm.id, |_, vm| show_obstacle(vm, node, Automatic { due_ms: None, ..schedule }, reason));
        }
        return;
    }
    let Some(due_ms) = schedule.due_ms else { return };
    if tx.cx.now.millis() < due_ms {
        if vm.recovery.schedule() != Some(schedule) {
            tx.update_vm(vm.id, |tx, vm| show_wait(tx, vm, node, schedule, due_ms));
        }
        return;
    }
    if let Err(refusal) = begin(tx, vm.id, node, Choices::default(), Some(schedule)) {
        tx.update_vm(vm.id, |_, vm| show_obstacle(vm, node, schedule, &refusal.message));
    }
}

fn show_wait(tx: &Transaction<'_>, vm: &mut VmDraft, node: &Node, schedule: Automatic, due_ms: u64) -> VmTransition {
    let time = rfc3339(tx.state.clocks.wall().wall_ms(due_ms));
    let message = format!("unless node '{}' returns, ha=restore restores it from a backup at {time}", node.name);
    vm.recovery.set_outcome(node, Outcome::Pending);
    vm.recovery.set_schedule(schedule);
    vm.power.explain_wait(&message);
    VmTransition::Changed(EventKind::trouble(&message))
}

/// Only the first obstacle raises an event, because the text of one may change with every VM that starts or stops.
fn show_obstacle(vm: &mut VmDraft, node: &Node, schedule: Automatic, reason: &str) -> VmTransition {
    let before = vm.recovery.record.clone();
    let had_failed = before.as_ref().is_some_and(|record| matches!(record.outcome, Outcome::Failed(_)));
    let event = vm.record_failure(node, reason);
    vm.recovery.set_schedule(schedule);
    if !had_failed {
        VmTransition::Changed(event)
    } else if vm.recovery.record != before {
        VmTransition::Observed
    } else {
        VmTransition::Unchanged
    }
}
