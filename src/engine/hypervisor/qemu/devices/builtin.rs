//! The devices that every VM has, and the controllers of its CD-ROMs.

use super::{Argument, CHANNEL_FD, plug};
use crate::qemu::{EXEC_SLOTS, files};
use crate::{Address, LaunchSpec};
use blixard_guest::{CHANNEL_NAME_PREFIX, qemu_ga};

const AGENT_ADDRESS: Address = Address::Pci(1);
const CHIPSET_ADDRESS: Address = Address::Pci(31);
/// The id of the balloon.
pub(in crate::qemu) const BALLOON: &str = "balloon";
/// How often a guest reports its memory use.
const BALLOON_STATS_SECONDS: u32 = 5;

pub(super) fn arguments(spec: &LaunchSpec, is_uefi: bool) -> Vec<(Address, Vec<Argument>)> {
    let devices = &spec.devices;
    let device = |slot, model: &str| (Address::Pci(slot), vec![plug(model, Address::Pci(slot))]);
    let is_free = |slot: &u8| devices.list.iter().all(|device| device.address != Address::Pci(*slot));
    // Layout 0 leaves no gap for a missing disk.
    let slots = (if devices.layout == 0 { 2 } else { 4 }..31).filter(is_free);
    let mut list = vec![(AGENT_ADDRESS, agent_ports(spec.has_qemu_ga_port))];
    list.extend(slots.zip(["pvpanic-pci", "virtio-rng-pci"]).map(|(slot, model)| device(slot, model)));
    if devices.layout > 0 {
        let stats = format!("guest-stats-polling-interval={BALLOON_STATS_SECONDS}");
        list.push(device(7, &format!("virtio-balloon-pci,id={BALLOON},free-page-reporting=on,{stats}")));
        // Nothing would wake a guest that suspends to RAM.
        list.push((CHIPSET_ADDRESS, vec![("-global", "ICH9-LPC.disable_s3=1".to_owned())]));
    }
    // One bridge with ACPI hot-plug gives 31 slots. Each PCIe root port would give one, and slow down every boot.
    if devices.layout > 0 || devices.list.iter().any(|device| matches!(device.address, Address::Bridge(_))) {
        // Without the reservations, the firmware leaves no addresses for the devices that are plugged later.
        // OVMF ignores them unless the bridge has a hot-plug controller.
        let controller = if is_uefi { "on" } else { "off" };
        let reservations = "io-reserve=4K,mem-reserve=4M,pref64-reserve=2M";
        list.push(device(16, &format!("pci-bridge,id=bridge,chassis_nr=1,shpc={controller},{reservations}")));
    }
    if devices.list.iter().any(|device| matches!(device.address, Address::Scsi(_))) {
        list.push(device(8, "virtio-scsi-pci,id=scsi"));
    }
    if devices.list.iter().any(|device| matches!(device.address, Address::Usb(_))) {
        list.push(device(11, "qemu-xhci,id=usb-drives"));
    }
    if let Some(id) = &spec.generation_id {
        // The id is not part of saved memory. QEMU gives this one to a guest that it has loaded.
        list.push((Address::Board, vec![plug(&format!("vmgenid,guid={id}"), Address::Board)]));
    }
    list
}

fn agent_ports(with_qemu_ga: bool) -> Vec<Argument> {
    // Port 0 is reserved for a console.
    let ports = 2 + EXEC_SLOTS + usize::from(with_qemu_ga);
    let mut arguments = vec![plug(&format!("virtio-serial-pci,max_ports={ports}"), AGENT_ADDRESS)];
    for number in 0..=EXEC_SLOTS {
        let (id, socket) = match number {
            0 => ("channel".to_owned(), format!("fd={CHANNEL_FD}")),
            _ => (format!("visit{number}"), format!("path={}{number}", files::EXEC_SOCKET)),
        };
        arguments.push(("-chardev", format!("socket,id={id},{socket},server=on,wait=off")));
        arguments.push(("-device", format!("virtserialport,chardev={id},name={CHANNEL_NAME_PREFIX}{number}")));
    }
    if with_qemu_ga {
        let id = files::QEMU_GA;
        arguments.push(("-chardev", format!("socket,id={id},path={id},server=on,wait=off")));
        arguments.push(("-device", format!("virtserialport,id={id},chardev={id},name={}", qemu_ga::PORT_NAME)));
    }
    arguments
}
