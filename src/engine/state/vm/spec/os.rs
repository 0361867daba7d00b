//! `os=`, and the attributes whose defaults depend on it.

use super::VmSpec;
use crate::support::keyword_enum::words;
use crate::vm::device::{DiskBus, Display, NicModel};

words!(
    /// `os=`: the kind of system that the virtual hardware is made for.
    Os: "operating system" {
        /// Also any other system with virtio drivers and a clock in UTC.
        Linux = "linux",
        Windows = "windows",
    }
);

impl VmSpec {
    pub fn is_windows(&self) -> bool {
        self.os == Some(Os::Windows)
    }

    pub fn display(&self) -> Display {
        self.display.unwrap_or(if self.is_windows() { Display::Vnc } else { Display::None })
    }

    pub fn has_display(&self) -> bool {
        self.display() == Display::Vnc
    }

    pub fn has_tpm(&self) -> bool {
        self.tpm.unwrap_or(self.is_windows())
    }

    /// The installer of Windows has no virtio drivers.
    pub fn disk_bus(&self) -> DiskBus {
        self.disk_bus.unwrap_or(if self.is_windows() { DiskBus::Sata } else { DiskBus::Virtio })
    }

    pub fn nic_model(&self) -> NicModel {
        self.nic_model.unwrap_or(if self.is_windows() { NicModel::E1000e } else { NicModel::Virtio })
    }
}
