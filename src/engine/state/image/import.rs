//! The import of a disk image.
//!
//! ```text
//!   images/new ──▶ Pending ──▶ Running ──▶ Ready ◀─┐ a copy is found
//!       ▲             │           │          │ the last copy is lost
//!       │             ▼           ▼          ▼     │
//!       └─────────────────────── Failed ───────────┘
//! ```
//!
//! One node does the work and reports each step. A download is done by the node that took the request, an upload by
//! the node on which `data` is opened.

use super::{DiskImage, Firmware, IMAGES_MAX, Image, SHA256_DIGITS};
use crate::engine::state::apply::Transaction;
use crate::engine::state::event::truncate_message;
use crate::engine::state::{AccessTarget, EventKind, ImageId, NodeId, Operation, Reply, State, Subject};
use crate::text::attrs::{quote, shown};
use crate::text::{Refusal, name, size};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The largest file that can be imported, before and after decompression.
pub const IMAGE_BYTES_MAX: u64 = 1 << 40;
/// The longest URL. Signed URLs of object stores need about half of it.
const URL_BYTES_MAX: usize = 4_096;
/// The longest reason for a failure.
const REASON_BYTES_MAX: usize = 1_024;

/// Where the bytes of an image come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageSource {
    /// They are written to `images/NAME/data`.
    #[default]
    Upload,
    /// The node downloads them.
    Url {
        /// An HTTP or HTTPS URL.
        url: String,
    },
    /// The node downloads a vendor's image and its checksum file.
    Catalogue {
        /// The name of the entry.
        entry: String,
        /// A URL that replaces the vendor's server.
        mirror: Option<String>,
    },
}

/// The attributes of `images/new`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    pub source: ImageSource,
    /// The expected SHA-256 of the source, before decompression.
    pub sha256: Option<String>,
    /// The expected size of the source.
    pub size_bytes: Option<u64>,
    /// `size=later`: the import fails unless the size is set before the upload ends.
    pub size_follows: bool,
    /// The default firmware of the image's VMs.
    pub firmware: Firmware,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStatus {
    /// No node has started it.
    Pending,
    /// Its node is receiving or converting the file.
    Running,
    /// At least one node has the image.
    Ready,
    /// The import failed, or every copy was lost.
    Failed { reason: Arc<str> },
}

/// The latest import of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The user who may write, replace and delete the image, beside admins.
    pub owner: String,
    pub request: ImportRequest,
    /// The entry that requested it. Reports about earlier imports of the name are refused.
    pub attempt: u64,
    /// The node that does the work.
    pub node: NodeId,
    pub status: ImportStatus,
}

/// A node's report about an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportReport {
    /// The node claims the import.
    Started,
    /// The node has stored the image.
    Ready {
        /// The stored file.
        disk: DiskImage,
        size_bytes: u64,
    },
    /// The import failed and left nothing on the node.
    Failed { reason: String },
}

impl Import {
    /// True until it is ready or has failed.
    pub fn is_active(&self) -> bool {
        matches!(self.status, ImportStatus::Pending | ImportStatus::Running)
    }
}

impl Image {
    /// `importing`, `ready` or `failed`. A kernel image is always ready.
    pub fn state_name(&self) -> &'static str {
        match self.import.as_ref().map(|import| &import.status) {
            None | Some(ImportStatus::Ready) => "ready",
            Some(ImportStatus::Pending | ImportStatus::Running) => "importing",
            Some(ImportStatus::Failed { .. }) => "failed",
        }
    }

    /// The reason for the failure, if it has failed.
    pub fn failure(&self) -> Option<&str> {
        match &self.import.as_ref()?.status {
            ImportStatus::Failed { reason } => Some(reason),
            _ => None,
        }
    }

    /// Refuses an image that is being imported or has failed.
    pub(in crate::engine::state) fn check_ready(&self) -> Result<(), Refusal> {
        let name = &self.name;
        if self.import.as_ref().is_some_and(Import::is_active) {
            return Err(Refusal::busy(format!("image '{name}' is busy importing: wait for images/{name}/wait")));
        }
        match self.failure() {
            Some(reason) => Err(Refusal::invalid(format!("invalid image={name}: it has failed: {reason}"))),
            None => Ok(()),
        }
    }

    /// Refuses an imported image where only a kernel image works.
    pub(in crate::engine::state) fn check_for_job(&self) -> Result<(), Refusal> {
        match self.import {
            None => Ok(()),
            Some(_) => Err(Refusal::invalid(format!(
                "invalid image={}: jobs boot only kernel images, and this is a disk image; create a VM from it and \
                 run the job there with vm=",
                self.name
            ))),
        }
    }

    pub(super) fn set_status(&mut self, status: ImportStatus) {
        if let Some(import) = &mut self.import {
            import.status = status;
        }
    }

    pub(super) fn fail(&mut self, reason: &str) {
        self.set_status(ImportStatus::Failed { reason: truncate_message(reason, REASON_BYTES_MAX) });
    }
}

