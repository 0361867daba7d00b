//! A VM's recovery from a lost node, in its view and its `status`.

use crate::core::views::{owned, strings, word_list};
use blixard_api::view::{self, RecoveryState};
use blixard_engine_state::recovery::{Outcome, SavedBackup};
use blixard_engine_state::{NamedVolume, OperationKind, State, Vm};
use blixard_text::{duration, kv::KeyValues, time::rfc3339};

/// Leaves out the kept volumes, which change without the VM.
pub(crate) fn add_to_view(view: &mut view::Vm, state: &State, vm: &Vm) {
    view.lineage = vm.recovery.lineage();
    let Some(record) = vm.recovery.record() else { return };
    let wall = state.clocks.wall();
    view.recovery_from = Some(record.node_name.to_string());
    if let Some(recovery) = vm.operations.recovery() {
        view.recovery = Some(RecoveryState::Running);
        let operation = vm.operations.get(OperationKind::Recover);
        view.recovery_error = owned(operation.and_then(|operation| operation.problem.as_deref()));
        add_backup(view, recovery.backup.as_ref());
        return;
    }
    match &record.outcome {
        Outcome::Pending => view.recovery = Some(RecoveryState::Waiting),
        Outcome::Failed(reason) => {
            view.recovery = Some(RecoveryState::Failed);
            view.recovery_error = Some(reason.to_string());
        }
        Outcome::Done { at_ms, backup, skipped } => {
            view.recovery = Some(RecoveryState::Done);
            view.recovered = Some(rfc3339(*at_ms));
            view.recovery_backup_age = backup.as_ref().map(|backup| age(backup, wall.wall_ms(*at_ms)));
            view.recovery_skipped = strings(skipped);
            add_backup(view, backup.as_ref());
            return;
        }
    }
    let due_ms = record.automatic.and_then(|automatic| automatic.due_ms);
    view.recovery_due = due_ms.map(|due_ms| rfc3339(wall.wall_ms(due_ms)));
}

fn add_backup(view: &mut view::Vm, backup: Option<&SavedBackup>) {
    let Some(backup) = backup else { return };
    view.recovery_backup = Some(backup.name.clone());
    view.recovery_plan = Some(backup.plan.clone());
    view.recovery_backup_time = Some(rfc3339(backup.taken_ms));
}

pub(crate) fn age(backup: &SavedBackup, now_ms: u64) -> String {
    duration::print_rounded(now_ms.saturating_sub(backup.taken_ms))
}

pub(super) fn kept_volumes(state: &State, vm: &Vm) -> Vec<String> {
    strings(state.kept_volumes(vm).map(|volume| &volume.name))
}

/// Those of its last recovery.
pub(crate) fn last_kept_volumes(state: &State, vm: &Vm) -> Vec<String> {
    let Some(Outcome::Done { at_ms, .. }) = vm.recovery.record().map(|record| &record.outcome) else {
        return Vec::new();
    };
    let is_last = |volume: &&NamedVolume| volume.kept.as_ref().is_some_and(|kept| kept.at_ms == *at_ms);
    strings(state.kept_volumes(vm).filter(is_last).map(|volume| &volume.name))
}

pub(super) fn add_status_lines(text: KeyValues, view: &view::Vm) -> KeyValues {
    text.optional_line("recovery", view.recovery.as_ref())
        .optional_line("recovery-from", view.recovery_from.as_ref())
        .optional_line("recovery-due", view.recovery_due.as_ref())
        .optional_line("recovered", view.recovered.as_ref())
        .optional_line("recovery-backup", view.recovery_backup.as_ref())
        .optional_line("recovery-plan", view.recovery_plan.as_ref())
        .optional_line("recovery-backup-time", view.recovery_backup_time.as_ref())
        .optional_line("recovery-backup-age", view.recovery_backup_age.as_ref())
        .optional_line(
            "recovery-skipped",
            (!view.recovery_skipped.is_empty()).then(|| view.recovery_skipped.join("; ")),
        )
        .optional_line("recovery-error", view.recovery_error.as_ref())
        .optional_line("recovery-kept", word_list(&view.recovery_kept))
        .optional_line("kept-volumes", word_list(&view.kept_volumes))
}
