//! How a VM boots on this host: its kernel or firmware, its CPU, and its pinned machine type.

use crate::AgentShared;
use crate::images::ContainerNeeds;
use crate::volumes::Volumes;
use blixard_engine_adapters::JobBootImage;
use blixard_engine_hypervisor::{Boot, CpuSpec, FirmwareBoot, Hypervisor, HypervisorError, KernelBoot, VarStore};
use blixard_engine_state::rules::RULES_VOLUME_LIFECYCLE;
use blixard_engine_state::vm::device::BootOrder;
use blixard_engine_state::{Firmware, State, Vm};
use blixard_engine_volumes::Companion;

pub(super) async fn resolve(shared: &AgentShared, vm: &Vm) -> Result<Boot, HypervisorError> {
    let Some(image) = vm.boot.as_ref().filter(|_| vm.has_firmware()) else {
        let image = if vm.is_container() {
            container_kernel(shared, vm).await?
        } else {
            shared.images.read(&vm.spec.image).await?
        };
        return Ok(Boot::Kernel(KernelBoot { kernel: image.kernel, initrd: image.initrd, cmdline: image.cmdline }));
    };
    let volume = shared.volumes.locate(&vm.disk()).map_err(|error| HypervisorError::Transient(error.to_string()))?;
    let is_uefi = vm.spec.firmware.unwrap_or(image.firmware) == Firmware::Uefi;
    let uefi_vars = is_uefi.then(|| VarStore::File(volume.companion_path(Companion::UefiVars)));
    Ok(Boot::Firmware {
        firmware: FirmwareBoot {
            uefi_vars,
            has_secure_boot: vm.spec.has_secure_boot(),
            prefers_cdrom: vm.spec.boot_order == Some(BootOrder::CdromFirst),
        },
    })
}

async fn container_kernel(shared: &AgentShared, vm: &Vm) -> Result<JobBootImage, HypervisorError> {
    let needs = if vm.first_image.is_some() {
        ContainerNeeds::ImageChange
    } else if vm.needs_supervisor() {
        ContainerNeeds::Settings
    } else {
        ContainerNeeds::Image
    };
    let mut kernel = shared.images.for_container(needs).await?;
    if let Some(name) = &vm.name {
        kernel.cmdline += &format!(" blixard.host={name}");
    }
    if shared.engine.state().rules() >= RULES_VOLUME_LIFECYCLE {
        kernel.cmdline += " blixard.service";
    }
    Ok(kernel)
}

/// `newest` is the hypervisor's newest machine type. The VM's volume must be active.
pub(super) async fn machine_type(volumes: &Volumes, vm: &Vm, newest: String) -> Result<String, HypervisorError> {
    let failed = |error| format!("cannot create its machine-type file: {error}; fix that, then start the vm");
    volumes.pin_machine_type(vm, newest).await.map_err(failed).map_err(HypervisorError::Transient)
}

pub(super) fn cpu(hypervisor: &dyn Hypervisor, state: &State, vm: &Vm) -> Option<CpuSpec> {
    let mut cpu = hypervisor.cpu(vm.spec.cpu_model.as_deref())?;
    if cpu.model == CpuSpec::BASELINE {
        for node in state.nodes.iter().filter(|node| node.platform.accelerator == cpu.accelerator) {
            cpu.features = cpu.features.shared_with(&node.platform.cpu_features);
        }
    }
    Some(cpu)
}
