//! The devices that every VM has: the guest agent's ports, the panic device and the random number generator.

use super::{Argument, CHANNEL_FD, plug};
use crate::qemu::{EXEC_SLOTS, files};
use crate::{Address, Devices};
use blixard_guest::CHANNEL_NAME_PREFIX;

const AGENT_ADDRESS: Address = Address::Pci(1);

/// In layout 0 they take the lowest slots that the listed devices leave free.
pub(super) fn arguments(devices: &Devices) -> Vec<(Address, Vec<Argument>)> {
    let free = (2..31).map(Address::Pci).filter(|slot| devices.list.iter().all(|device| device.address != *slot));
    let simple = free.zip(["pvpanic-pci", "virtio-rng-pci"]).map(|(slot, model)| (slot, vec![plug(model, slot)]));
    simple.chain([(AGENT_ADDRESS, agent_ports())]).collect()
}

fn agent_ports() -> Vec<Argument> {
    // Port 0 is reserved for a console.
    let mut arguments = vec![plug(&format!("virtio-serial-pci,max_ports={}", 2 + EXEC_SLOTS), AGENT_ADDRESS)];
    for number in 0..=EXEC_SLOTS {
        let (id, socket) = match number {
            0 => ("channel".to_owned(), format!("fd={CHANNEL_FD}")),
            _ => (format!("visit{number}"), format!("path={}{number}", files::EXEC_SOCKET)),
        };
        arguments.push(("-chardev", format!("socket,id={id},{socket},server=on,wait=off")));
        arguments.push(("-device", format!("virtserialport,chardev={id},name={CHANNEL_NAME_PREFIX}{number}")));
    }
    arguments
}
