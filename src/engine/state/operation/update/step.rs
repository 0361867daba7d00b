//! Takes the steps of running updates. Each is one edit of the VM.

use super::decide::{Step, next_step};
use super::{Phase, Update, UpdateFailure, Verification, abort, predecessors};
use crate::operation::admit::{admit, check_not_read};
use crate::rules::Rules;
use crate::scheduler::vm_placement::place_on_current_node;
use crate::support::message::truncate_message;
use crate::transaction::Transaction;
use crate::vm::change::check_quota;
use crate::vm::version;
use crate::volume::snapshot;
use crate::{
    ActualState, DesiredState, EventKind, NodeId, OperationKind, SnapshotId, SnapshotOrigin, Vm, VmDraft, VmId, VmSpec,
    VmTransition,
};
use blixard_text::Refusal;
use std::sync::Arc;

/// The time for a start until the service runs. The node may have to fetch the image, the guest copies it to its disk,
/// and `after=` waits for five minutes.
const START_TIMEOUT_MS: u64 = 30 * 60_000;
/// Added to the time that checks need by their settings, for a busy node.
const CHECK_MARGIN_MS: u64 = 60_000;
/// An error holds two causes, and must still have room for what the update has done about them.
const CAUSE_BYTES_MAX: usize = 320;
const UNDONE_BYTES_MAX: usize = 200;

/// Takes one step of each update that can. Returns true if there was any.
pub(crate) fn settle_updates(tx: &mut Transaction<'_>) -> bool {
    let mut due = Vec::new();
    for vm in tx.state.vms.updating() {
        if let Some(update) = vm.operations.update()
            && let Some(step) = next_step(tx.state, vm, update)
        {
            due.push((vm.id, update.clone(), step));
        }
    }
    let has_steps = !due.is_empty();
    for (id, update, step) in due {
        let succeeds = step == Step::Accept && !update.is_going_back();
        tx.update_vm(id, |tx, vm| {
            let unchanged = vm.clone();
            take_step(tx, vm, &update, step).unwrap_or_else(|refusal| {
                *vm = unchanged;
                give_up(vm, &update, &refusal.message)
            })
        });
        if succeeds {
            predecessors::expire(tx, id);
        }
    }
    has_steps
}

/// Gives the updates on a node their time again, because nothing was checked while its daemon was down.
pub(crate) fn renew_deadlines(tx: &mut Transaction<'_>, node: NodeId) {
    let on_node = tx.state.vms.updating().filter(|vm| vm.power.node == Some(node));
    for id in Vec::from_iter(on_node.map(|vm| vm.id)) {
        tx.update_vm(id, |tx, vm| {
            let Some(Phase::Verifying(verification)) = vm.operations.update_mut().map(|update| &mut update.phase)
            else {
                return VmTransition::Unchanged;
            };
            verification.has_service = false;
            verification.deadline_ms = tx.cx.now.millis().saturating_add(START_TIMEOUT_MS);
            VmTransition::Bookkeeping
        });
    }
}

fn take_step(tx: &mut Transaction<'_>, vm: &mut VmDraft, update: &Update, step: Step) -> Result<VmTransition, Refusal> {
    match step {
        Step::Stop => {
            set_phase(vm, Phase::Stopping);
            let grace_ms = vm.spec.grace_ms;
            let stopping = vm.stop(grace_ms)?;
            Ok(if stopping == VmTransition::Unchanged { VmTransition::Observed } else { stopping })
        }
        Step::TakeSnapshot => {
            let (prefix, origin) = match update.failure {
                _ if update.is_rollback => ("before-rollback", SnapshotOrigin::Rollback),
                Some(_) => ("failed-update", SnapshotOrigin::Update),
                None => ("before-update", SnapshotOrigin::Update),
            };
            let (id, taking) = snapshot::take_for_update(tx, vm, prefix, origin)?;
            check_quota(tx.state, vm, vm.usage())?;
            set_phase(vm, Phase::Saving(id));
            Ok(taking)
        }
        Step::SavePredecessor(own, other) => save_predecessor(tx, vm, own, other),
        Step::SwitchImage(fallback) => {
            vm.record_image_in_snapshot(tx.state, fallback);
            if tx.rules().records_versions() {
                vm.leave_version(fallback);
            }
            vm.switch_image(tx.state, &update.image);
            if let Some(update) = vm.operations.update_mut() {
                update.fallback = Some(fallback);
            }
            Ok(start_and_verify(tx, vm, None))
        }
        Step::Revert(failed_state) => revert(tx, vm, update, failed_state),
        Step::StartOldVersion(failed_state) if update.was_running || update.is_rollback => {
            Ok(start_and_verify(tx, vm, Some(failed_state)))
        }
        Step::StartOldVersion(failed_state) => {
            Ok(fail(vm, update, &describe_rollback(vm, update, failed_state), tx.rules()))
        }
        Step::AwaitChecks => {
            let deadline_ms = tx.cx.now.millis().saturating_add(check_timeout_ms(&vm.spec));
            if let Phase::Verifying(verification) = update.phase {
                set_phase(vm, Phase::Verifying(Verification { deadline_ms, has_service: true, ..verification }));
            }
            Ok(VmTransition::Bookkeeping)
        }
        Step::Accept => match failed_state(update) {
            Some(_) if update.is_rollback => Ok(finish(vm)),
            Some(failed_state) => Ok(fail(vm, update, &describe_rollback(vm, update, failed_state), tx.rules())),
            None => Ok(succeed(tx, vm, update)),
        },
        Step::Reject(cause) => Ok(reject(vm, update, &cause, tx.rules())),
        Step::Abort(cause) => Ok(give_up(vm, update, &cause)),
        Step::End(reason) => Ok(end(tx, vm, update, &reason)),
    }
}

