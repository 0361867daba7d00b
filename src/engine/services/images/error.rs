//! Refusals for bad images and for failures of the blob store.

use blixard_engine::storage::blobs::RESERVE_BYTES;
use blixard_text::{Refusal, size};
use std::fmt::Display;
use std::io;

pub(super) fn storage_error(error: io::Error) -> Refusal {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Refusal::no_space(format!(
            "no space left for the image in the node's data directory, where {} must stay free",
            size::print(RESERVE_BYTES)
        )),
        _ => Refusal::fault(format!("cannot store the image: {error}")),
    }
}

pub(super) fn invalid(reason: impl Display) -> Refusal {
    Refusal::invalid(format!("invalid image: {reason}"))
}
