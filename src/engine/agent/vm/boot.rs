//! What a VM boots from on this host: its kernel or disk image, its CD-ROM, and its pinned machine type.

use super::directory::DiskDir;
use crate::AgentShared;
use blixard_engine::storage::blobs;
use blixard_engine_host::disks::Backing;
use blixard_engine_hypervisor::{Boot, BootImage, FirmwareBoot, HypervisorError, ImageFormat, KernelBoot, LaunchSpec};
use blixard_engine_state::{DiskFormat, DiskImage, Firmware, State, Vm};
use blixard_util::atomic_file;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The UEFI variable store, beside the disk.
pub(super) const UEFI_VARS: &str = "efivars.fd";
/// The versioned machine type of the VM's first start, beside the disk.
pub(super) const MACHINE_TYPE: &str = "machine-type";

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

    /// The image that a new root disk is an overlay of.
    pub(crate) fn backing(&self) -> Option<Backing> {
        let BootSource::Disk(image, _) = self else { return None };
        // QEMU ignores this name; the blob sweep and an operator's tools read it. It is relative so that the data
        // directory can move.
        let name = format!("../../blobs/{}", image.sha256);
        (image.format != DiskFormat::Iso).then(|| Backing { name, format: image.format.to_string() })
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
                let dir = DiskDir::locate(shared, vm).map_err(HypervisorError::Transient)?;
                let uefi_vars = (*firmware == Firmware::Uefi).then(|| dir.path.join(UEFI_VARS));
                Ok(Boot::Firmware { firmware: FirmwareBoot { image, uefi_vars } })
            }
        }
    }
}

/// The file of an imported image on this host.
pub(super) fn image_path(shared: &AgentShared, image: &DiskImage) -> PathBuf {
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

/// Makes the backing chain match the disk. A disk that was written back is self-contained: the image must not show
/// through its holes.
pub(super) fn match_backing(shared: &AgentShared, machine: &mut LaunchSpec) -> Result<(), HypervisorError> {
    let Some(disk) = machine.layers.first().or(machine.disk.as_ref()) else { return Ok(()) };
    let is_overlay = shared.host.disks.is_overlay(disk).map_err(|error| HypervisorError::Transient(error.0))?;
    let is_backing = |image: &BootImage| image.format != ImageFormat::Iso;
    match &mut machine.boot {
        Boot::Firmware { firmware } if firmware.image.as_ref().is_some_and(is_backing) => {
            firmware.image.take_if(|_| !is_overlay);
            Ok(())
        }
        _ if is_overlay => Err(HypervisorError::Permanent(format!(
            "the disk {} names a backing file, and the VM has no disk image: flatten it with qemu-img convert",
            disk.display()
        ))),
        _ => Ok(()),
    }
}

/// The machine type of the VM's first start, so that a QEMU upgrade does not change its virtual hardware.
pub(super) fn pin_machine_type(shared: &AgentShared, dir: &Path) -> io::Result<Option<String>> {
    let Some(newest) = shared.hypervisor.machine_type() else { return Ok(None) };
    let path = dir.join(MACHINE_TYPE);
    match std::fs::read_to_string(&path) {
        Ok(pinned) if !pinned.trim().is_empty() => return Ok(Some(pinned.trim().to_owned())),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    atomic_file::replace(&path, 0o644, format!("{newest}\n").as_bytes())?;
    Ok(Some(newest))
}
