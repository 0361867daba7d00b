//! The verbs of hostdevs, and the syntax in which an admin names a device.

use super::device::{HOST_DEVICE_TEXT_MAX, Selector, UsbMatch, is_device_text};
use blixard_text::attrs::{quote, shown};
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostdevVerb {
    New {
        devices: Vec<DeviceRequest>,
        users: Vec<String>,
    },
    /// Gives it a device on a further node, or replaces the one that it has there.
    Add(DeviceRequest),
    Remove {
        node: String,
    },
    Set {
        users: Vec<String>,
    },
    Delete,
    /// A line of a spec file. It creates the hostdev, or replaces all its attributes, but renews no PCI identity.
    Define {
        devices: Vec<DeviceRequest>,
        users: Vec<String>,
    },
}

/// A device on a node, as an admin names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRequest {
    pub node: String,
    pub choice: DeviceChoice,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceChoice {
    Usb(UsbMatch),
    /// The full address of any function of the IOMMU group.
    Pci(String),
}

impl DeviceChoice {
    /// Parses `usb=`, `port=`, `serial=` and `pci=`, whose values the function gives.
    pub fn parse<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Result<DeviceChoice, Refusal> {
        let usb = UsbMatch {
            id: value("usb").map(parse_usb_id).transpose()?,
            serial: value("serial").map(parse_serial).transpose()?,
            port: value("port").map(parse_usb_port).transpose()?,
        };
        let has_usb = usb != UsbMatch::default();
        match value("pci") {
            Some(_) if has_usb => {
                Err(Refusal::invalid("invalid pci=: usb=, serial= and port= are for USB; give one kind"))
            }
            Some(address) => parse_pci_address(address).map(DeviceChoice::Pci),
            None if has_usb => Ok(DeviceChoice::Usb(usb)),
            None => Err(Refusal::invalid(
                "invalid device: give usb=VENDOR:PRODUCT, serial=, port= or pci=ADDRESS from nodes/NAME/hostdevs",
            )),
        }
    }

    fn attributes(&self) -> Vec<(&'static str, &str)> {
        match self {
            DeviceChoice::Usb(wanted) => wanted.attributes().collect(),
            DeviceChoice::Pci(address) => vec![("pci", address)],
        }
    }

    /// Checks that it is in the form that [`DeviceChoice::parse`] gives.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if DeviceChoice::parse(|key| value_in(&self.attributes(), key))? == *self {
            return Ok(());
        }
        Err(Refusal::invalid("invalid device: its values are not in their canonical form"))
    }
}

impl From<&Selector> for DeviceChoice {
    fn from(selector: &Selector) -> DeviceChoice {
        match selector {
            Selector::Usb(wanted) => DeviceChoice::Usb(wanted.clone()),
            Selector::Pci(functions) => {
                DeviceChoice::Pci(functions.first().map(|first| first.address.clone()).unwrap_or_default())
            }
        }
    }
}

fn value_in<'a>(attributes: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    attributes.iter().find(|(own, _)| *own == key).map(|(_, value)| *value)
}

