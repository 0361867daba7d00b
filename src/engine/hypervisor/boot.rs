//! How a VM boots: directly into a kernel, or through firmware from its disks.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

use crate::block::VarStore;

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

/// The firmware that boots a disk or a CD-ROM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirmwareBoot {
    /// None selects SeaBIOS.
    pub uefi_vars: Option<VarStore>,
    pub has_secure_boot: bool,
    /// The CD-ROMs are tried before the disk.
    pub prefers_cdrom: bool,
    /// The first disk was blank at the launch, so a CD-ROM's "Press any key" may be answered until the guest writes.
    pub has_blank_disk: bool,
}

/// A boot that has found no system, while the VM keeps running so that its user can look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootWarning {
    /// UEFI waits in its shell or its menu.
    NoUefiLoader,
    /// The BIOS has started a boot sector that loads nothing, as an unfinished installation leaves it.
    IdleBootSector,
}

impl BootWarning {
    pub const ALL: [BootWarning; 2] = [BootWarning::NoUefiLoader, BootWarning::IdleBootSector];

    pub fn message(self) -> &'static str {
        match self {
            BootWarning::NoUefiLoader => {
                "no bootable device: UEFI found no boot loader, and waits on the console; start the loader there, as \
                 with 'fs0:\\EFI\\NAME\\grubx64.efi' or the menu's 'Boot From File'; if the console says 'Access Denied', \
                 Secure Boot has refused the loader's signature, as Debian's firmware does with Microsoft's of 2023: \
                 stop the VM, set secure-boot=no, and copy /usr/share/OVMF/OVMF_VARS_4M.fd to its efivars; if the disk \
                 needs a BIOS, set firmware=bios"
            }
            BootWarning::IdleBootSector => {
                "no bootable device: the disk has partitions, but its boot sector loads no system; to run an installer \
                 again, set boot-order=cdrom,disk and restart the VM; if the disk needs UEFI, set firmware=uefi"
            }
        }
    }
}
