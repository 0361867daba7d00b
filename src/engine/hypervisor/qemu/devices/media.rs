//! Read-only media: CD-ROMs and the cloud-init seed.

use super::disk::inherited;
use super::{Argument, plug};
use crate::{Address, Device};
use serde_json::json;

/// By default CD-ROMs boot after the disk, so an installer runs only until it has made the disk bootable.
pub(super) fn cdrom(device: &Device, fd: Option<u32>) -> Vec<Argument> {
    let port = if let Address::Sata(port) | Address::Scsi(port) = device.address { port } else { 0 };
    let model = if matches!(device.address, Address::Sata(_)) { "ide-cd" } else { "scsi-cd" };
    let medium = fd.map(|_| format!(",drive={}", device.name)).unwrap_or_default();
    let drive = format!("{model}{medium},bootindex={}", u32::from(port) + 2);
    fd.map(|fd| raw_node(&device.name, fd)).into_iter().chain([plug(&drive, device.address)]).collect()
}

pub(super) fn seed(device: &Device, fd: u32) -> Vec<Argument> {
    vec![raw_node(&device.name, fd), plug(&format!("virtio-blk-pci,drive={}", device.name), device.address)]
}

fn raw_node(name: &str, fd: u32) -> Argument {
    ("-blockdev", json!({"driver": "raw", "node-name": name, "read-only": true, "file": inherited(fd)}).to_string())
}
