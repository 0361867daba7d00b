//! Who may change an image.

use crate::transaction::Transaction;
use crate::{AccessTarget, Permission};
use blixard_text::Refusal;

/// Allows admins, and the owner of an imported image.
pub(crate) fn check_image_owner(tx: &Transaction<'_>, image_name: &str) -> Result<(), Refusal> {
    match tx.state.images.named(image_name).filter(|image| image.import.is_some()) {
        Some(image) => tx.check_permission(
            AccessTarget::Image(image.id),
            Permission::Control,
            format_args!("image '{image_name}'"),
        ),
        None => tx.check_permission(AccessTarget::Cluster, Permission::Administer, "images"),
    }
}