impl ImportRequest {
    fn check(&self) -> Result<(), Refusal> {
        self.sha256.as_deref().map(check_sha256).transpose()?;
        self.size_bytes.map(check_size).transpose()?;
        match &self.source {
            ImageSource::Upload => Ok(()),
            _ if self.size_follows => Err(Refusal::invalid("invalid size=later: it is only for uploads")),
            ImageSource::Url { url } => check_url_length(url),
            ImageSource::Catalogue { entry, mirror } => {
                name::check(entry).and_then(|()| mirror.as_deref().map_or(Ok(()), check_url_length))
            }
        }
    }
}

fn check_sha256(sha256: &str) -> Result<(), Refusal> {
    if sha256.len() == SHA256_DIGITS && sha256.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid sha256={}: it must have {SHA256_DIGITS} hexadecimal digits", shown(sha256))))
}

fn check_size(bytes: u64) -> Result<(), Refusal> {
    if (1..=IMAGE_BYTES_MAX).contains(&bytes) {
        return Ok(());
    }
    let (given, limit) = (size::print(bytes), size::print(IMAGE_BYTES_MAX));
    Err(Refusal::invalid(format!("invalid size={given}: an image cannot be empty or larger than {limit}")))
}

fn check_url_length(url: &str) -> Result<(), Refusal> {
    if url.len() <= URL_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid URL: it exceeds the limit of {URL_BYTES_MAX} bytes")))
}

impl State {
    pub fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.values().find(|image| image.id == id)
    }

    pub(in crate::engine::state) fn owner_of_image(&self, id: ImageId) -> Option<&str> {
        Some(&self.image(id)?.import.as_ref()?.owner)
    }
}

