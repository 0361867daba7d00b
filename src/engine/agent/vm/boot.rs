//! How a VM boots on this host: its kernel or firmware, its CPU, and its pinned machine type.

use super::start_error::StartError;
use crate::AgentShared;
use crate::images::ContainerNeeds;
use crate::volumes::Volumes;
use crate::volumes::launch::read_disk_start;
use blixard_engine_adapters::JobBootImage;
use blixard_engine_hypervisor::{
    Boot, CpuSpec, DeviceKind, FirmwareBoot, Hypervisor, HypervisorError, KernelBoot, LaunchSpec, VarStore,
};
use blixard_engine_state::vm::device::BootOrder;
use blixard_engine_state::vm::needs_supervisor;
use blixard_engine_state::{Firmware, State, Vm};
use blixard_engine_volumes::Companion;

pub(super) async fn resolve(shared: &AgentShared, vm: &Vm) -> Result<Boot, StartError> {
    let Some(image) = vm.boot.image().filter(|_| vm.boot.has_firmware()) else {
        let image = if vm.boot.is_container() {
            container_kernel(shared, vm).await
        } else {
            shared.images.read(&vm.spec.image).await
        };
        let JobBootImage { kernel, initrd, cmdline } = image.map_err(StartError::ReadKernel)?;
        return Ok(Boot::Kernel(KernelBoot { kernel, initrd, cmdline }));
    };
    let volume = shared.volumes.locate(&vm.disk()).map_err(StartError::LocateDisk)?;
    let is_uefi = vm.spec.firmware.unwrap_or(image.firmware) == Firmware::Uefi;
    let uefi_vars = is_uefi.then(|| VarStore::File(volume.companion_path(Companion::UefiVars)));
    Ok(Boot::Firmware {
        firmware: FirmwareBoot {
            uefi_vars,
            has_secure_boot: vm.spec.has_secure_boot(),
            prefers_cdrom: vm.spec.boot_order == Some(BootOrder::CdromFirst),
            has_blank_disk: false,
        },
    })
}

/// Sets `has_blank_disk` for a UEFI boot with a CD-ROM. The VM's volume must be active.
pub(super) async fn detect_blank_disk(volumes: &Volumes, vm: &Vm, machine: &mut LaunchSpec) {
    let has_cdrom = machine.devices.list.iter().any(|device| matches!(device.kind, DeviceKind::Cdrom(Some(_))));
    let Boot::Firmware { firmware } = &mut machine.boot else { return };
    if !has_cdrom || firmware.uefi_vars.is_none() || machine.is_incoming {
        return;
    }
    if machine.devices.has_host_pci() {
        // The system may be installed on a passed disk.
        return;
    }
    match read_disk_start(volumes, vm).await {
        Ok(start) => firmware.has_blank_disk = start.iter().all(|byte| *byte == 0),
        Err(error) => blixard_util::warn!(vm = %vm.id, %error, "cannot read the disk, so no key is pressed for its CD"),
    }
}

async fn container_kernel(shared: &AgentShared, vm: &Vm) -> Result<JobBootImage, HypervisorError> {
    let needs = if vm.boot.first_image().is_some() {
        ContainerNeeds::ImageChange
    } else if needs_supervisor(vm) {
        ContainerNeeds::Settings
    } else {
        ContainerNeeds::Image
    };
    let mut kernel = shared.images.for_container(needs).await?;
    if let Some(name) = &vm.name {
        kernel.cmdline += &format!(" blixard.host={name}");
    }
    // Only the agent of an image `tiny` from 0.7.0 or earlier needs this.
    kernel.cmdline += " blixard.service";
    Ok(kernel)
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
