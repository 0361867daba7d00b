//! The devices that a node reports, and the selectors that choose among them.

use crate::support::keyword_enum::words;
use blixard_text::Refusal;
use blixard_text::attrs::quote;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The most devices in one node's report.
pub const HOST_DEVICES_MAX: usize = 256;
/// The most characters in each text of a device.
pub const HOST_DEVICE_TEXT_MAX: usize = 64;

words!(
    Bus: "bus" {
        Usb = "usb",
        Pci = "pci",
    }
);

/// One USB device or PCI function that a node has. Hubs and bridges are left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDevice {
    pub bus: Bus,
    /// A PCI address such as `0000:01:00.0`, or a USB port such as `1-2.3`.
    pub address: String,
    /// The vendor and the product, such as `10c4:ea60`.
    pub id: String,
    pub serial: Option<String>,
    pub iommu_group: Option<u32>,
    pub driver: Option<String>,
    pub description: String,
}

/// Selects the USB device that has all the given values. At least one is given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsbMatch {
    pub id: Option<String>,
    /// In the form of [`HostDevice::serial_word`].
    pub serial: Option<String>,
    pub port: Option<String>,
}

/// The identity that a PCI function had when it was named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PciFunction {
    pub address: String,
    pub id: String,
    pub serial: Option<String>,
}

/// A hostdev's device on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    Usb(UsbMatch),
    /// A whole IOMMU group, sorted by address.
    Pci(Vec<PciFunction>),
}

pub(super) fn is_device_text(text: &str) -> bool {
    text.len() <= HOST_DEVICE_TEXT_MAX && text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
}

impl HostDevice {
    /// Its serial number with `_` for each space, as udev writes it.
    pub fn serial_word(&self) -> Option<String> {
        self.serial.as_ref().map(|serial| serial.replace(' ', "_"))
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let mut texts =
            [&self.address, &self.id, &self.description].into_iter().chain(&self.serial).chain(&self.driver);
        if texts.all(|text| is_device_text(text)) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid device: each of its texts may have {HOST_DEVICE_TEXT_MAX} printable ASCII characters"
        )))
    }
}

impl UsbMatch {
    pub fn matches(&self, device: &HostDevice) -> bool {
        device.bus == Bus::Usb
            && self.id.as_ref().is_none_or(|id| *id == device.id)
            && self.port.as_ref().is_none_or(|port| *port == device.address)
            && (self.serial.is_none() || self.serial == device.serial_word())
    }

    /// The given values, each with its attribute.
    pub fn attributes(&self) -> impl Iterator<Item = (&'static str, &str)> {
        // The serial comes last, because it may contain any separator.
        let all = [("usb", &self.id), ("port", &self.port), ("serial", &self.serial)];
        all.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)))
    }

    /// True if the two share a value, and no value tells them apart.
    fn overlaps(&self, other: &UsbMatch) -> bool {
        let mut shares_value = false;
        for pair in [(&self.id, &other.id), (&self.port, &other.port), (&self.serial, &other.serial)] {
            let (Some(own), Some(others)) = pair else { continue };
            if own != others {
                return false;
            }
            shares_value = true;
        }
        shares_value
    }
}

impl PciFunction {
    /// Whether the device still has this identity. A device that is bound to vfio-pci shows no serial.
    pub fn is(&self, device: &HostDevice) -> bool {
        let has_other_serial = self.serial.is_some() && device.serial.is_some() && self.serial != device.serial;
        device.bus == Bus::Pci && self.address == device.address && self.id == device.id && !has_other_serial
    }
}

impl Selector {
    pub fn bus(&self) -> Bus {
        match self {
            Selector::Usb(_) => Bus::Usb,
            Selector::Pci(_) => Bus::Pci,
        }
    }

    /// A PCI function counts by its address, whatever its identity.
    pub fn selects(&self, device: &HostDevice) -> bool {
        match self {
            Selector::Usb(wanted) => wanted.matches(device),
            Selector::Pci(_) => device.bus == Bus::Pci && self.function_at(&device.address).is_some(),
        }
    }

    pub(super) fn function_at(&self, address: &str) -> Option<&PciFunction> {
        let Selector::Pci(functions) = self else { return None };
        functions.iter().find(|function| function.address == address)
    }

    /// True if both name one device, whatever the node has now.
    pub(super) fn overlaps(&self, other: &Selector) -> bool {
        match (self, other) {
            (Selector::Usb(own), Selector::Usb(others)) => own.overlaps(others),
            (Selector::Pci(own), _) => own.iter().any(|function| other.function_at(&function.address).is_some()),
            (Selector::Usb(_), Selector::Pci(_)) => false,
        }
    }
}

/// Its attributes, such as `usb=10c4:ea60 port=1-2`.
impl fmt::Display for UsbMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = Vec::from_iter(self.attributes().map(|(key, value)| format!("{key}={}", quote(value))));
        f.write_str(&words.join(" "))
    }
}

/// For a PCI group, all its addresses.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selector::Usb(wanted) => wanted.fmt(f),
            Selector::Pci(functions) => {
                let addresses = Vec::from_iter(functions.iter().map(|function| function.address.as_str()));
                write!(f, "pci={}", addresses.join(","))
            }
        }
    }
}
