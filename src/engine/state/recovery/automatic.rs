//! `ha=restore`: recovers a fenced VM by itself, once its node has been lost for a while.
//!
//! Lease renewals drive it, so it needs no timer, and it follows later changes of the VM's attributes.

use super::apply::begin;
use super::{Automatic, Choices, Outcome, SavedBackup};
use crate::machine::transaction::Transaction;
use crate::rules::RULES_CALLS;
use crate::vm::lifecycle::store_vm;
use crate::{EventKind, HaPolicy, Node, NodeId, OperationKind, State, Vm};
use blixard_text::duration;
use blixard_text::time::rfc3339;
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

/// The delay after the first failed attempt. It doubles with each, because every attempt raises events.
const RETRY_FIRST_MS: u64 = 60_000;
const RETRY_MAX_MS: u64 = 3_600_000;

/// Follows the renewal of the submitting node's lease.
pub(crate) fn lease_renewed(tx: &mut Transaction<'_>) {
    // One node's renewals are often enough, however large the cluster is.
    let first = tx.state.nodes.iter().find(|node| !node.lease.expired && node.lease.counter > 0);
    if first.is_some_and(|node| node.id == tx.cx.node) {
        settle(tx);
    }
}

/// Takes the next step for each VM on a lost node.
pub(crate) fn settle(tx: &mut Transaction<'_>) {
    if tx.state.rules() < RULES_CALLS {
        return;
    }
    for node in Vec::from_iter(tx.state.nodes.iter().filter(|node| node.lease.expired).cloned()) {
        let mut vms = tx.state.stranded_on(node.id);
        vms.retain(|vm| vm.spec.ha == HaPolicy::Restore || vm.schedule().is_some());
        vms.sort_by_key(|vm| std::cmp::Reverse(vm.spec.priority));
        for id in Vec::from_iter(vms.into_iter().map(|vm| vm.id)) {
            if let Ok(vm) = tx.state.vms.existing(id) {
                step(tx, vm, &node);
            }
        }
    }
}

fn step(tx: &mut Transaction<'_>, mut vm: Vm, node: &Node) {
    let has_other_loss = vm.recovery.as_ref().is_some_and(|record| record.node != node.id && !record.is_done());
    if vm.operations.has(OperationKind::Recover) || has_other_loss {
        return;
    }
    if !vm.wants_restore() {
        // Its owner has stopped it, or has changed ha=.
        if vm.schedule().is_some() {
            vm.recovery = None;
            vm.explain_wait(&format!("node '{}' is lost; see 'blixard node recover'", node.name));
            tx.state.vms.annotate(tx.cx, vm);
        }
        return;
    }
    let schedule = vm.next_schedule(node);
    if vm.may_run_on(node.id) && !injected(Mutant::RecoveryUnfenced) {
        let reason = "it was started before ha=restore was set, so it has no fence and may still be running; make \
                      sure that the host is off, then use 'blixard node recover'";
        // Once only, so that the outcome of an admin's attempt stays visible.
        if vm.schedule().is_none() {
            show_obstacle(tx, vm, node, Automatic { due_ms: None, ..schedule }, reason);
        }
        return;
    }
    let Some(due_ms) = schedule.due_ms else { return };
    if tx.cx.now.millis() < due_ms {
        if vm.schedule() != Some(schedule) {
            show_wait(tx, vm, node, schedule, due_ms);
        }
        return;
    }
    let mut attempt = vm.clone();
    attempt.set_outcome(node, Outcome::Pending);
    attempt.set_schedule(schedule);
    if let Err(refusal) = begin(tx, attempt, node, Choices::default(), true) {
        show_obstacle(tx, vm, node, schedule, &refusal.message);
    }
}

fn show_wait(tx: &mut Transaction<'_>, mut vm: Vm, node: &Node, schedule: Automatic, due_ms: u64) {
    let time = rfc3339(tx.state.clocks.wall().wall_ms(due_ms));
    let message = format!("unless node '{}' returns, ha=restore restores it from a backup at {time}", node.name);
    vm.set_outcome(node, Outcome::Pending);
    vm.set_schedule(schedule);
    vm.explain_wait(&message);
    store_vm(tx, vm, EventKind::trouble(&message));
}

