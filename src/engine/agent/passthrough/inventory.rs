//! This host's devices, as the replicated state lists them.

use blixard_engine_host::passthrough::{Root, pci, usb};
use blixard_engine_state::hostdev::{Bus, HOST_DEVICES_MAX, HostDevice};

/// USB devices come first, so that hundreds of virtual functions do not displace them.
pub(super) fn scan() -> Vec<HostDevice> {
    let root = Root::of_host();
    let mut devices = Vec::from_iter(usb::devices(&root).iter().map(of_usb));
    devices.extend(pci::functions(&root).into_iter().map(of_pci));
    devices.truncate(HOST_DEVICES_MAX);
    devices
}

pub(super) fn of_usb(device: &usb::Device) -> HostDevice {
    HostDevice {
        bus: Bus::Usb,
        address: device.port.clone(),
        id: device.id.clone(),
        serial: device.serial.clone(),
        iommu_group: None,
        driver: device.driver.clone(),
        description: device.description.clone(),
    }
}

fn of_pci(function: pci::Function) -> HostDevice {
    let pci::Function { identity: pci::Identity { address, id, serial }, iommu_group, driver, description } = function;
    HostDevice { bus: Bus::Pci, address, id, serial, iommu_group, driver, description }
}
