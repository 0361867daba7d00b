//! The devices of a VM, with the host's resources behind them, and their form in a stored record.

use crate::{BackingImage, BlockSource, DiskIo, ImageFormat, Qcow2Chain};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The name of a VM's first disk.
pub const ROOT_DISK: &str = "disk";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredDevices", into = "StoredDevices")]
pub struct Devices {
    /// The version of the hardware that the guest sees, including the devices that every VM has.
    pub layout: u8,
    pub list: Vec<Device>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Letters and digits, unique within the VM.
    pub name: String,
    pub address: Address,
    pub kind: DeviceKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Address {
    /// A slot of the root bus.
    Pci(u8),
    /// A port of the board's controller.
    Sata(u8),
    /// A target of the virtio-scsi controller.
    Scsi(u8),
    /// A slot of the PCI bridge, where devices can be hot-plugged.
    Bridge(u8),
    /// A fixed place on the board.
    Board,
    /// A port of the CD-ROMs' USB controller.
    Usb(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    Disk(BlockSource),
    Nic(Nic),
    /// The cloud-init seed: a raw, read-only disk.
    Seed(PathBuf),
    /// None is an empty drive.
    Cdrom(Option<PathBuf>),
    /// A further disk.
    Volume {
        serial: String,
        source: BlockSource,
    },
    /// A VGA card and a tablet.
    Display,
    /// The file with its state, which is created at the first launch.
    Tpm(PathBuf),
    /// The controller of one USB device of the host. [`crate::HotPlug::attach_usb`] connects the device.
    UsbController,
    /// The sorted addresses of an IOMMU group of the host, which must be bound to vfio-pci.
    HostPci(Vec<String>),
}

/// A VM's network card.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// The tap device on the host. None selects QEMU's user-mode networking.
    pub tap: Option<String>,
    /// The MAC address, with colons.
    pub mac: String,
    /// The guest's addresses with their prefix lengths, in configuration order.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Default routes, at most one per address family.
    pub gateways: Vec<IpAddr>,
    /// Name servers. Empty without a tap: QEMU's user network announces its own by DHCP.
    #[serde(default)]
    pub dns: Vec<IpAddr>,
    /// DNS search domains.
    #[serde(default)]
    pub search: Vec<String>,
    /// None leaves the guest with 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The queues of a tap that has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u32>,
    /// Otherwise it is virtio.
    #[serde(default)]
    pub is_e1000e: bool,
}

impl Device {
    /// The data of a writable disk.
    pub fn source(&self) -> Option<&BlockSource> {
        if let DeviceKind::Disk(source) | DeviceKind::Volume { source, .. } = &self.kind { Some(source) } else { None }
    }

    pub fn is_on_ceph(&self) -> bool {
        matches!(self.source(), Some(BlockSource::Rbd(_)))
    }
}

impl Devices {
    /// The writable disks that are files, with their names.
    pub fn disks(&self) -> impl Iterator<Item = (&str, &Qcow2Chain)> {
        self.list.iter().filter_map(|device| match device.source()? {
            BlockSource::Qcow2(chain) => Some((device.name.as_str(), chain)),
            BlockSource::Rbd(_) => None,
        })
    }

    /// Such a VM is launched paused, so that its clients can be recorded for fencing before they write.
    pub fn uses_ceph(&self) -> bool {
        self.list.iter().any(Device::is_on_ceph)
    }

    /// The kernel locks all the memory of such a guest, because the device may write anywhere in it.
    pub fn has_host_pci(&self) -> bool {
        self.list.iter().any(|device| matches!(device.kind, DeviceKind::HostPci(_)))
    }

    pub fn disk(&self, name: &str) -> Option<&Qcow2Chain> {
        self.disks().find_map(|(found, chain)| (found == name).then_some(chain))
    }

    pub fn get(&self, name: &str) -> Option<&Device> {
        self.list.iter().find(|device| device.name == name)
    }

    /// The file with the state of the TPM.
    pub fn tpm(&self) -> Option<&Path> {
        self.list.iter().find_map(|device| if let DeviceKind::Tpm(path) = &device.kind { Some(&**path) } else { None })
    }

    /// The first network card.
    pub fn nic(&self) -> Option<&Nic> {
        self.nics().next()
    }

    pub fn nics(&self) -> impl Iterator<Item = &Nic> {
        self.list.iter().filter_map(|device| match &device.kind {
            DeviceKind::Nic(nic) => Some(nic),
            _ => None,
        })
    }

    pub fn tap(&self) -> Option<&str> {
        self.nic()?.tap.as_deref()
    }

