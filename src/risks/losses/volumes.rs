//! What the deletion or the detachment of a volume takes away.

use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_engine_state::vm::device::DeviceVerb;
use blixard_engine_state::{AccessTarget, Command, VmVerb, VolumeVerb};

pub(super) fn part_of_snapshots(write: &Write<'_>) -> Vec<Warning> {
    let Command::Volume { volume, verb: VolumeVerb::Delete, .. } = write.command else { return Vec::new() };
    let Some(volume) = write.before.volumes.get(*volume) else { return Vec::new() };
    let mut snapshots = Vec::new();
    for layer in volume.layers.iter().filter(|layer| !layer.is_temporary) {
        if let Some(vm) = layer.vm.and_then(|id| write.before.vms.get(id))
            && let Some(snapshot) = vm.volume.snapshot(layer.id)
            && write.may_see(AccessTarget::Vm(vm.id))
        {
            snapshots.push(format!("{}/{}", vm.label(), snapshot.name));
        }
    }
    if snapshots.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "this also deletes the part of volume {} in {}, so no revert or clone brings its data back",
        volume.name,
        the("snapshot", snapshots)
    ))]
}

/// With `force=yes`, the user has asked to skip the check.
pub(super) fn unchecked_detach(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Device(DeviceVerb::Detach { volume, force: false }))) = write.vm_verb() else {
        return Vec::new();
    };
    let is_attached = write.before.volumes.attached_to(vm).any(|attached| *attached.name == **volume);
    if !is_attached || !vm.power.is_running() || vm.power.is_guest_ready() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("Blixard's agent does not run in {}, so nothing checks that volume {volume} is unmounted", vm.label()),
        "if it is still mounted, the data that the guest has not yet written is lost",
    )]
}