fn is_hex(text: &str, digits: RangeInclusive<usize>) -> bool {
    digits.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn parse_usb_id(text: &str) -> Result<String, Refusal> {
    let (vendor, product) = text.split_once(':').unwrap_or_default();
    if is_hex(vendor, 4..=4) && is_hex(product, 4..=4) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(Refusal::invalid(format!(
        "invalid usb={}: give VENDOR:PRODUCT as lsusb shows it, such as 10c4:ea60",
        shown(text)
    )))
}

fn parse_serial(text: &str) -> Result<String, Refusal> {
    if !text.is_empty() && is_device_text(text) {
        return Ok(text.replace(' ', "_"));
    }
    Err(Refusal::invalid(format!("invalid serial=: give 1 to {HOST_DEVICE_TEXT_MAX} printable ASCII characters")))
}

fn parse_usb_port(text: &str) -> Result<String, Refusal> {
    let is_number = |part: &str| part.parse::<u8>().is_ok_and(|number| number > 0 && number.to_string() == part);
    let (bus, ports) = text.split_once('-').unwrap_or_default();
    if is_device_text(text) && is_number(bus) && ports.split('.').all(is_number) {
        return Ok(text.to_owned());
    }
    Err(Refusal::invalid(format!("invalid port={}: give BUS-PORT, such as 1-2, or 1-2.3 behind a hub", shown(text))))
}

/// lspci leaves out the domain if it is 0.
fn parse_pci_address(text: &str) -> Result<String, Refusal> {
    let address = text.to_ascii_lowercase();
    let address = if address.matches(':').count() == 1 { format!("0000:{address}") } else { address };
    let (domain, rest) = address.split_once(':').unwrap_or_default();
    let (bus, rest) = rest.split_once(':').unwrap_or_default();
    let (slot, function) = rest.split_once('.').unwrap_or_default();
    if is_hex(domain, 4..=8) && is_hex(bus, 2..=2) && is_hex(slot, 2..=2) && is_hex(function, 1..=1) {
        return Ok(address);
    }
    Err(Refusal::invalid(format!(
        "invalid pci={}: give one address as lspci shows it, such as 01:00.0 or 0000:01:00.0",
        shown(text)
    )))
}

impl DeviceRequest {
    /// The value of `device=`.
    fn as_word(&self) -> String {
        let mut word = self.node.clone();
        for (key, value) in self.choice.attributes() {
            word += &format!(",{key}={value}");
        }
        word
    }

    /// The attributes of `new` for these devices and users, each after a space.
    pub fn print_all(devices: &[DeviceRequest], users: &[String]) -> String {
        let mut text = String::new();
        if let Some((first, further)) = devices.split_first() {
            text += &format!(" {first}");
            for word in further.iter().map(DeviceRequest::as_word) {
                // An `=` in a value needs no quotes.
                let plain = word.replace('=', "");
                let value = if quote(&plain) == plain { word } else { quote(&word).into_owned() };
                text += &format!(" device={value}");
            }
        }
        text + &format!(" users={}", quote(&users.join(",")))
    }
}

/// Parses the value of `device=`.
impl FromStr for DeviceRequest {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<DeviceRequest, Refusal> {
        let form = "NODE[,usb=VENDOR:PRODUCT][,port=PORT][,serial=SERIAL] or NODE,pci=ADDRESS";
        let invalid = || Refusal::invalid(format!("invalid device={}: the form is {form}", shown(text)));
        let mut attributes = Vec::new();
        // A serial may contain commas, so it is the rest of the value.
        let mut rest = text;
        if let Some((before, serial)) = text.split_once(",serial=") {
            attributes.push(("serial", serial));
            rest = before;
        }
        let mut parts = rest.split(',');
        let node = parts.next().unwrap_or_default();
        name::check(node).map_err(|_| invalid())?;
        for part in parts {
            let (key, value) = part.split_once('=').ok_or_else(invalid)?;
            if !["usb", "port", "pci"].contains(&key) || value_in(&attributes, key).is_some() {
                return Err(invalid());
            }
            attributes.push((key, value));
        }
        let serial = value_in(&attributes, "serial").unwrap_or_default();
        if serial.contains(",usb=") || serial.contains(",port=") {
            return Err(invalid());
        }
        Ok(DeviceRequest { node: node.to_owned(), choice: DeviceChoice::parse(|key| value_in(&attributes, key))? })
    }
}

/// Its attributes, such as `node=alpha usb=10c4:ea60`.
impl fmt::Display for DeviceRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node={}", quote(&self.node))?;
        self.choice.attributes().into_iter().try_for_each(|(key, value)| write!(f, " {key}={}", quote(value)))
    }
}

/// The verb in the audit trail.
impl fmt::Display for HostdevVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostdevVerb::New { devices, users } => write!(f, "new{}", DeviceRequest::print_all(devices, users)),
            HostdevVerb::Define { devices, users } => write!(f, "define{}", DeviceRequest::print_all(devices, users)),
            HostdevVerb::Add(device) => write!(f, "add {device}"),
            HostdevVerb::Remove { node } => write!(f, "remove node={}", quote(node)),
            HostdevVerb::Set { users } => write!(f, "set{}", DeviceRequest::print_all(&[], users)),
            HostdevVerb::Delete => f.write_str("delete"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_gets_its_canonical_form() {
        for (given, canonical) in [
            ("a,pci=01:00.0", "a,pci=0000:01:00.0"),
            ("a,pci=10000:E1:00.0", "a,pci=10000:e1:00.0"),
            ("a,port=1-2.3,usb=10C4:EA60", "a,usb=10c4:ea60,port=1-2.3"),
            ("a,serial=A 1,b=c", "a,serial=A_1,b=c"),
        ] {
            let request: DeviceRequest = given.parse().unwrap();
            assert_eq!(request.as_word(), canonical);
            request.choice.check().unwrap();
        }
    }

    #[test]
    fn a_malformed_device_is_refused() {
        let texts = "a usb=1234:5678 a,usb=123:5678 a,usb=12345678 a,port=1 a,port=1-2. a,port=01-2 a,serial= \
                     a,serial=é a,pci=1:0.0 a,pci=../01:00.0 a,pci=01:00.0,port=1-2 a,port=1-2,port=1-3 a,id=1 \
                     a,serial=1,usb=1234:5678";
        for text in texts.split(' ') {
            assert!(text.parse::<DeviceRequest>().is_err(), "{text}");
        }
    }
}
