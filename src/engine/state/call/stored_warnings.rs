//! The warnings that a call stores: under earlier rules all of them, and now only those of a verb that has waited for
//! its VM. Logs with those calls must replay to the same state, so these texts and their conditions are frozen.
//!
//! The table of losses has a row for each. A new warning belongs only there.

use super::Call;
use crate::operation::update;
use crate::vm::pending::needs_restart_for;
use crate::{HealthState, OperationKind, Snapshot, SpecChanges, State, Vm, VmSpec, VmVerb};

/// Warns of the side effects that an accepted verb has on this VM, which is as it was before.
pub(super) fn warn_of_losses(call: &mut Call, state: &State, vm: &Vm, verb: &VmVerb) {
    let mut texts = Vec::from_iter(revert_without_image(vm, verb));
    if let VmVerb::Set { name, changes } = verb {
        texts.extend(first_rules(vm, changes));
        texts.extend(dropped_items(vm, changes));
        if state.rules().warns_of_lost_settings() {
            texts.extend(lost_file_options(vm, changes));
            texts.extend(old_name_in_use(state, vm, name.as_deref(), |_| true));
        }
    }
    texts.into_iter().for_each(|text| call.warn(text));
}

pub fn first_rules(old: &Vm, changes: &SpecChanges) -> Vec<String> {
    let mut texts = Vec::new();
    for (attribute, was_open) in [("allow", old.spec.allow.is_empty()), ("egress", old.spec.egress.is_empty())] {
        if was_open && changes.edits_list(attribute) {
            texts.push(format!("{} had no {attribute}= rule, so all that is not listed is now blocked", old.label()));
        }
    }
    texts
}

pub fn dropped_items(old: &Vm, changes: &SpecChanges) -> Vec<String> {
    let mut texts = Vec::new();
    for (attribute, items) in changes.dropped_items(&old.spec) {
        let (label, items) = (old.label(), items.join(", "));
        texts.push(format!("{attribute}= of {label} drops {items}; {attribute}+= adds to the list"));
    }
    texts
}

/// A user who sends a file again easily leaves out its mode, its owner and `:rw`.
pub fn lost_file_options(vm: &Vm, changes: &SpecChanges) -> Vec<String> {
    let mut texts = Vec::new();
    for new in changes.service.files.iter().flatten().filter(|file| !file.place.has_options()) {
        let old = vm.spec.service.files.iter().find(|old| old.place.path == new.place.path);
        if let Some(old) = old.filter(|old| old.place.has_options()) {
            texts.push(format!("file={} of {} loses its options; give them again to keep them", old.place, vm.label()));
        }
    }
    texts
}

/// Names only the VMs of the same owner, because the caller may not know the others.
pub fn old_name_in_use(
    state: &State,
    old: &Vm,
    new_name: Option<&str>,
    may_name: impl Fn(&Vm) -> bool,
) -> Option<String> {
    let old_name = old.name.as_deref()?;
    if new_name? == old_name {
        return None;
    }
    let mut dependents = Vec::new();
    for other in state.vms.iter().filter(|other| other.owner == old.owner) {
        let starts_after = other.spec.service.after.iter().any(|name| name == old_name);
        let depends = starts_after || other.spec.vm_rules().any(|rule| rule.name == old_name);
        if depends && may_name(other) {
            dependents.push(other.label());
        }
    }
    if dependents.is_empty() {
        return None;
    }
    Some(format!("after= or egress= of {} still has the old name '{old_name}'", dependents.join(", ")))
}

pub fn revert_without_image(old: &Vm, verb: &VmVerb) -> Option<String> {
    let VmVerb::Revert { name, with_image: false } = verb else { return None };
    let saved = old.snapshot_named(name).ok().and_then(Snapshot::image)?;
    if saved == old.spec.image {
        return None;
    }
    Some(format!(
        "{} keeps image={}, but the snapshot's data is from '{saved}'; with-image=yes reverts both",
        old.label(),
        old.spec.image
    ))
}

/// Another version of a service may convert the copy's data at its first start.
pub fn copy_with_other_image(copy: &Vm, verb: &VmVerb) -> Option<String> {
    let saved = copy.boot.last_image()?;
    if saved == copy.spec.image {
        return None;
    }
    let other_way = match verb {
        VmVerb::Clone { .. } => ", or clone with --with-image (with-image=yes)",
        _ => "",
    };
    Some(format!(
        "{} has image={}, but its data is from '{saved}'; to run that, set image={saved} before its first \
         start{other_way}",
        copy.label(),
        copy.spec.image
    ))
}

pub fn unsaved_hostdevs(vm: &Vm) -> Vec<String> {
    let text = |name| format!("a disk that hostdev {name} gives to {} is not in the snapshot", vm.label());
    vm.hostdevs().map(text).collect()
}

/// After a change of the hostdev's `users=`.
pub fn holders_without_right(state: &State, hostdev: &str) -> Vec<String> {
    state.vms.wanting(hostdev).filter_map(|vm| state.unlisted_owner(vm, hostdev)).collect()
}

pub fn hostdevs_of_new_owner(state: &State, vm: &Vm, changes: &SpecChanges) -> Vec<String> {
    if changes.owner.is_none() {
        return Vec::new();
    }
    vm.devices.staying_hostdevs().filter_map(|name| state.unlisted_owner(vm, name)).collect()
}

pub fn ambiguous_mounts(state: &State, vm: &Vm, changes: &SpecChanges) -> Vec<String> {
    changes.service.mounts.iter().flatten().filter_map(|mount| state.ambiguous_mount(vm, mount)).collect()
}

pub fn needs_restart(state: &State, vm: &Vm) -> Option<String> {
    let pending = needs_restart_for(vm, state.rules())?;
    Some(format!("{} needs a restart for {pending}", vm.label()))
}

pub fn is_updating(vm: &Vm) -> bool {
    vm.operations.has(OperationKind::Update)
}

pub fn unchecked_update(vm: &Vm) -> Option<String> {
    if !is_updating(vm) || !vm.spec.checks.is_empty() {
        return None;
    }
    Some(format!("{} has no check=, so the update only knows whether its process keeps running", vm.label()))
}

/// For a VM whose update has been accepted, and has not restarted it yet.
pub(crate) fn update_with_settings(state: &State, vm: &Vm) -> Option<String> {
    let running = VmSpec { image: vm.spec.image.clone(), ..vm.effective_spec().clone() };
    let pending = running.pending_changes(&vm.spec, state.rules())?;
    Some(format!("the update of {} also applies {pending}, which a rollback keeps", vm.label()))
}

pub fn failed_update(vm: &Vm) -> Option<String> {
    if is_updating(vm) || vm.health() == Some(HealthState::Healthy) {
        return None;
    }
    let failure = vm.operations.last.update_failure.as_ref()?;
    let snapshot = update::fallback_by_image(vm)?;
    Some(format!(
        "{} has nothing newer, but its last update has failed: {}; to go back, revert it to snapshot {} with its image",
        vm.label(),
        failure.reason,
        snapshot.name
    ))
}
