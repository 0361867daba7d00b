//! Writable disks and their backing chains.
//!
//! Every node names its driver, and every qcow2 node names its backing node or `null`. QEMU therefore never probes a
//! format and never opens a file that an image header names.
//!
//! No disk has an iothread. With one, QEMU 10.0 and 11.1 can lose the interrupt of a request that completes while they
//! stop the guest, which then waits for ever. QEMU 7.2 aborts if the guest reboots during a commit.

use super::{Argument, plug, rbd};
use crate::{Address, BlockSource, Device, DeviceKind, ImageFormat, LaunchSpec, Qcow2Chain};
use serde_json::{Value, json};
use std::path::Path;

/// A layer's file is its node name with this suffix: a link in the run directory.
pub(in crate::qemu) const LINK_SUFFIX: &str = ".qcow2";

/// A guest that is told of a failed write drops the data, usually after its writer has exited. `enospc` would miss an
/// exceeded quota. A read needs space if it evicts metadata from QEMU's cache.
const ERROR_POLICY: &str = "werror=stop,rerror=enospc";

pub(super) fn arguments(device: &Device, source: &BlockSource, image_fd: u32, spec: &LaunchSpec) -> Vec<Argument> {
    let name = &device.name;
    let is_virtio = !matches!(device.address, Address::Sata(_));
    let role = match (&device.kind, spec.boot.firmware()) {
        (DeviceKind::Volume { serial, .. }, _) => format!(",serial={serial}"),
        // The CD-ROMs have 2 and 3.
        (_, Some(firmware)) => format!(",bootindex={}", if firmware.prefers_cdrom { 4 } else { 1 }),
        (_, None) => String::new(),
    };
    let mut drive =
        format!("{},drive={name},{ERROR_POLICY}{role}", if is_virtio { "virtio-blk-pci" } else { "ide-hd" });
    let mut arguments = match source {
        BlockSource::Qcow2(chain) => vec![("-blockdev", top_node(name, chain, image_fd).to_string())],
        BlockSource::Rbd(image) => rbd::arguments(name, image),
    };
    if is_virtio && spec.cpu.as_ref().is_some_and(|cpu| cpu.lacks_write_zeroes) {
        drive += ",write-zeroes=off";
    }
    arguments.push(plug(&drive, device.address));
    arguments
}

fn top_node(device: &str, chain: &Qcow2Chain, image_fd: u32) -> Value {
    let file = inherited(image_fd);
    let image = match chain.image.as_ref().map(|image| image.format) {
        Some(ImageFormat::Qcow2) => json!({"driver": "qcow2", "read-only": true, "file": file, "backing": null}),
        Some(ImageFormat::Raw) => json!({"driver": "raw", "read-only": true, "file": file}),
        None => Value::Null,
    };
    chain_node(device, chain, image)
}

pub(in crate::qemu) fn chain_node(device: &str, chain: &Qcow2Chain, image: Value) -> Value {
    layers(device, chain).iter().fold(image, |below, (name, _)| layer_node(chain, name, name != device, below))
}

/// The node name and the file of each layer at launch, oldest first.
pub(in crate::qemu) fn layers<'c>(device: &str, chain: &'c Qcow2Chain) -> Vec<(String, &'c Path)> {
    let frozen = chain.frozen.iter().enumerate().map(|(index, layer)| (format!("{device}-layer{index}"), &**layer));
    frozen.chain([(device.to_owned(), &*chain.active)]).collect()
}

/// A layer's node is named `DEVICE` or `DEVICE-SUFFIX`.
pub(in crate::qemu) fn is_layer_of(device: &str, node: &str) -> bool {
    node.split('-').next() == Some(device)
}

/// Sorts the nodes of a disk from its oldest layer to its newest.
pub(in crate::qemu) fn layer_order(node: &str) -> (u8, u64) {
    let suffix = node.split_once('-').map_or("", |(_, suffix)| suffix);
    if let Some(Ok(index)) = suffix.strip_prefix("layer").map(str::parse) {
        // It was frozen when the disk was opened.
        return (0, index);
    }
    if let Ok(snapshot) = suffix.parse() {
        return (2, snapshot);
    }
    // The first active layer, or the copy that a move has put in its place.
    (1, 0)
}

pub(in crate::qemu) fn layer_node(chain: &Qcow2Chain, name: &str, is_frozen: bool, backing: Value) -> Value {
    let file = json!({
        "driver": "file", "filename": format!("{name}{LINK_SUFFIX}"), "discard": "unmap",
        "cache": {"direct": chain.io.is_direct}, "aio": if chain.io.uses_io_uring { "io_uring" } else { "threads" },
    });
    json!({
        "driver": "qcow2", "node-name": name, "discard": "unmap", "read-only": is_frozen, "backing": backing,
        "detect-zeroes": if chain.io.detects_zeroes { "unmap" } else { "off" }, "file": file,
    })
}

pub(super) fn inherited(fd: u32) -> Value {
    json!({"driver": "file", "read-only": true, "filename": format!("/dev/fdset/{fd}")})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackingImage;

    #[test]
    fn node_names_give_the_order_of_the_layers() {
        assert!(["d-layer2", "d-layer10", "d", "d-9", "d-10"].is_sorted_by(|a, b| layer_order(a) < layer_order(b)));
        assert!(layer_order("d-m20") < layer_order("d-9"));
    }

    #[test]
    fn every_backing_chain_has_an_explicit_end() {
        let node = |format: Option<ImageFormat>| {
            let image = format.map(|format| BackingImage { path: "/d/blobs/0a".into(), format });
            top_node("disk", &Qcow2Chain { image, ..Qcow2Chain::default() }, 6)
        };
        assert_eq!(node(Some(ImageFormat::Qcow2)).pointer("/backing/backing"), Some(&Value::Null));
        assert_eq!(node(Some(ImageFormat::Raw))["backing"]["driver"], "raw");
        assert_eq!(node(None).get("backing"), Some(&Value::Null));
    }
}
