//! The devices of a VM, at the addresses where its guest finds them.

mod mac;
pub(super) mod nic;
pub(super) mod plug;
pub(super) mod verb;

pub use mac::Mac;
pub use nic::{FIRST_NIC, FURTHER_NICS_MAX, NicSpec, VmNic};
pub use plug::{DeviceChange, Plug, PlugPhase, Plugged};
pub use verb::DeviceVerb;

use crate::rules::{RULES_CALLS, RULES_VOLUME_LIFECYCLE, RULES_VOLUMES};
use crate::support::keyword_enum::words;
use crate::{CONTAINER_KERNEL, ENTRY_FORMAT_MIN, Firmware, Vm, VmDraft};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The layout of new VMs. `apply` uses it, so a higher one needs new rules.
pub const LAYOUT_LATEST: u8 = 3;
/// This many volumes with all their snapshots stay within QEMU's limit of open files.
pub const ATTACHED_VOLUMES_MAX: usize = 16;

words!(
    Display: "display" {
        None = "none",
        Vnc = "vnc",
    }
);

words!(
    DiskBus: "disk bus" {
        Virtio = "virtio",
        Sata = "sata",
    }
);

words!(
    NicModel: "NIC model" {
        Virtio = "virtio",
        E1000e = "e1000e",
    }
);

words!(
    BootOrder: "boot order" {
        DiskFirst = "disk,cdrom",
        CdromFirst = "cdrom,disk",
    }
);

/// The devices that a VM runs with, or will next start with if it is not running, apart from its [`Plug`]s.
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
    /// A fixed place on the board.
    Board,
    /// A port of the CD-ROMs' USB controller.
    Usb(u8),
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
    /// None is an empty drive.
    Cdrom {
        image: Option<Arc<str>>,
    },
    /// A VGA card and a tablet.
    Display,
    Tpm,
}

impl Device {
    /// Unique within the VM.
    pub fn name(&self) -> String {
        let number = match self.address {
            Address::Sata(number) | Address::Scsi(number) | Address::Usb(number) => number,
            Address::Pci(_) | Address::Board => 0,
        };
        match self.kind {
            DeviceKind::Disk => "disk".to_owned(),
            DeviceKind::Nic { .. } => FIRST_NIC.to_owned(),
            DeviceKind::Display => "display".to_owned(),
            DeviceKind::Tpm => "tpm".to_owned(),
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
        let nic_slot = if layout == 0 && vm.spec.is_diskless() { 2 } else { 3 };
        let pci = |slot, kind| Device { address: Address::Pci(slot), kind };
        let is_sata = spec.disk_bus() == DiskBus::Sata;
        let iso = vm.boot.own_iso(spec);
        let media = u8::from(iso.is_some()) + u8::from(spec.cdrom.is_some());
        let drives = media.max(vm.boot.has_iso_image().into()).max(if vm.power.is_active() {
            vm.power.run.cdrom_drives
        } else {
            0
        });
        let cdrom = |port: u8| {
            let image = iso.filter(|_| port == 0).or(spec.cdrom.as_deref().filter(|_| port + 1 == drives));
            Device { address: cdrom_address(vm, port), kind: DeviceKind::Cdrom { image: image.map(Arc::from) } }
        };
        let disk_address = if is_sata { Address::Sata(2) } else { Address::Pci(2) };
        let mut list = Vec::new();
        list.extend(spec.disk_bytes.map(|_| Device { address: disk_address, kind: DeviceKind::Disk }));
        list.push(pci(nic_slot, DeviceKind::Nic { mac }));
        list.extend(vm.boot.has_firmware().then(|| pci(nic_slot + 3, DeviceKind::Seed)));
        list.extend((0..drives).map(cdrom));
        // In System Management Mode, which Secure Boot needs, Debian 13's GRUB hangs without a VGA card.
        list.extend((spec.has_display() || spec.has_secure_boot()).then(|| pci(9, DeviceKind::Display)));
        list.extend(spec.has_tpm().then_some(Device { address: Address::Board, kind: DeviceKind::Tpm }));
        Devices { layout, list: list.into() }
    }
}

fn cdrom_address(vm: &Vm, port: u8) -> Address {
    let spec = vm.effective_spec();
    let layout = spec.hardware.unwrap_or_default();
    let may_lack_virtio = vm.boot.has_iso_image() || spec.disk_bus() == DiskBus::Sata || spec.is_windows();
    if layout > 0 && !may_lack_virtio {
        // Cloud kernels have no other driver.
        return Address::Scsi(port);
    }
    if layout > 1 && spec.firmware == Some(Firmware::Uefi) {
        // OVMF reads a SATA drive without DMA. QEMU deadlocks if it pauses the guest during such a read.
        return Address::Usb(port);
    }
    Address::Sata(port)
}

/// The rules that a value of `hardware=` needs.
pub(super) fn layout_since(layout: Option<u8>) -> u8 {
    match layout {
        None => ENTRY_FORMAT_MIN,
        Some(0 | 1) => RULES_VOLUMES,
        Some(2) => RULES_VOLUME_LIFECYCLE,
        Some(3..) => RULES_CALLS,
    }
}

/// The part of a VM that has its virtual hardware.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmDevices {
    /// The devices that cannot be hot-plugged. None under older rules; see [`Vm::devices()`].
    pub(crate) fixed: Option<Arc<Devices>>,
    /// Ordered by slot.
    pub(crate) plugs: Vec<Plug>,
}

impl VmDevices {
    pub fn fixed(&self) -> Option<&Devices> {
        self.fixed.as_deref()
    }

    pub fn plugs(&self) -> &[Plug] {
        &self.plugs
    }
}

impl Vm {
    pub fn devices(&self) -> Arc<Devices> {
        self.devices.fixed.clone().unwrap_or_else(|| Arc::new(Devices::of(self, self.mac())))
    }

    /// The MAC address of its first NIC. Only `set mac=` changes it.
    pub fn mac(&self) -> Mac {
        let stored = self.devices.fixed.iter().flat_map(|devices| &devices.list).find_map(|device| match device.kind {
            DeviceKind::Nic { mac } => Some(mac),
            _ => None,
        });
        self.spec.mac.or(stored).unwrap_or_else(|| Mac::under_older_rules(self.id))
    }
}

impl VmDraft {
    /// Makes the stored devices follow the spec.
    pub(super) fn store_devices(&mut self, mac: Mac) {
        let devices = Devices::of(self, mac);
        if self.devices.fixed.as_deref() != Some(&devices) {
            self.devices.fixed = Some(Arc::new(devices));
        }
    }
}

/// True if it has a port for qemu-guest-agent and a generation ID. They would only slow the boot of `tiny` and of
/// containers, which always run Blixard's own agent.
pub fn has_foreign_guest_devices(vm: &Vm) -> bool {
    let spec = vm.effective_spec();
    spec.hardware >= Some(3) && !vm.boot.is_container() && spec.image != CONTAINER_KERNEL
}
