//! Read-only media: CD-ROMs and the cloud-init seed.

use super::disk::inherited;
use super::{Argument, plug};
use crate::{Address, Device};
use serde_json::json;

/// CD-ROMs boot after the disk, so an installer runs only until it has made the disk bootable.
pub(super) fn cdrom(device: &Device, fd: u32) -> Vec<Argument> {
    let (Address::Sata(port) | Address::Scsi(port) | Address::Pci(port)) = device.address;
    let model = if matches!(device.address, Address::Sata(_)) { "ide-cd" } else { "scsi-cd" };
    let drive = format!("{model},drive={},bootindex={}", device.name, u32::from(port) + 2);
    vec![raw_node(&device.name, fd), plug(&drive, device.address)]
}

pub(super) fn seed(device: &Device, fd: u32) -> Vec<Argument> {
    vec![raw_node(&device.name, fd), plug(&format!("virtio-blk-pci,drive={}", device.name), device.address)]
}

fn raw_node(name: &str, fd: u32) -> Argument {
    ("-blockdev", json!({"driver": "raw", "node-name": name, "read-only": true, "file": inherited(fd)}).to_string())
}
