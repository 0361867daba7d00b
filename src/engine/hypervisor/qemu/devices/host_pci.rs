//! PCI passthrough: the functions of one IOMMU group, behind PCIe root ports.

use super::Argument;
use crate::Address;

/// Each card of the host gets a root port, and its functions stay together: a GPU's driver looks for its sound device
/// beside it.
pub(super) fn arguments(address: Address, functions: &[String]) -> Vec<Argument> {
    let Address::Pci(slot) = address else { return Vec::new() };
    let mut arguments = Vec::new();
    let cards = functions.chunk_by(|one, other| card_of(one) == card_of(other));
    for (port, card) in cards.enumerate() {
        let bus = format!("host{slot}-{port}");
        // Without hot-plug, the guest cannot eject the device.
        let place = format!("chassis={slot},slot={port},addr={slot:#x}.{port},multifunction=on,hotplug=off");
        arguments.push(("-device", format!("pcie-root-port,id={bus},{place}")));
        let multifunction = if card.len() > 1 { "on" } else { "off" };
        // A guest finds no card that lacks function 0, so the functions are renumbered.
        for (number, host) in card.iter().enumerate() {
            let place = format!("bus={bus},addr=0.{number},multifunction={multifunction}");
            arguments.push(("-device", format!("vfio-pci,host={host},{place}")));
        }
    }
    arguments
}

fn card_of(function: &str) -> &str {
    function.split_once('.').map_or(function, |(card, _)| card)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_card_of_a_group_has_a_port_and_begins_with_function_zero() {
        let functions = ["0000:01:00.0", "0000:01:00.1", "0000:02:00.3"].map(str::to_owned);
        let devices = Vec::from_iter(arguments(Address::Pci(17), &functions).into_iter().map(|(_, value)| value));
        assert_eq!(
            devices,
            [
                "pcie-root-port,id=host17-0,chassis=17,slot=0,addr=0x11.0,multifunction=on,hotplug=off",
                "vfio-pci,host=0000:01:00.0,bus=host17-0,addr=0.0,multifunction=on",
                "vfio-pci,host=0000:01:00.1,bus=host17-0,addr=0.1,multifunction=on",
                "pcie-root-port,id=host17-1,chassis=17,slot=1,addr=0x11.1,multifunction=on,hotplug=off",
                "vfio-pci,host=0000:02:00.3,bus=host17-1,addr=0.0,multifunction=off",
            ]
        );
    }
}