impl Transaction<'_> {
    pub(in crate::engine::state) fn image_import(
        &mut self,
        image_name: &str,
        request: &ImportRequest,
    ) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Create, "images/new")?;
        if matches!(request.source, ImageSource::Url { .. } | ImageSource::Catalogue { mirror: Some(_), .. }) {
            // The node would send requests from inside its own network on the user's behalf.
            self.check_permission(
                AccessTarget::Cluster,
                Operation::Administer,
                "url= and mirror= (upload the file instead)",
            )?;
        }
        name::check(image_name)?;
        request.check()?;
        let previous = self.state.images.get(image_name).cloned();
        previous.as_ref().map(|image| self.check_replaceable(image)).transpose()?;
        let event = if previous.is_some() { EventKind::Set } else { EventKind::Created };
        let mut image = previous.map_or_else(|| self.empty_image(image_name), Ok)?;
        // An image that was ready before keeps its owner.
        let owner = image.import.take().filter(|_| image.disk.is_some()).map(|import| import.owner);
        image.import = Some(Import {
            owner: owner.unwrap_or_else(|| self.user().to_owned()),
            request: request.clone(),
            attempt: self.seq,
            node: self.node,
            status: ImportStatus::Pending,
        });
        let id = image.id;
        self.put_image(image, event);
        Ok(Reply::Created(id.0))
    }

    fn empty_image(&mut self, image_name: &str) -> Result<Image, Refusal> {
        if self.state.images.len() >= IMAGES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {IMAGES_MAX} images")));
        }
        self.state.last_image += 1;
        Ok(Image {
            id: ImageId(self.state.last_image),
            name: image_name.to_owned(),
            size_bytes: 0,
            sha256: String::new(),
            nodes: OrdSet::new(),
            mismatched: OrdMap::new(),
            created: self.state.now,
            changed: self.state.now,
            changed_seq: self.seq,
            disk: None,
            import: None,
        })
    }

    /// A name can be imported again after a failure, or if the node that was importing it is down.
    fn check_replaceable(&self, image: &Image) -> Result<(), Refusal> {
        let name = &image.name;
        let exists = |advice: &str| Err(Refusal::exists(format!("image '{name}' exists already{advice}")));
        let is_up = |node| self.state.node(node).is_some_and(|node| node.is_live());
        match &image.import {
            Some(_) if image.failure().is_some() && image.disk.is_none() => Ok(()),
            Some(import) if import.is_active() && is_up(import.node) => {
                exists(" and is being imported; wait for that import, or delete the image to cancel it")
            }
            Some(import) if import.status != ImportStatus::Ready => self.check_image_owner(name),
            _ => exists("; delete it first or choose another name"),
        }
    }

    /// Allows admins, and the owner of an imported image.
    pub(in crate::engine::state) fn check_image_owner(&self, image_name: &str) -> Result<(), Refusal> {
        match self.state.images.get(image_name).filter(|image| image.import.is_some()) {
            Some(image) => self.check_permission(
                AccessTarget::Image(image.id),
                Operation::Control,
                format_args!("image '{image_name}'"),
            ),
            None => self.check_permission(AccessTarget::Cluster, Operation::Administer, "images"),
        }
    }

    pub(in crate::engine::state) fn image_set_size(&mut self, image_name: &str, bytes: u64) -> Result<Reply, Refusal> {
        self.check_image_owner(image_name)?;
        check_size(bytes)?;
        let mut image = self.existing_image(image_name)?;
        match &mut image.import {
            Some(import) if import.request.size_bytes == Some(bytes) => return Ok(Reply::Unchanged),
            Some(import) if import.is_active() && import.request.size_follows => {
                (import.request.size_bytes, import.request.size_follows) = (Some(bytes), false);
            }
            _ => return Err(Refusal::invalid("invalid size=: it can be set only during an upload with size=later")),
        }
        self.put_image(image, EventKind::Set);
        Ok(Reply::Done)
    }

    pub(in crate::engine::state) fn import_report(
        &mut self,
        image_name: &str,
        attempt: u64,
        report: &ImportReport,
    ) -> Result<Reply, Refusal> {
        let mut image = self.existing_image(image_name)?;
        let stale = || Refusal::stale(format!("image '{image_name}' is busy with another import"));
        let import = image.import.as_mut().filter(|import| import.attempt == attempt).ok_or_else(stale)?;
        if (report, &import.status) == (&ImportReport::Started, &ImportStatus::Pending) {
            (import.node, import.status) = (self.node, ImportStatus::Running);
            self.put_image(image, EventKind::Set);
            return Ok(Reply::Done);
        }
        if import.node != self.node {
            return Err(stale());
        }
        match report {
            ImportReport::Ready { disk, size_bytes } if import.is_active() => {
                self.finish_import(image, disk, *size_bytes)
            }
            ImportReport::Failed { reason } if import.is_active() => Ok(self.fail_image(image, reason)),
            _ => Ok(Reply::Unchanged),
        }
    }

    fn finish_import(&mut self, mut image: Image, disk: &DiskImage, size_bytes: u64) -> Result<Reply, Refusal> {
        check_sha256(&disk.sha256)?;
        let user = self.state.vms.values().find(|vm| vm.uses_image(&image.name));
        if let Some(vm) = user.filter(|_| image.sha256 != disk.sha256) {
            let reason = format!(
                "vm {} is pinned to sha256 {}, and this file has {}; import the original file, or delete the VM",
                vm.id, image.sha256, disk.sha256
            );
            return Ok(self.fail_image(image, &reason));
        }
        (image.sha256, image.size_bytes, image.disk) = (disk.sha256.clone(), size_bytes, Some(disk.clone()));
        image.nodes = OrdSet::unit(self.node);
        image.set_status(ImportStatus::Ready);
        self.put_image(image, EventKind::Ready);
        self.capacity_freed();
        Ok(Reply::Done)
    }

    fn fail_image(&mut self, mut image: Image, reason: &str) -> Reply {
        image.fail(reason);
        self.put_image(image, EventKind::failed(reason));
        Reply::Done
    }

    pub(super) fn existing_image(&self, image_name: &str) -> Result<Image, Refusal> {
        let missing = || Refusal::not_found(format!("image '{}' was not found", shown(image_name)));
        self.state.images.get(image_name).cloned().ok_or_else(missing)
    }

    pub(super) fn put_image(&mut self, mut image: Image, event: EventKind) {
        (image.changed, image.changed_seq) = (self.state.now, self.seq);
        self.event(Subject::Image(image.name.as_str().into()), event);
        self.state.images.insert(image.name.clone(), image);
    }
}

/// Strips the query and fragment from a URL for display, because they may hold a signature.
pub fn public_url(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or(url)
}

impl fmt::Display for ImageSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImageSource::Upload => f.write_str("upload"),
            ImageSource::Url { url } => write!(f, "url={}", quote(public_url(url))),
            ImageSource::Catalogue { entry, mirror } => {
                write!(f, "catalogue={}", quote(entry))?;
                mirror.iter().try_for_each(|mirror| write!(f, " mirror={}", quote(public_url(mirror))))
            }
        }
    }
}

impl fmt::Display for ImportRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "firmware={}", self.firmware)?;
        if self.source != ImageSource::Upload {
            write!(f, " {}", self.source)?;
        }
        self.sha256.iter().try_for_each(|sha256| write!(f, " sha256={}", quote(sha256)))?;
        self.size_bytes.iter().try_for_each(|bytes| write!(f, " size={}", size::print(*bytes)))?;
        if self.size_follows { f.write_str(" size=later") } else { Ok(()) }
    }
}

impl fmt::Display for ImportReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImportReport::Started => f.write_str("started"),
            ImportReport::Ready { disk, .. } => write!(f, "ready format={} sha256={}", disk.format, disk.sha256),
            ImportReport::Failed { reason } => write!(f, "failed {}", quote(reason)),
        }
    }
}
