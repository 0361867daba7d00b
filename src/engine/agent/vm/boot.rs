//! What a VM boots from on this host: its kernel or disk image, its CD-ROM, and its pinned machine type.

use crate::AgentShared;
use crate::volumes::Volumes;
use blixard_engine::storage::blobs;
use blixard_engine_hypervisor::{Boot, BootImage, FirmwareBoot, HypervisorError, ImageFormat, KernelBoot, LaunchSpec};
use blixard_engine_state::{DiskFormat, DiskImage, Firmware, State, Vm};
use blixard_engine_volumes::Companion;
use std::path::PathBuf;
use std::sync::Arc;

/// The image that a start uses.
pub(crate) enum BootSource {
    /// The kernel image of this name.
    Kernel(String),
    /// An imported image.
    Disk(Arc<DiskImage>, Firmware),
}

impl BootSource {
    pub(crate) fn of(vm: &Vm) -> BootSource {
        match &vm.boot {
            Some(image) => BootSource::Disk(image.clone(), vm.spec.firmware.unwrap_or(image.firmware)),
            None => BootSource::Kernel(vm.spec.image.clone()),
        }
    }

    /// How the hypervisor boots the VM, with the image attached.
    pub(crate) async fn resolve(&self, shared: &AgentShared, vm: &Vm) -> Result<Boot, HypervisorError> {
        match self {
            BootSource::Kernel(name) => {
                let image = shared.images.read(name).await?;
                Ok(Boot::Kernel(KernelBoot { kernel: image.kernel, initrd: image.initrd, cmdline: image.cmdline }))
            }
            BootSource::Disk(image, firmware) => {
                let format = match image.format {
                    DiskFormat::Qcow2 => ImageFormat::Qcow2,
                    DiskFormat::Raw => ImageFormat::Raw,
                    DiskFormat::Iso => ImageFormat::Iso,
                };
                let image = Some(BootImage { path: image_path(shared, image), format });
                let volume =
                    shared.volumes.locate(vm).map_err(|error| HypervisorError::Transient(error.to_string()))?;
                let uefi_vars = (*firmware == Firmware::Uefi).then(|| volume.companion_path(Companion::UefiVars));
                Ok(Boot::Firmware { firmware: FirmwareBoot { image, uefi_vars } })
            }
        }
    }
}

/// The file of an imported image on this host.
fn image_path(shared: &AgentShared, image: &DiskImage) -> PathBuf {
    blobs::path(&shared.options.data_dir, &image.sha256)
}

/// The file of the VM's `cdrom=`.
pub(super) fn cdrom_path(shared: &AgentShared, state: &State, vm: &Vm) -> Result<Option<PathBuf>, HypervisorError> {
    let Some(name) = &vm.spec.cdrom else { return Ok(None) };
    match state.images.named(name).and_then(|image| image.disk.as_ref()) {
        Some(image) => Ok(Some(image_path(shared, image))),
        None => Err(HypervisorError::Permanent(format!("the CD-ROM image '{name}' was not found: set cdrom= again"))),
    }
}

/// Enters the VM's volume and its machine type. `newest` is the hypervisor's newest machine type.
pub(super) async fn attach_volume(
    volumes: &Volumes,
    vm: &Vm,
    newest: Option<String>,
    machine: &mut LaunchSpec,
) -> Result<(), HypervisorError> {
    if !vm.is_diskless() {
        let source = volumes.activate(vm, machine.is_incoming).await?;
        machine.disk = Some(source.active);
        machine.layers = source.frozen;
        if let Boot::Firmware { firmware } = &mut machine.boot {
            firmware.image.take_if(|image| image.format != ImageFormat::Iso && !source.uses_image);
        }
    }
    if let Some(newest) = newest.filter(|_| !machine.is_incoming) {
        let failed = |error| format!("cannot create its machine-type file: {error}; fix that, then start the vm");
        let pinned = volumes.pin_machine_type(vm, newest).await;
        machine.machine_type = Some(pinned.map_err(failed).map_err(HypervisorError::Transient)?);
    }
    Ok(())
}
