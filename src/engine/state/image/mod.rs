//! Images that VMs boot from.

mod copies;
mod import;

pub use import::{IMAGE_BYTES_MAX, ImageSource, Import, ImportReport, ImportRequest, ImportStatus, public_url};

use super::apply::Transaction;
use super::keyword_enum::words;
use super::{EventKind, ImageId, NodeId, Reply, Subject};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::added;
use crate::util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// The most images in a cluster.
pub const IMAGES_MAX: usize = 4_096;
/// The length of a SHA-256 in hexadecimal.
const SHA256_DIGITS: usize = 64;

/// A boot image: a kernel image in the images directory of some nodes, or an imported disk image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub id: ImageId,
    /// Unique among images.
    pub name: String,
    /// The total size of its files.
    pub size_bytes: u64,
    /// SHA-256 over its files in hexadecimal, as most recently registered.
    pub sha256: String,
    /// The nodes that have its files.
    pub nodes: OrdSet<NodeId>,
    /// The nodes that have different files under this name, with their SHA-256 and size. This happens while an image is
    /// replaced node by node, or by mistake.
    #[serde(rename = "others")]
    pub mismatched: OrdMap<NodeId, (String, u64)>,
    pub created: HybridTime,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// The contents of an imported image, once it is ready. None for a kernel image.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub disk: Option<DiskImage>,
    /// The latest import. None for a kernel image.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub import: Option<Import>,
}

words!(
    /// The format in which an imported image is stored.
    DiskFormat: "disk format" {
        /// A self-contained qcow2 file.
        Qcow2 = "qcow2",
        /// A raw disk.
        Raw = "raw",
        /// An ISO 9660 image, attached as a CD-ROM.
        Iso = "iso",
    }
);

words!(
    /// `firmware=`: the firmware that boots a disk image.
    #[derive(Default)]
    Firmware: "firmware" {
        /// SeaBIOS.
        #[default]
        Bios = "bios",
        /// OVMF.
        Uefi = "uefi",
    }
);

/// An imported image: one immutable file in the blob store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskImage {
    /// The SHA-256 of the file in hexadecimal, which is its name in the blob store.
    pub sha256: String,
    pub format: DiskFormat,
    /// The size of the disk as a guest sees it.
    pub virtual_bytes: u64,
    /// The default firmware of its VMs.
    pub firmware: Firmware,
}

impl Image {
    /// True if the node has the image, or can fetch it from another node.
    pub fn is_available_on(&self, node: NodeId) -> bool {
        self.nodes.contains(&node) || self.disk.is_some() && !self.nodes.is_empty()
    }

    /// The SHA-256 of the files that a node has under this name, if any.
    pub fn sha256_on(&self, node: NodeId) -> Option<&str> {
        let newest = self.nodes.contains(&node).then_some(self.sha256.as_str());
        self.mismatched.get(&node).map(|(hash, _)| hash.as_str()).or(newest)
    }

    /// Returns the image with this node's copy removed.
    fn without_node(&self, node: NodeId) -> Image {
        let (nodes, mismatched) = (self.nodes.without(&node), self.mismatched.without(&node));
        let mut image = Image { nodes, mismatched, ..self.clone() };
        // The node had the only copy of the newest version, so fall back to another version.
        if image.mismatched.len() == image.nodes.len()
            && let Some((hash, size_bytes)) = image.mismatched.values().next().cloned()
        {
            (image.sha256, image.size_bytes) = (hash, size_bytes);
            image.mismatched = image.copies_differing_from(&image.sha256);
        }
        image
    }

    /// The nodes whose files do not have this hash.
    fn copies_differing_from(&self, sha256: &str) -> OrdMap<NodeId, (String, u64)> {
        let copy_on =
            |id: &NodeId| self.mismatched.get(id).cloned().unwrap_or_else(|| (self.sha256.clone(), self.size_bytes));
        self.nodes.iter().map(|id| (*id, copy_on(id))).filter(|(_, (hash, _))| hash != sha256).collect()
    }
}

