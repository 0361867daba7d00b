//! Read-only media: CD-ROMs and the cloud-init seed.

use super::disk::inherited;
use super::{Argument, plug};
use crate::{Address, Device};
use serde_json::json;

/// By default CD-ROMs boot after the disk, so an installer runs only until it has made the disk bootable.
pub(super) fn cdrom(device: &Device, fd: Option<u32>) -> Vec<Argument> {
    let port =
        if let Address::Sata(port) | Address::Scsi(port) | Address::Usb(port) = device.address { port } else { 0 };
    let model = if matches!(device.address, Address::Sata(_)) { "ide-cd" } else { "scsi-cd" };
    let medium = fd.map(|_| format!(",drive={}", device.name)).unwrap_or_default();
    let drive = format!("{model}{medium},bootindex={}", u32::from(port) + 2);
    let mut arguments = Vec::from_iter(fd.map(|fd| raw_node(&device.name, fd)));
    if matches!(device.address, Address::Usb(_)) {
        arguments.push(("-device", format!("usb-bot,id=usb-drive{port},bus=usb-drives.0,port={}", port + 1)));
    }
    arguments.push(plug(&drive, device.address));
    arguments
}

pub(super) fn seed(device: &Device, fd: u32) -> Vec<Argument> {
    vec![raw_node(&device.name, fd), plug(&format!("virtio-blk-pci,drive={}", device.name), device.address)]
}

fn raw_node(name: &str, fd: u32) -> Argument {
    ("-blockdev", json!({"driver": "raw", "node-name": name, "read-only": true, "file": inherited(fd)}).to_string())
}
