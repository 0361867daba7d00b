//! How a VM boots: directly into a kernel, or through firmware from its disks.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// How a VM boots. It is flattened into the stored record, where the first release kept the fields of [`KernelBoot`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Boot {
    /// The hypervisor loads a kernel.
    Kernel(KernelBoot),
    /// Firmware boots the root disk, or a CD-ROM if the disk is not bootable.
    Firmware { firmware: FirmwareBoot },
}

impl Default for Boot {
    fn default() -> Boot {
        Boot::Kernel(KernelBoot::default())
    }
}

impl Boot {
    /// The firmware's settings, unless a kernel is loaded directly.
    pub fn firmware(&self) -> Option<&FirmwareBoot> {
        match self {
            Boot::Kernel(_) => None,
            Boot::Firmware { firmware } => Some(firmware),
        }
    }
}

/// A kernel image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelBoot {
    /// The uncompressed kernel (PVH ELF) or bzImage.
    pub kernel: PathBuf,
    /// The initial ramdisk.
    pub initrd: PathBuf,
    /// The image's kernel arguments; the hypervisor adds its own.
    pub cmdline: String,
}

/// A disk image or an ISO, and the firmware that boots it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirmwareBoot {
    /// The read-only image. None if the root disk is self-contained.
    pub image: Option<BootImage>,
    /// The UEFI variable store, created at the first launch. None selects SeaBIOS.
    pub uefi_vars: Option<PathBuf>,
}

/// An immutable file that a VM boots from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootImage {
    pub path: PathBuf,
    /// The format is never probed.
    pub format: ImageFormat,
}

/// The format of a [`BootImage`], which also decides how it is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    /// A qcow2 file that backs the root disk.
    Qcow2,
    /// A raw file that backs the root disk.
    Raw,
    /// A CD-ROM.
    Iso,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LaunchSpec;

    #[test]
    fn a_record_of_the_first_release_is_read() {
        let stored = r#"{"vm":7,"generation":2,"uuid":"u","cpus":1,"memory_bytes":268435456,"kernel":"/i/kernel",
            "initrd":"/i/initrd","cmdline":"quiet","disk":"/d/vms/7/disk.qcow2","nic":{"tap":"t","mac":"m",
            "addresses":[["10.42.0.7",16]],"gateways":["10.42.0.1"]},"run_dir":"/d/vms/7/2","run_as":[5,5],
            "cgroups":[],"fence":null}"#;
        let spec: LaunchSpec = serde_json::from_str(stored).unwrap();
        let kernel = KernelBoot { kernel: "/i/kernel".into(), initrd: "/i/initrd".into(), cmdline: "quiet".into() };
        assert_eq!(spec.boot, Boot::Kernel(kernel));
        assert_eq!((spec.cdrom, spec.seed, spec.machine_type), (None, None, None));
    }

    #[test]
    fn a_firmware_boot_survives_in_a_record() {
        let image = Some(BootImage { path: "/d/blobs/0a".into(), format: ImageFormat::Qcow2 });
        let firmware = FirmwareBoot { image, uefi_vars: Some("/d/vms/7/efivars.fd".into()) };
        let spec = LaunchSpec { boot: Boot::Firmware { firmware }, ..LaunchSpec::default() };
        assert_eq!(serde_json::from_slice::<LaunchSpec>(&serde_json::to_vec(&spec).unwrap()).unwrap(), spec);
    }
}
