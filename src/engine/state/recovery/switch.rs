//! The entry that commits a recovery: the VM gets its new disks and its new node, and the old disks are kept.

use super::kept::{Cause, keep_disk, keep_in_place, stem_for_first_disk};
use super::stranded::runs_after_recovery;
use super::{Outcome, Recovery, Unsaved};
use crate::operation::write::UNREPORTED;
use crate::support::message::{ERROR_BYTES_MAX, EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::vm::Retries;
use crate::volume::named::settle::store_volume;
use crate::{
    ActualState, Contents, DesiredState, EventKind, NamedVolume, Node, OperationKind, VmDraft, VmId, VmTransition,
};
use blixard_text::Refusal;
use std::sync::Arc;

/// They are part of the state. The target's log has all.
const SKIPPED_MAX: usize = 8;

pub(super) fn switch(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    recovery: &Recovery,
    skipped: &[String],
) -> Result<VmTransition, Refusal> {
    let lost = tx.state.nodes.existing(recovery.from)?;
    let should_run = runs_after_recovery(vm);
    vm.operations.end(OperationKind::Recover, Ok(()));
    let mut kept = Vec::new();
    if recovery.has_first_disk() {
        kept.extend(replace_first_disk(tx, vm, recovery, &lost));
    } else if vm.power.node == Some(lost.id) {
        vm.operations.fail_write(UNREPORTED);
    }
    for volume in Vec::from_iter(recovery.volumes(tx.state).cloned()) {
        kept.extend(replace_volume(tx, vm, volume, recovery, &lost));
    }
    if !recovery.lost.is_empty() {
        // Saved memory would have a cache that is newer than the disks.
        vm.forbid_wake();
        vm.power.resume = None;
        vm.volume.renew_generation_id(tx);
    }

    let mut skipped =
        Vec::from_iter(skipped.iter().take(SKIPPED_MAX).map(|text| truncate_message(text, ERROR_BYTES_MAX)));
    if let Some(backup) = &recovery.backup {
        if vm.recovery.has_abandoned(backup) {
            skipped
                .push(format!("its own history, of which no backup is left: {}", backup.describe_abandoned()).into());
        }
        vm.recovery.abandon_after(backup, tx.cx.now.millis());
    }
    vm.recovery
        .set_outcome(&lost, Outcome::Done { at_ms: tx.cx.now.millis(), backup: recovery.backup.clone(), skipped });
    let mut summary = lost.name.clone();
    if !kept.is_empty() {
        summary = format!("{summary}; kept volumes: {}", kept.join(", "));
    }
    leave_lost_node(vm, recovery, &lost, should_run);
    Ok(VmTransition::Changed(EventKind::Recovered(truncate_message(&summary, EVENT_MESSAGE_BYTES_MAX))))
}

/// Starts a VM that [`switch`] has left waiting. Storing the switch has freed the reservation, which the start takes.
pub(super) fn start_after_switch(tx: &mut Transaction<'_>, id: VmId) {
    tx.update_vm(id, |_, vm| {
        if vm.power.actual == ActualState::Waiting { VmTransition::Start } else { VmTransition::Unchanged }
    });
}

/// Returns the name of the kept volume.
fn replace_first_disk(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    recovery: &Recovery,
    lost: &Node,
) -> Option<Arc<str>> {
    // The volume that it was returning to still has the data, and must not share its files with a second one.
    let is_returning = vm.operations.has(OperationKind::UndoRecovery);
    let kept = if is_returning {
        None
    } else {
        keep_disk(tx, vm, &vm.disk(), &stem_for_first_disk(vm), lost, Cause::Recovery)
    };
    let cause = "the VM was recovered from a backup";
    vm.abandon_operations(cause);
    vm.forget_snapshots(cause);
    vm.volume.id = recovery.new_id(vm.volume.id);
    vm.volume.contents = Contents::Present;
    vm.volume.found_as = None;
    vm.volume.is_self_contained = true;
    vm.volume.is_unfinished_clone = false;
    vm.boot.outdate_last_boot(tx.rules());
    kept
}

/// The volume stays the same to its users and its backups. Returns the name under which its old data is kept.
fn replace_volume(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    mut volume: NamedVolume,
    recovery: &Recovery,
    lost: &Node,
) -> Option<Arc<str>> {
    let is_saved = recovery.backup.as_ref().is_some_and(|backup| backup.has(&volume));
    if !is_saved && recovery.choices.unsaved != Some(Unsaved::Empty) {
        let id = volume.id;
        let name = keep_in_place(tx, vm, volume, lost);
        vm.devices.plugs.retain(|plug| plug.volume() != Some(id));
        return Some(name);
    }
    let kept = keep_disk(tx, vm, &volume.disk(tx.state), &volume.name, lost, Cause::Recovery);
    volume.node = Some(recovery.target);
    volume.copy = recovery.new_id(volume.copy);
    volume.contents = Contents::Present;
    volume.found_as = None;
    volume.layers.clear();
    volume.work = None;
    volume.error = None;
    volume.written_seq = tx.cx.seq;
    volume.failed_write = None;
    store_volume(tx, volume, Some(EventKind::Recovered(lost.name.as_str().into())));
    kept
}

/// The VM has no process, and waits for its start if it should run.
fn leave_lost_node(vm: &mut VmDraft, recovery: &Recovery, lost: &Node, should_run: bool) {
    let reason = format!("it was recovered there from node '{}'", lost.name);
    if !should_run {
        vm.power.desired = DesiredState::Stopped;
    } else if vm.power.desired != DesiredState::Paused {
        vm.power.desired = DesiredState::Running;
    }
    vm.enter_waiting(&reason);
    if !vm.spec.is_diskless() {
        vm.power.node = Some(recovery.target);
    }
    if !should_run {
        vm.ended();
    }
    // Unlike a failover, it starts in the order of `after=`.
    vm.power.retries = Retries::default();
    vm.power.error = None;
}
