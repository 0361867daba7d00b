//! The images of the cluster.

use super::{CatalogueEntry, IMAGES_MAX};
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::user::usage::{Usage, UsageByOwner};
use crate::{CONTAINER_KERNEL, DiskImage, EventKind, Image, ImageId, Subject};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, nearest};
use imbl::OrdMap;
use std::sync::Arc;

/// All images, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Images {
    pub(super) all: OrdMap<String, Image>,
    pub(super) last_id: u64,
    pub(super) catalogue: OrdMap<String, CatalogueEntry>,
    pub(super) by_owner: UsageByOwner,
}

stored_as!(Images { all: images, last_id: last_image, catalogue: catalogue }
    derived { by_owner: Images::count_usage });

/// Maximum number of names listed in an error message.
const LISTED_MAX: usize = 8;

impl Images {
    pub fn get(&self, id: ImageId) -> Option<&Image> {
        self.all.values().find(|image| image.id == id)
    }

    pub fn named(&self, name: &str) -> Option<&Image> {
        self.all.get(name)
    }

    /// The entries that admins have added to the catalogue.
    pub fn catalogue(&self) -> &OrdMap<String, CatalogueEntry> {
        &self.catalogue
    }

    /// All images, in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Image> {
        self.all.values()
    }

    pub(crate) fn usage_by(&self, owner: &str) -> Usage {
        self.by_owner.get(owner)
    }

    pub(super) fn count_usage(&self) -> UsageByOwner {
        let mut by_owner = UsageByOwner::default();
        self.iter().for_each(|image| by_owner.update(None, image.charge()));
        by_owner
    }

    pub(crate) fn disk_image(&self, name: &str) -> Option<&DiskImage> {
        self.named(name)?.disk.as_ref()
    }

    /// Unlike [`Image::is_container`], this includes an absent image.
    pub(crate) fn is_container(&self, name: &str) -> bool {
        self.named(name).is_some_and(|image| image.is_container() || image.is_absent())
    }

    pub(crate) fn check_ready(&self, image: &str) -> Result<(), Refusal> {
        if let Some(image) = self.named(image) {
            return image.check_ready();
        }
        let known: Vec<&str> = self.all.keys().map(String::as_str).collect();
        let hint = nearest(image, &known).map(|near| format!("did you mean '{near}'? ")).unwrap_or_default();
        let more = if known.len() > LISTED_MAX { ", ..." } else { "" };
        let available = match known.as_slice() {
            [] => "there are no images".to_owned(),
            some => format!("available images: {}{more}", some.get(..LISTED_MAX).unwrap_or(some).join(", ")),
        };
        Err(Refusal::not_found(format!("image '{}' was not found: {hint}{available}", shown(image))))
    }

    /// Checks that the cluster can boot this image, if it is a container image.
    pub(crate) fn check_container_kernel(&self, name: &str) -> Result<(), Refusal> {
        if !self.is_container(name) || self.named(CONTAINER_KERNEL).is_some_and(|kernel| kernel.import.is_none()) {
            return Ok(());
        }
        Err(Refusal::not_found(format!(
            "the kernel for container images was not found: run 'blixard image import {CONTAINER_KERNEL}' on each node"
        )))
    }

    pub(super) fn existing(&self, image_name: &str) -> Result<Image, Refusal> {
        let missing = || Refusal::not_found(format!("image '{}' was not found", shown(image_name)));
        self.all.get(image_name).cloned().ok_or_else(missing)
    }

    pub(super) fn store(&mut self, cx: &mut Context, mut image: Image, event: EventKind) {
        (image.changed, image.changed_seq) = (cx.now, cx.seq);
        cx.owned_event(Subject::Image(image.name.as_str().into()), event, importer(&image), None);
        self.by_owner.update(self.all.get(&image.name).and_then(Image::charge), image.charge());
        self.all.insert(image.name.clone(), image);
    }

    pub(super) fn remove(&mut self, cx: &mut Context, image_name: &str) {
        let old = self.all.remove(image_name);
        self.by_owner.update(old.as_ref().and_then(Image::charge), None);
        cx.owned_event(Subject::Image(image_name.into()), EventKind::Removed, old.as_ref().and_then(importer), None);
    }

    /// Allocates the ID of a new image. Fails with ENOSPC at [`IMAGES_MAX`].
    pub(super) fn allocate_id(&mut self) -> Result<ImageId, Refusal> {
        if self.all.len() >= IMAGES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {IMAGES_MAX} images")));
        }
        Ok(self.next_id())
    }

    /// For an image that takes the place of another.
    pub(super) fn next_id(&mut self) -> ImageId {
        self.last_id += 1;
        ImageId(self.last_id)
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id += count;
    }
}

fn importer(image: &Image) -> Option<Arc<str>> {
    image.import.as_ref().map(|import| import.owner.as_str().into())
}
