//! The devices of a VM, at the addresses where its guest finds them.

mod mac;

pub use mac::Mac;

use crate::{DiskFormat, Vm};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The layout of new VMs. `apply` uses it, so a higher one needs new rules.
pub const LAYOUT_LATEST: u8 = 1;

/// The devices that a VM runs with, or will next start with if it is not running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Devices {
    /// The version of the hardware that the guest sees. Each change that a guest could notice takes a new number.
    pub layout: u8,
    pub list: Box<[Device]>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub address: Address,
    pub kind: DeviceKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Address {
    /// A slot of the root bus.
    Pci(u8),
    /// A port of the board's controller.
    Sata(u8),
    /// A target of the virtio-scsi controller.
    Scsi(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    /// The VM's volume.
    Disk,
    Nic {
        mac: Mac,
    },
    /// The cloud-init seed.
    Seed,
    Cdrom {
        image: Arc<str>,
    },
}

impl Device {
    /// Unique within the VM.
    pub fn name(&self) -> String {
        let (Address::Pci(number) | Address::Sata(number) | Address::Scsi(number)) = self.address;
        match self.kind {
            DeviceKind::Disk => "disk".to_owned(),
            DeviceKind::Nic { .. } => "net".to_owned(),
            DeviceKind::Seed => "seed".to_owned(),
            DeviceKind::Cdrom { .. } => format!("cdrom{number}"),
        }
    }
}

impl Devices {
    /// Slot 1 and the two slots after the NIC have the devices that every VM gets. Layout 0 leaves no gaps.
    fn of(vm: &Vm, mac: Mac) -> Devices {
        let spec = vm.effective_spec();
        let layout = spec.hardware.unwrap_or_default();
        let nic_slot = if layout == 0 && vm.is_diskless() { 2 } else { 3 };
        let pci = |slot, kind| Device { address: Address::Pci(slot), kind };
        let iso = vm.boot.as_ref().filter(|image| image.format == DiskFormat::Iso).map(|_| spec.image.as_str());
        // Cloud kernels have no SATA driver, and an installer may have none for virtio.
        let cdrom_address = if layout == 0 || iso.is_some() { Address::Sata } else { Address::Scsi };
        let cdrom = |(image, port): (&str, u8)| Device {
            address: cdrom_address(port),
            kind: DeviceKind::Cdrom { image: image.into() },
        };
        let mut list = Vec::new();
        list.extend(spec.disk_bytes.map(|_| pci(2, DeviceKind::Disk)));
        list.push(pci(nic_slot, DeviceKind::Nic { mac }));
        list.extend(vm.boot.as_ref().map(|_| pci(nic_slot + 3, DeviceKind::Seed)));
        list.extend(iso.into_iter().chain(spec.cdrom.as_deref()).zip(0..).map(cdrom));
        Devices { layout, list: list.into() }
    }
}

impl Vm {
    pub fn devices(&self) -> Arc<Devices> {
        self.devices.clone().unwrap_or_else(|| Arc::new(Devices::of(self, self.mac())))
    }

    /// The MAC address of its first NIC. Only `set mac=` changes it.
    pub fn mac(&self) -> Mac {
        let stored = self.devices.iter().flat_map(|devices| &devices.list).find_map(|device| match device.kind {
            DeviceKind::Nic { mac } => Some(mac),
            _ => None,
        });
        self.spec.mac.or(stored).unwrap_or_else(|| Mac::under_older_rules(self.id))
    }

    /// Makes the stored devices follow the spec.
    pub(super) fn store_devices(&mut self, mac: Mac) {
        let devices = Devices::of(self, mac);
        if self.devices.as_deref() != Some(&devices) {
            self.devices = Some(Arc::new(devices));
        }
    }
}