    pub fn seed(&self) -> Option<&Path> {
        self.list.iter().find_map(|device| match &device.kind {
            DeviceKind::Seed(path) => Some(path.as_path()),
            _ => None,
        })
    }
}

/// Devices without addresses, as older releases recorded them. QEMU numbered them in the order of its arguments.
#[derive(Debug, Clone, Default)]
pub struct FirstLayout {
    pub disk: Option<Qcow2Chain>,
    pub nic: Option<Nic>,
    pub seed: Option<PathBuf>,
    pub cdroms: Vec<PathBuf>,
}

impl From<FirstLayout> for Devices {
    fn from(parts: FirstLayout) -> Devices {
        let nic_slot = 2 + u8::from(parts.disk.is_some());
        // The panic device and the random number generator lie between.
        let seed_slot = nic_slot + u8::from(parts.nic.is_some()) + 2;
        let pci = |name: &str, slot, kind| Device { name: name.to_owned(), address: Address::Pci(slot), kind };
        let cdrom = |(path, port)| Device {
            name: format!("cdrom{port}"),
            address: Address::Sata(port),
            kind: DeviceKind::Cdrom(Some(path)),
        };
        let mut list = Vec::new();
        list.extend(parts.disk.map(|chain| pci(ROOT_DISK, 2, DeviceKind::Disk(BlockSource::Qcow2(chain)))));
        list.extend(parts.nic.map(|nic| pci("net", nic_slot, DeviceKind::Nic(nic))));
        list.extend(parts.seed.map(|path| pci("seed", seed_slot, DeviceKind::Seed(path))));
        list.extend(parts.cdroms.into_iter().zip(0..).map(cdrom));
        Devices { layout: 0, list }
    }
}

/// The fields after `devices` are only read. They describe a guest that was started before rules 24.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredDevices {
    layout: u8,
    devices: Option<Vec<Device>>,
    #[serde(skip_serializing)]
    disk: Option<PathBuf>,
    #[serde(skip_serializing)]
    nic: Option<Nic>,
    #[serde(skip_serializing)]
    seed: Option<PathBuf>,
    #[serde(skip_serializing)]
    layers: Vec<PathBuf>,
    #[serde(skip_serializing)]
    cdrom: Option<PathBuf>,
    #[serde(skip_serializing)]
    firmware: StoredFirmware,
}

#[derive(Default, Deserialize)]
struct StoredFirmware {
    image: Option<StoredImage>,
}

#[derive(Deserialize)]
#[serde(tag = "format", content = "path", rename_all = "lowercase")]
enum StoredImage {
    Qcow2(PathBuf),
    Raw(PathBuf),
    Iso(PathBuf),
}

impl From<StoredDevices> for Devices {
    fn from(stored: StoredDevices) -> Devices {
        if let Some(list) = stored.devices {
            return Devices { layout: stored.layout, list };
        }
        let (image, iso) = match stored.firmware.image {
            Some(StoredImage::Qcow2(path)) => (Some(BackingImage { path, format: ImageFormat::Qcow2 }), None),
            Some(StoredImage::Raw(path)) => (Some(BackingImage { path, format: ImageFormat::Raw }), None),
            Some(StoredImage::Iso(path)) => (None, Some(path)),
            None => (None, None),
        };
        let disk = stored.disk.map(|active| Qcow2Chain { active, frozen: stored.layers, image, io: DiskIo::default() });
        let cdroms = iso.into_iter().chain(stored.cdrom).collect();
        FirstLayout { disk, nic: stored.nic, seed: stored.seed, cdroms }.into()
    }
}

impl From<Devices> for StoredDevices {
    fn from(devices: Devices) -> StoredDevices {
        StoredDevices { layout: devices.layout, devices: Some(devices.list), ..StoredDevices::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Boot, KernelBoot, LaunchSpec};

    fn read(boot: &str) -> LaunchSpec {
        let rest = r#""vm":7,"generation":2,"uuid":"u","cpus":1,"memory_bytes":268435456,"disk":"/disk",
            "nic":{"tap":"t","mac":"m","addresses":[["10.42.0.7",16]],"gateways":["10.42.0.1"]},
            "run_dir":"/d/vms/7/2","run_as":[5,5],"cgroups":[],"fence":null"#;
        let spec: LaunchSpec = serde_json::from_str(&format!("{{{boot},{rest}}}")).unwrap();
        assert_eq!(serde_json::from_slice::<LaunchSpec>(&serde_json::to_vec(&spec).unwrap()).unwrap(), spec);
        spec
    }

    #[test]
    fn a_record_of_the_first_release_is_read() {
        let spec = read(r#""kernel":"/k","initrd":"/i","cmdline":"quiet""#);
        assert_eq!(
            spec.boot,
            Boot::Kernel(KernelBoot { kernel: "/k".into(), initrd: "/i".into(), cmdline: "quiet".into() })
        );
        assert_eq!(spec.devices.tap(), Some("t"));
        assert_eq!(spec.devices.disk(ROOT_DISK).unwrap().active, Path::new("/disk"));
    }

    #[test]
    fn an_older_record_of_a_firmware_boot_is_read() {
        let boot = r#""firmware":{"image":{"path":"/a","format":"iso"},"uefi_vars":"/v"},"cdrom":"/b","seed":"/s""#;
        let spec = read(boot);
        let names: Vec<_> = spec.devices.list.iter().map(|device| &device.name).collect();
        assert_eq!(names, ["disk", "net", "seed", "cdrom0", "cdrom1"]);
        assert_eq!(spec.boot.firmware().unwrap().uefi_vars, Some(crate::VarStore::File("/v".into())));
        assert!(read(&boot.replace("iso", "raw")).devices.disk(ROOT_DISK).unwrap().image.is_some());
    }
}
