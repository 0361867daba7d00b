//! What the end of a VM, of its sleep or of its saved memory takes away.

use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_engine_state::{AccessTarget, Command, DesiredState, VmVerb};

pub(super) fn deleted_dependency(write: &Write<'_>) -> Vec<Warning> {
    let Command::Vm { vm, verb: VmVerb::Delete | VmVerb::DeleteWithVolumes | VmVerb::ForceDelete { .. }, .. } =
        write.command
    else {
        return Vec::new();
    };
    let Some(name) = write.before.vms.get(*vm).and_then(|vm| vm.name.as_deref()) else { return Vec::new() };
    let mut dependents = Vec::new();
    for other in write.after.vms.depending_on(name) {
        // A forced deletion waits until its VM has stopped.
        let awaits_deletion =
            other.power.desired() == DesiredState::Stopped && write.after.calls.has_deferred_verb(other.id);
        let stays = other.id != *vm && !other.power.is_to_be_deleted() && !awaits_deletion;
        if stays && write.before.predecessor(&other.owner, name).is_some() && write.may_see(AccessTarget::Vm(other.id))
        {
            dependents.push(other.label());
        }
    }
    if dependents.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!("after= or egress= of {} still needs {name}", the("VM", dependents)))]
}

pub(super) fn ended_waking(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Suspend)) = write.vm_verb() else { return Vec::new() };
    if !vm.power.is_asleep() {
        return Vec::new();
    }
    vec![Warning::new(format!("{} was asleep, and clients no longer wake it", vm.label()), "'start' undoes that")]
}

pub(super) fn discarded_memory(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Kill)) = write.vm_verb() else { return Vec::new() };
    if !vm.power.has_suspended_memory() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "this discards the saved memory of {}, with the data that its guest had not yet written",
        vm.label()
    ))]
}
