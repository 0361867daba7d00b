//! Brings calls up to date with their objects, and deletes the forks of one that has failed.

use super::judge::{Judge, Progress};
use super::{Call, Goal, VmGoal, Watched};
use crate::transaction::Transaction;
use crate::{ActualState, CallId, Command, EventKind, VmSpec, VmTransition};
use blixard_text::Code;
use std::collections::VecDeque;

/// A fork that is older may have been in use for long, while its sibling was hanging.
const ROLLBACK_AGE_MAX_MS: u64 = 15 * 60_000;

/// Judges the calls whose objects have changed. Returns true if that has changed a VM in turn.
pub(super) fn settle_calls(tx: &mut Transaction<'_>, cause: Option<&Command>) -> bool {
    for id in tx.state.calls.affected_by(std::mem::take(&mut tx.cx.changed_vms)) {
        let Some(mut call) = tx.state.calls.unfinished(id) else { continue };
        advance(tx, id, &mut call, cause);
        if tx.state.calls.get(id) != Some(&call) {
            tx.state.calls.store(id, call);
        }
    }
    !tx.cx.changed_vms.is_empty()
}

pub(super) fn advance(tx: &mut Transaction<'_>, id: CallId, call: &mut Call, cause: Option<&Command>) {
    let judge = Judge { state: tx.state, call: id, cause };
    let mut goals = VecDeque::from(std::mem::take(&mut call.goals));
    let mut has_broken_fork = false;
    while let Some(goal) = goals.pop_front() {
        match judge.judge(&goal) {
            Ok(Progress::Pending) => call.expect(goal),
            Ok(Progress::Reached) => {}
            Ok(Progress::ReachedWithWarnings(warnings)) => warnings.into_iter().for_each(|warning| call.warn(warning)),
            Ok(Progress::Next(vm, next)) => goals.push_back(Goal::Vm(vm, next)),
            Err(failure) => {
                // A user who stops or deletes one fork does not mean the others.
                let is_fork = call.forks.iter().any(|fork| Watched::Vm(fork.vm) == goal.watched());
                has_broken_fork |= is_fork && failure.code == Code::Fault;
                call.fail(failure);
            }
        }
    }
    if has_broken_fork {
        roll_back(tx, call);
    }
}

/// Lets the forks expire, with the copies of volumes that were made for them.
fn roll_back(tx: &mut Transaction<'_>, call: &mut Call) {
    let now_ms = tx.cx.now.millis();
    for fork in std::mem::take(&mut call.forks) {
        call.goals.retain(|goal| goal.watched() != Watched::Vm(fork.vm));
        let Ok(vm) = tx.state.vms.existing(fork.vm) else { continue };
        let is_old = now_ms > vm.created.millis().saturating_add(ROLLBACK_AGE_MAX_MS);
        if is_old || vm.spec.is_protected() && !fork.was_protected {
            call.warn(format!("{} stays, because it may be in use", vm.display_name()));
            continue;
        }
        call.expect(Goal::Vm(vm.id, VmGoal::Gone));
        if vm.power.actual != ActualState::Deleting {
            tx.update_vm(vm.id, |_, vm| {
                let spec = VmSpec::clone(&vm.spec);
                vm.spec = VmSpec { expires_ms: Some(1), expire_volumes: Some(true), protect: None, ..spec }.into();
                vm.expires_at_ms = Some(now_ms);
                VmTransition::Changed(EventKind::Set)
            });
        }
    }
}
