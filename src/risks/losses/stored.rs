//! The rules whose texts the state machine words, because calls stored them under earlier rules.

use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::call::stored_warnings as texts;
use blixard_engine_state::hostdev::HostdevVerb;
use blixard_engine_state::{AccessTarget, Command, Vm, VmId, VmVerb};

fn warnings(texts: impl IntoIterator<Item = String>) -> Vec<Warning> {
    texts.into_iter().map(Warning::without_remedy).collect()
}

pub(super) fn first_rule(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, VmVerb::Set { changes, .. })) = write.vm_verb() else { return Vec::new() };
    warnings(texts::first_rules(old, changes))
}

pub(super) fn replaced_list(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, VmVerb::Set { changes, .. })) = write.vm_verb() else { return Vec::new() };
    warnings(texts::dropped_items(old, changes))
}

pub(super) fn lost_file_options(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, VmVerb::Set { changes, .. })) = write.vm_verb() else { return Vec::new() };
    warnings(texts::lost_file_options(old, changes))
}

pub(super) fn old_name_in_use(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, VmVerb::Set { name, .. })) = write.vm_verb() else { return Vec::new() };
    let may_name = |other: &Vm| write.may_see(AccessTarget::Vm(other.id));
    warnings(texts::old_name_in_use(write.after, old, name.as_deref(), may_name))
}

pub(super) fn data_of_other_image(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, verb)) = write.vm_verb() else { return Vec::new() };
    match write.created.and_then(|id| write.after.vms.get(VmId(id))) {
        Some(copy) => warnings(texts::copy_with_other_image(copy, verb)),
        None => warnings(texts::revert_without_image(old, verb)),
    }
}

pub(super) fn unsaved_hostdevs(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Snapshot { .. } | VmVerb::SnapshotMemory { .. })) = write.applied_vm_verb() else {
        return Vec::new();
    };
    warnings(texts::unsaved_hostdevs(vm))
}

pub(super) fn unlisted_owners(write: &Write<'_>) -> Vec<Warning> {
    if let Command::Hostdev { name, verb: HostdevVerb::Set { .. } } = write.command {
        return warnings(texts::holders_without_right(write.after, name));
    }
    let Some((vm, VmVerb::Set { changes, .. })) = write.applied_vm_verb() else { return Vec::new() };
    warnings(texts::hostdevs_of_new_owner(write.after, vm, changes))
}

pub(super) fn ambiguous_mounts(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Set { changes, .. })) = write.applied_vm_verb() else { return Vec::new() };
    warnings(texts::ambiguous_mounts(write.after, vm, changes))
}

pub(super) fn needs_restart(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Set { .. })) = write.applied_vm_verb() else { return Vec::new() };
    warnings(texts::needs_restart(write.after, vm))
}

pub(super) fn unchecked_update(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Update { .. })) = write.applied_vm_verb() else { return Vec::new() };
    warnings(texts::unchecked_update(vm))
}
