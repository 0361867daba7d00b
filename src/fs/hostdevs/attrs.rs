//! Turns the lines of `hostdevs/new`, of its verbs and of spec files into commands.

use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::vms::attrs::parse_name;
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::hostdev::{DeviceChoice, DeviceRequest, HostdevVerb};
use blixard_engine_state::user::names;
use blixard_engine_state::{Command, State};
use blixard_fs_tree::OpenMode;
use blixard_text::{Attr, Refusal};

pub(super) fn docs() -> Vec<AttributeDoc> {
    vec![
        AttributeDoc::new("name", "NAME", "its name in a VM's hostdev=; required"),
        AttributeDoc::new("node", "NAME", "the node that has the device; required"),
        AttributeDoc::new(
            "usb",
            "VENDOR:PRODUCT",
            "the USB device with this id, as the node's list of hostdevs shows it",
        ),
        AttributeDoc::new("serial", "SERIAL", "the USB device with this serial number"),
        AttributeDoc::new("port", "BUS-PORT", "the USB device in this port, such as 1-2.3"),
        AttributeDoc::new("pci", "ADDRESS", "the PCI device at this address, with its whole IOMMU group"),
        AttributeDoc {
            is_repeatable: true,
            ..AttributeDoc::new("device", "NODE,ATTR=VALUE", "its device on a further node, as in beta,usb=10c4:ea60")
        },
        AttributeDoc::new("users", "USER,...", "who may give it to a VM, besides admins"),
    ]
}

pub(super) fn usage(_state: &State) -> String {
    "# Names a device of a node. A VM gets it with 'set hostdev+=NAME' in its ctl.\n".to_owned()
        + &String::from_iter(docs().iter().map(AttributeDoc::usage))
}

pub(super) fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = checked(attrs)?;
    let missing = || Refusal::invalid("invalid hostdev: name= is missing");
    let name = attributes.parsed("name", parse_name)?.ok_or_else(missing)?;
    let devices = devices(&attributes)?;
    if devices.is_empty() {
        return Err(missing_node());
    }
    Ok(Command::Hostdev { name, verb: HostdevVerb::New { devices, users: users(&attributes)? } })
}

/// The line may have no device, because `export` writes that for a hostdev that has lost its nodes.
pub(crate) fn define(attrs: &[Attr]) -> Result<HostdevVerb, Refusal> {
    let attributes = checked(attrs)?;
    Ok(HostdevVerb::Define { devices: devices(&attributes)?, users: users(&attributes)? })
}

pub(super) fn set(attributes: &Attributes<'_>) -> Result<HostdevVerb, Refusal> {
    if attributes.text("users").is_none() {
        return Err(Refusal::invalid("invalid set: users= is missing; 'add' changes a device"));
    }
    Ok(HostdevVerb::Set { users: users(attributes)? })
}

pub(super) fn device(attributes: &Attributes<'_>) -> Result<DeviceRequest, Refusal> {
    Ok(DeviceRequest { node: node(attributes)?, choice: DeviceChoice::parse(|key| attributes.text(key))? })
}

pub(super) fn node(attributes: &Attributes<'_>) -> Result<String, Refusal> {
    attributes.parsed("node", parse_name)?.ok_or_else(missing_node)
}

fn missing_node() -> Refusal {
    Refusal::invalid("invalid line: node= is missing; it names the node that has the device")
}

fn checked(attrs: &[Attr]) -> Result<Attributes<'_>, Refusal> {
    Attributes::new(attrs, &Vec::from_iter(docs().iter().map(|doc| doc.name.as_str())), "a hostdev")
}

fn devices(attributes: &Attributes<'_>) -> Result<Vec<DeviceRequest>, Refusal> {
    let mut devices = Vec::new();
    if ["node", "usb", "serial", "port", "pci"].iter().any(|key| attributes.text(key).is_some()) {
        devices.push(device(attributes)?);
    }
    for attr in attributes.all().iter().filter(|attr| attr.key == "device") {
        devices.push(attr.value.as_deref().unwrap_or_default().parse()?);
    }
    Ok(devices)
}

fn users(attributes: &Attributes<'_>) -> Result<Vec<String>, Refusal> {
    Ok(attributes.parsed("users", names::parse)?.unwrap_or_default())
}
