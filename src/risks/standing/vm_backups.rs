//! The risks of a VM that plans do not save as its owner expects. They name no plan, because a confined user sees none.

use crate::warning::Warning;
use blixard_engine_state::{ActualState, State, Vm};

/// A plan keeps its record of a VM until its first run without that VM.
pub(super) fn was_saved(vm: &Vm) -> bool {
    vm.recovery.has_left_plan() || vm.recovery.last_backup_ms().is_some()
}

pub(super) fn no_longer_saved(state: &State, vm: &Vm) -> Option<Warning> {
    if vm.power.actual() == ActualState::Deleting || state.is_disposable(vm) || is_selected(state, vm) {
        return None;
    }
    Some(Warning::new("a plan has saved it, and none saves it any longer", "add it to the vms= or the tag= of a plan"))
}

pub(super) fn unsaved_volumes(state: &State, vm: &Vm) -> Option<Warning> {
    let wants_backups = state.volumes.attached_to(vm).any(|volume| !volume.settings.skips_backups);
    if !wants_backups || !is_selected(state, vm) {
        return None;
    }
    Some(Warning::new(
        "its plan cannot save its volumes, because it has no first disk",
        "set disk=, or give the volumes backup=no",
    ))
}

fn is_selected(state: &State, vm: &Vm) -> bool {
    state.plans.iter().any(|plan| plan.selects(state, vm))
}
