//! What an image exposes.

use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::Command;
use blixard_engine_state::image::ImageSource;

/// An image of a snapshot, an upload and an image from a private registry may all hold private data.
pub(super) fn readable_by_operators(write: &Write<'_>) -> Vec<Warning> {
    let Command::ImageImport { name, request } = write.command else { return Vec::new() };
    // An update keeps the users of the image that it replaces.
    if !request.users.is_empty() || request.updates.is_some() {
        return Vec::new();
    }
    let is_private = request.source == ImageSource::Upload || request.secret.is_some();
    let is_snapshot = matches!(request.source, ImageSource::Snapshot { .. });
    if !(is_snapshot || is_private && write.has_operator_besides(write.user)) {
        return Vec::new();
    }
    vec![Warning::new(
        format!("every operator can boot '{name}' and read its files"),
        format!("'blixard image set {name} users=none' leaves it to you and admins"),
    )]
}

/// On a VM, an empty `users=` does the opposite.
pub(super) fn opened(write: &Write<'_>) -> Vec<Warning> {
    let Command::ImageSetUsers { name, users } = write.command else { return Vec::new() };
    if !users.is_empty() || write.before.images.named(name).is_none_or(|old| old.users.is_empty()) {
        return Vec::new();
    }
    vec![Warning::new(format!("without users=, image {name} is open to every operator"), "users=none admits nobody")]
}