impl Transaction<'_> {
    pub(super) fn image_register(&mut self, image_name: &str, size_bytes: u64, sha256: &str) -> Result<Reply, Refusal> {
        name::check(image_name)?;
        if sha256.len() != SHA256_DIGITS || !sha256.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Refusal::invalid(format!("invalid sha256: it must have {SHA256_DIGITS} hexadecimal digits")));
        }
        let existing = self.state.images.get(image_name).cloned();
        if existing.as_ref().is_some_and(|image| image.import.is_some()) {
            return Err(Refusal::exists(format!("an imported image '{image_name}' exists; rename the directory")));
        }
        let node = self.node;
        if existing.as_ref().is_some_and(|image| image.sha256_on(node) == Some(sha256)) {
            return Ok(Reply::Unchanged);
        }
        if existing.is_none() && self.state.images.len() >= IMAGES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {IMAGES_MAX} images")));
        }
        let id = existing.as_ref().map_or(ImageId(self.state.last_image + 1), |i| i.id);
        self.state.last_image = self.state.last_image.max(id.0);
        let now = self.state.now;
        // The latest registration defines the image.
        let mismatched =
            existing.as_ref().map(|image| image.without_node(node).copies_differing_from(sha256)).unwrap_or_default();
        let image = Image {
            id,
            name: image_name.to_owned(),
            size_bytes,
            sha256: sha256.to_owned(),
            nodes: existing.as_ref().map(|i| i.nodes.clone()).unwrap_or_default().update(node),
            mismatched,
            created: existing.as_ref().map_or(now, |i| i.created),
            changed: now,
            changed_seq: self.seq,
            disk: None,
            import: None,
        };
        self.state.images.insert(image_name.to_owned(), image);
        let (event, reply) =
            if existing.is_some() { (EventKind::Set, Reply::Done) } else { (EventKind::Created, Reply::Created(id.0)) };
        self.event(Subject::Image(image_name.into()), event);
        // A waiting VM or job may need a node with this image.
        self.capacity_freed();
        Ok(reply)
    }

    /// The submitting node no longer has the image. The image is deleted once no node has it and no VM uses it.
    pub(super) fn image_removed_from_node(&mut self, image_name: &str) -> Result<Reply, Refusal> {
        let (node, now, seq) = (self.node, self.state.now, self.seq);
        let missing = || Refusal::not_found(format!("image '{}' was not found", shown(image_name)));
        let image = self.state.images.get_mut(image_name).ok_or_else(missing)?;
        if !image.nodes.contains(&node) || image.import.is_some() {
            return Ok(Reply::Unchanged);
        }
        *image = image.without_node(node);
        (image.changed, image.changed_seq) = (now, seq);
        if image.nodes.is_empty() && !self.state.vms.values().any(|vm| vm.uses_image(image_name)) {
            return self.image_forget(image_name);
        }
        self.event(Subject::Image(image_name.into()), EventKind::Set);
        Ok(Reply::Done)
    }

    /// Removes a node that leaves the cluster from all images.
    pub(super) fn remove_node_from_images(&mut self, node: NodeId) {
        self.lose_image_copies(node);
        let names: Vec<String> =
            self.state.images.values().filter(|i| i.nodes.contains(&node)).map(|i| i.name.clone()).collect();
        for image_name in names {
            if let Some(image) = self.state.images.get_mut(&image_name) {
                *image = image.without_node(node);
                (image.changed, image.changed_seq) = (self.state.now, self.seq);
                self.event(Subject::Image(image_name.as_str().into()), EventKind::Set);
            }
        }
    }

    pub(super) fn image_forget(&mut self, image_name: &str) -> Result<Reply, Refusal> {
        if self.state.images.get(image_name).is_none() {
            return Err(Refusal::not_found(format!("image '{}' was not found", shown(image_name))));
        }
        if let Some(vm) = self.state.vms.values().find(|vm| vm.uses_image(image_name)) {
            return Err(Refusal::busy(format!("image '{image_name}' is busy: vm {} uses it", vm.id)));
        }
        if self.state.images.remove(image_name).is_some_and(|image| image.disk.is_some()) {
            // A drain may have been waiting for a copy of it.
            self.capacity_freed();
        }
        self.event(Subject::Image(image_name.into()), EventKind::Removed);
        Ok(Reply::Done)
    }
}