fn save_predecessor(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    own: SnapshotId,
    other: VmId,
) -> Result<VmTransition, Refusal> {
    let taken = predecessors::take(tx, vm.id, own, other)?;
    if let Some(update) = vm.operations.update_mut()
        && let Some((_, snapshot)) = update.predecessors.iter_mut().find(|(id, _)| *id == other)
    {
        *snapshot = Some(taken);
    }
    Ok(VmTransition::Bookkeeping)
}

fn revert(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    update: &Update,
    failed_state: SnapshotId,
) -> Result<VmTransition, Refusal> {
    let fallback = update.fallback.ok_or_else(|| Refusal::fault("it has no snapshot of the old version"))?;
    admit(tx.state, vm, OperationKind::Revert)?;
    tx.state.volumes.attached_to(vm).try_for_each(|volume| volume.check_usable())?;
    vm.record_image_in_snapshot(tx.state, failed_state);
    set_phase(vm, Phase::Reverting(failed_state));
    let reverting = snapshot::begin_revert(vm, fallback, true);
    if tx.rules().records_versions()
        && let Some(snapshot) = vm.volume.snapshot_mut(fallback)
    {
        snapshot.reverts_settings = true;
        let undone =
            vm.volume.snapshot(fallback).and_then(|snapshot| version::settings_undone_by(vm, tx.state, snapshot));
        if let Some(update) = vm.operations.update_mut() {
            update.undone = undone.map(|undone| truncate_message(&undone, UNDONE_BYTES_MAX));
        }
    }
    Ok(reverting)
}

fn set_phase(vm: &mut VmDraft, phase: Phase) {
    if let Some(update) = vm.operations.update_mut() {
        update.phase = phase;
    }
}

fn failed_state(update: &Update) -> Option<SnapshotId> {
    if let Phase::Verifying(verification) = update.phase { verification.failed_state } else { None }
}

/// The time in which checks come to a result, unless they cannot be made or keep changing theirs.
fn check_timeout_ms(spec: &VmSpec) -> u64 {
    let policy = spec.health_policy();
    let rounds = u64::from(policy.rise) + u64::from(policy.fall);
    let round_ms = policy.every_ms.saturating_add(policy.timeout_ms);
    policy.grace_ms.saturating_add(round_ms.saturating_mul(rounds)).saturating_add(CHECK_MARGIN_MS)
}

fn start_and_verify(tx: &Transaction<'_>, vm: &mut VmDraft, failed_state: Option<SnapshotId>) -> VmTransition {
    let verification = Verification {
        after_generation: vm.power.generation,
        deadline_ms: tx.cx.now.millis().saturating_add(START_TIMEOUT_MS),
        has_service: false,
        failed_state,
    };
    set_phase(vm, Phase::Verifying(verification));
    start(tx, vm)
}

/// Starts the stopped VM. Like a restart, this keeps it on its node even if that is cordoned.
fn start(tx: &Transaction<'_>, vm: &mut VmDraft) -> VmTransition {
    let anywhere = vm.power.start_by_user();
    match place_on_current_node(tx.state, vm) {
        Ok(here) if vm.keeps_allocation() => {
            VmTransition::Changed(vm.start_generation(here.node, &here.reason, false, tx.cx.seq))
        }
        _ => anywhere,
    }
}

fn finish(vm: &mut VmDraft) -> VmTransition {
    vm.operations.end(OperationKind::Update, Ok(()));
    VmTransition::Changed(EventKind::OperationDone(OperationKind::Update))
}

/// Ends the update, and removes the snapshots of earlier ones.
fn succeed(tx: &Transaction<'_>, vm: &mut VmDraft, update: &Update) -> VmTransition {
    let done = finish(vm);
    // The version that it has replaced may have failed, and damaged the data.
    let last_good =
        version::way_back(vm).filter(|_| tx.rules().records_versions()).map(|way_back| way_back.snapshot.id);
    let mut superseded = Vec::new();
    for snapshot in vm.volume.snapshots.iter().filter(|snapshot| snapshot.origin == SnapshotOrigin::Update) {
        let is_needed = [update.fallback, last_good].contains(&Some(snapshot.id));
        let is_of_dependent = snapshot.taken_for.is_some_and(|dependent| tx.state.vms.get(dependent.vm).is_some());
        // One that is being copied stays until the next update.
        if !is_needed && !is_of_dependent && check_not_read(tx.state, vm, Some(snapshot.id)).is_ok() {
            superseded.push(snapshot.id);
        }
    }
    superseded.into_iter().for_each(|id| vm.queue_removal(id));
    done
}