/// Only the first obstacle raises an event, because the text of one may change with every VM that starts or stops.
fn show_obstacle(tx: &mut Transaction<'_>, mut vm: Vm, node: &Node, schedule: Automatic, reason: &str) {
    let before = vm.recovery.clone();
    let had_failed = before.as_ref().is_some_and(|record| matches!(record.outcome, Outcome::Failed(_)));
    let event = vm.record_failure(node, reason);
    vm.set_schedule(schedule);
    if !had_failed {
        store_vm(tx, vm, event);
    } else if vm.recovery != before {
        tx.state.vms.annotate(tx.cx, vm);
    }
}

/// Why `ha=restore` must not use this backup.
pub(super) fn objection(state: &State, vm: &Vm, node: NodeId, backup: &SavedBackup) -> Option<String> {
    let lost_ms = state.clocks.wall().wall_ms(state.nodes.get(node)?.lost_ms());
    let loss_ms = lost_ms.saturating_sub(backup.taken_ms);
    let limit_ms = vm.spec.max_loss_ms.unwrap_or_default();
    if loss_ms <= limit_ms {
        return None;
    }
    Some(format!(
        "its newest intact backup, {}, is from {} before its node was lost, which exceeds max-loss={}; raise that, or \
         use 'blixard node recover'",
        backup.name,
        duration::print(loss_ms.next_multiple_of(1_000)),
        duration::print(limit_ms)
    ))
}

/// Follows a failed attempt.
pub(super) fn back_off(vm: &mut Vm, now_ms: u64) {
    let Some(schedule) = vm.schedule().filter(|schedule| schedule.due_ms.is_some()) else { return };
    let delay_ms = RETRY_FIRST_MS.saturating_mul(1 << schedule.failures.min(16)).min(RETRY_MAX_MS);
    // An admin's attempt must not shorten the wait for a reboot.
    let due_ms = now_ms.saturating_add(delay_ms).max(schedule.lost_ms.saturating_add(vm.spec.restore_wait_ms()));
    let failures = schedule.failures.saturating_add(1);
    vm.set_schedule(Automatic { due_ms: Some(due_ms), failures, max_loss_ms: vm.spec.max_loss_ms, ..schedule });
}

/// Follows a cancelled attempt.
pub(super) fn give_up(vm: &mut Vm) {
    if let Some(schedule) = vm.schedule() {
        vm.set_schedule(Automatic { due_ms: None, ..schedule });
    }
}

/// A node that has returned may have a plan or room.
pub(super) fn retry_now(tx: &mut Transaction<'_>) {
    let is_delayed = |vm: &&Arc<Vm>| vm.schedule().is_some_and(|own| own.failures > 0 && own.due_ms.is_some());
    for vm in Vec::from_iter(tx.state.vms.iter().filter(is_delayed).cloned()) {
        let mut vm = Vm::clone(&vm);
        if let Some(schedule) = vm.schedule() {
            vm.set_schedule(Automatic { failures: 0, ..schedule });
            tx.state.vms.annotate(tx.cx, vm);
        }
    }
}

impl Vm {
    pub(super) fn wants_restore(&self) -> bool {
        self.spec.ha == HaPolicy::Restore && self.runs_after_recovery()
    }

    fn schedule(&self) -> Option<Automatic> {
        self.recovery.as_ref().filter(|record| !record.is_done())?.automatic
    }

    fn set_schedule(&mut self, schedule: Automatic) {
        if let Some(record) = &mut self.recovery {
            Arc::make_mut(record).automatic = Some(schedule);
        }
    }

    /// Its schedule under its present attributes.
    fn next_schedule(&self, node: &Node) -> Automatic {
        let max_loss_ms = self.spec.max_loss_ms;
        let stored = self.schedule();
        let lost_ms = stored.map_or_else(|| node.lost_ms(), |schedule| schedule.lost_ms);
        match stored {
            Some(delayed) if delayed.failures > 0 && delayed.max_loss_ms == max_loss_ms => delayed,
            _ => {
                let due_ms = Some(lost_ms.saturating_add(self.spec.restore_wait_ms()));
                Automatic { lost_ms, due_ms, failures: 0, max_loss_ms }
            }
        }
    }
}
