//! The filters that compare a VM's virtual hardware and storage with a node's platform.

use super::filter_reason::FilterReason;
use crate::{Node, Platform, Vm};

/// Why the VM cannot boot on the node.
pub(super) fn boot_mismatch<'v>(node: &Node, vm: &'v Vm) -> Option<FilterReason<'v>> {
    let Platform { machine_types, cpu_models, shared_storage, .. } = &*node.platform;
    if vm.volume.shared_storage.is_some() && vm.volume.shared_storage != *shared_storage {
        return Some(FilterReason::SharedStorage);
    }
    if let Some(model) = vm.spec.cpu_model.as_ref().filter(|model| !cpu_models.contains(model)) {
        return Some(FilterReason::CpuModel(model));
    }
    // The pin is a file that moves with a root or shared disk. On its own node, an operator may have removed it.
    let moves_pin =
        (vm.boot.is_some() || vm.volume.shared_storage.is_some()) && vm.disk_node().is_some_and(|at| at != node.id);
    let pinned = &vm.run.hardware.as_ref().filter(|_| moves_pin)?.machine_type;
    (!machine_types.contains(pinned)).then_some(FilterReason::MachineType(pinned))
}

/// Why the running VM cannot continue on the node.
pub(super) fn migration_mismatch<'v>(node: &Node, vm: &'v Vm) -> Option<FilterReason<'v>> {
    let (platform, hardware) = (&node.platform, vm.run.hardware.as_ref()?);
    let has_cpu = match hardware.cpu_features.is_known() && platform.cpu_features.is_known() {
        true => platform.cpu_features.covers(&hardware.cpu_features),
        false => platform.cpu_models.contains(&hardware.cpu_model),
    };
    if platform.accelerator != hardware.accelerator {
        Some(FilterReason::Accelerator(&hardware.accelerator))
    } else if !platform.machine_types.contains(&hardware.machine_type) {
        Some(FilterReason::MachineType(&hardware.machine_type))
    } else if !has_cpu {
        Some(FilterReason::CpuModel(&hardware.cpu_model))
    } else {
        None
    }
}