fn reject(vm: &mut VmDraft, update: &Update, cause: &str, rules: Rules) -> VmTransition {
    let cause = truncate_message(cause, CAUSE_BYTES_MAX);
    if let Some(failed_state) = failed_state(update) {
        let rollback = describe_rollback(vm, update, failed_state);
        return fail(vm, update, &format!("{rollback}; the old version fails too: {cause}"), rules);
    }
    // A guest that has not booted has no output of its own.
    let has_booted = vm.power.actual != ActualState::Waiting && vm.power.run.service.is_some();
    let generation = has_booted.then_some(vm.power.generation);
    let failure = UpdateFailure { reason: cause.clone(), generation, fallback: update.fallback };
    vm.operations.last.update_failure = Some(Arc::new(failure));
    if !update.rolls_back {
        return fail(vm, update, &cause, rules);
    }
    if let Some(update) = vm.operations.update_mut() {
        update.failure = Some(cause);
        update.phase = Phase::Stopping;
    }
    VmTransition::Observed
}

fn give_up(vm: &mut VmDraft, update: &Update, cause: &str) -> VmTransition {
    let cause = truncate_message(cause, CAUSE_BYTES_MAX);
    let reason = match (&update.failure, failed_state(update)) {
        (_, Some(failed_state)) => format!("{}; {cause}", describe_rollback(vm, update, failed_state)),
        (Some(failure), None) => format!("{failure}; the rollback has failed too: {cause}"),
        (None, None) => cause.to_string(),
    };
    abort(vm, &reason);
    VmTransition::Observed
}

/// The start comes first, while the VM still has its allocation. The next step then ends the update.
fn end(tx: &Transaction<'_>, vm: &mut VmDraft, update: &Update, reason: &str) -> VmTransition {
    let starts_again = update.was_running && vm.power.desired == DesiredState::Stopped;
    if update.fallback.is_none() && (starts_again || update.takes_settings) && tx.rules().records_versions() {
        undo_pending_settings(tx, vm);
    }
    if !starts_again {
        return fail(vm, update, reason, tx.rules());
    }
    // It tries only once, because an expiry would stop the VM again.
    if let Some(update) = vm.operations.update_mut() {
        update.was_running = false;
    }
    if update.fallback.is_none() {
        // A version that was pending must not get the data without a snapshot.
        vm.return_to_booted_image(tx.state);
    }
    if vm.power.actual == ActualState::Stopped {
        return start(tx, vm);
    }
    match vm.start() {
        Ok(starting) if starting != VmTransition::Unchanged => starting,
        _ => fail(vm, update, reason, tx.rules()),
    }
}

/// For an update that ends before its new version has started. The old image could lose sight of its data under the
/// settings of the new one.
pub(super) fn undo_pending_settings(tx: &Transaction<'_>, vm: &mut VmDraft) {
    if let Some(undone) = vm.return_to_booted_settings(tx.state)
        && let Some(update) = vm.operations.update_mut()
    {
        update.undone = Some(truncate_message(&undone, UNDONE_BYTES_MAX));
    }
}

/// Ends the update, and leaves the VM as it is.
pub(super) fn fail(vm: &mut VmDraft, update: &Update, reason: &str, rules: Rules) -> VmTransition {
    let undone = vm.operations.update().and_then(|now| now.undone.as_ref()).filter(|_| update.fallback.is_none());
    let reason = &match undone {
        Some(undone) => format!("{reason}; its pending settings were taken back, so it has {undone}"),
        None => reason.to_owned(),
    };
    let rejected = vm.operations.last.update_failure.as_ref().and_then(|failure| failure.generation);
    let failure = UpdateFailure { reason: reason.as_str().into(), generation: rejected, fallback: update.fallback };
    vm.operations.last.update_failure = Some(Arc::new(failure));
    let error = match super::fallback(vm, rules) {
        Some(_) if rules.records_versions() && version::way_back(vm).is_some() => {
            format!("{reason}; to go back, write 'rollback' to its ctl")
        }
        Some(snapshot) => {
            format!("{reason}; to go back, write 'revert name={} with-image=yes' to its ctl", snapshot.name)
        }
        None => reason.to_owned(),
    };
    vm.operations.end(OperationKind::Update, Err(&error));
    VmTransition::Changed(EventKind::operation_ended(OperationKind::Update, Err(reason)))
}

fn describe_rollback(vm: &Vm, update: &Update, failed_state: SnapshotId) -> String {
    let cause = update.failure.as_ref().map(|cause| format!("{cause}; ")).unwrap_or_default();
    let settings = update.undone.as_ref().map(|undone| format!(" and to {undone}")).unwrap_or_default();
    let kept = vm.volume.snapshot(failed_state).map_or("", |snapshot| &snapshot.name);
    let state = if update.is_rollback { "newer" } else { "failed" };
    format!(
        "{cause}it was rolled back to image {}{settings}, which has reverted only this VM and its volumes; snapshot \
         {kept} has the {state} state",
        vm.spec.image
    )
}
