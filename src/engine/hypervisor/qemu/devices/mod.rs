//! QEMU's arguments for each kind of device. `layout-N.txt` has the hardware that guests see.

pub(super) mod builtin;
pub(super) mod disk;
pub(super) mod flash;
mod host_pci;
mod media;
pub(super) mod nic;
pub(super) mod rbd;

use super::Accelerator;
use crate::{Address, BlockSource, Boot, Device, DeviceKind, HypervisorError, LaunchSpec};
use std::path::Path;

const LAYOUT_MAX: u8 = 3;
const USB_ADDRESS: Address = Address::Pci(10);

pub(super) const KERNEL_FD: u32 = 3;
pub(super) const INITRD_FD: u32 = 4;
/// The listening socket of the guest agent's channel.
pub(super) const CHANNEL_FD: u32 = 5;
/// The descriptors for devices' read-only files. A POSIX shell opens them, and knows only single digits.
const DEVICE_FDS: std::ops::Range<u32> = 6..9;
/// The connection to the TPM emulator.
pub(super) const TPM_FD: u32 = 9;

/// A QEMU option and its value.
type Argument = (&'static str, String);

/// Refuses hardware that this release cannot build.
pub(super) fn check(spec: &LaunchSpec) -> Result<(), HypervisorError> {
    let layout = spec.devices.layout;
    if layout <= LAYOUT_MAX && spec.devices.list.iter().filter_map(read_only_file).count() <= DEVICE_FDS.len() {
        return Ok(());
    }
    Err(HypervisorError::Permanent(format!("this node cannot build the VM's devices (layout {layout}): upgrade it")))
}

pub(super) fn arguments(spec: &LaunchSpec, accelerator: Accelerator) -> Vec<Argument> {
    let mut devices = builtin::arguments(spec, flash::uefi_vars(spec).is_some());
    for (device, fd) in with_fds(spec) {
        let mut arguments = Vec::from_iter(read_only_file(device).map(|_| ("-add-fd", format!("fd={fd},set={fd}"))));
        arguments.extend(of_device(device, fd, accelerator, spec));
        devices.push((device.address, arguments));
    }
    devices.sort_by_key(|(address, _)| *address);
    devices.into_iter().flat_map(|(_, arguments)| arguments).collect()
}

/// `fd` has its read-only file, if it has one.
pub(super) fn of_device(device: &Device, fd: u32, accelerator: Accelerator, spec: &LaunchSpec) -> Vec<Argument> {
    match &device.kind {
        DeviceKind::Disk(source) | DeviceKind::Volume { source, .. } => disk::arguments(device, source, fd, spec),
        DeviceKind::Nic(card) => nic::arguments(device, card, accelerator, spec),
        DeviceKind::Seed(_) => media::seed(device, fd),
        DeviceKind::Cdrom(iso) => media::cdrom(device, iso.as_ref().map(|_| fd)),
        // The board's PS/2 keyboard and mouse stay, for kernels without USB. Viewers arrive through the monitor.
        DeviceKind::Display => vec![
            plug("VGA", device.address),
            plug("qemu-xhci", USB_ADDRESS),
            plug("usb-tablet", Address::Board),
            // Viewers ask for exclusive access by default. QEMU's other policies then drop them, or all others.
            ("-vnc", "none,share=ignore".to_owned()),
        ],
        DeviceKind::Tpm(_) => vec![
            ("-chardev", format!("socket,id=tpm,fd={TPM_FD}")),
            ("-tpmdev", "emulator,id=tpm,chardev=tpm".to_owned()),
            plug("tpm-crb,tpmdev=tpm", device.address),
        ],
        DeviceKind::UsbController => vec![plug("qemu-xhci", device.address)],
        DeviceKind::HostPci(functions) => host_pci::arguments(device.address, functions),
    }
}

/// QEMU's id of the device in a slot of the bridge.
pub(super) fn slot_id(slot: u8) -> String {
    format!("slot{slot}")
}

/// The `-machine` properties that the devices need.
pub(super) fn machine_properties(spec: &LaunchSpec) -> String {
    let has_sata = spec.devices.list.iter().any(|device| matches!(device.address, Address::Sata(_)));
    let flash = if flash::uefi_vars(spec).is_some() { ",pflash0=uefi-code,pflash1=uefi-vars" } else { "" };
    format!("sata={}{flash}", if has_sata { "on" } else { "off" })
}

/// The read-only files that QEMU inherits, with their descriptors. Its user may be unable to reach them by path.
pub(super) fn inherited_files(spec: &LaunchSpec) -> Vec<(u32, &Path)> {
    let mut files = match &spec.boot {
        Boot::Kernel(boot) => vec![(KERNEL_FD, boot.kernel.as_path()), (INITRD_FD, boot.initrd.as_path())],
        Boot::Firmware { .. } => Vec::new(),
    };
    files.extend(spec.template.as_deref().map(|path| (template_fd(spec), path)));
    files.extend(with_fds(spec).filter_map(|(device, fd)| Some((fd, read_only_file(device)?))));
    files
}

/// No VM has both a kernel and a TPM.
pub(super) fn template_fd(spec: &LaunchSpec) -> u32 {
    if spec.boot.firmware().is_some() { KERNEL_FD } else { TPM_FD }
}

/// Each device with the next free descriptor, which it takes if it has a read-only file.
fn with_fds(spec: &LaunchSpec) -> impl Iterator<Item = (&Device, u32)> {
    spec.devices.list.iter().scan(DEVICE_FDS.start, |next, device| {
        let fd = *next;
        *next += u32::from(read_only_file(device).is_some());
        Some((device, fd))
    })
}

fn read_only_file(device: &Device) -> Option<&Path> {
    match &device.kind {
        DeviceKind::Disk(BlockSource::Qcow2(chain)) => Some(&chain.image.as_ref()?.path),
        DeviceKind::Seed(path) | DeviceKind::Cdrom(Some(path)) => Some(path),
        DeviceKind::Cdrom(None)
        | DeviceKind::Disk(BlockSource::Rbd(_))
        | DeviceKind::Nic(_)
        | DeviceKind::Volume { .. }
        | DeviceKind::Display
        | DeviceKind::UsbController
        | DeviceKind::HostPci(_)
        | DeviceKind::Tpm(_) => None,
    }
}

fn plug(device: &str, address: Address) -> Argument {
    match address {
        Address::Pci(slot) => ("-device", format!("{device},addr={slot:#x}")),
        Address::Bridge(slot) => ("-device", format!("{device},id={},bus=bridge,addr={slot:#x}", slot_id(slot))),
        Address::Board => ("-device", device.to_owned()),
        Address::Sata(port) => ("-device", format!("{device},bus=ide.{port}")),
        Address::Scsi(target) => ("-device", format!("{device},bus=scsi.0,scsi-id={target}")),
        Address::Usb(port) => ("-device", format!("{device},bus=usb-drive{port}.0")),
    }
}
