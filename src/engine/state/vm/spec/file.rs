//! The small files of `file=`, which are put into a container's file system.

use crate::support::guest_path::FilePlace;
use blixard_text::{Refusal, guest_file};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

pub(super) const FILES_MAX: usize = 32;

/// One `file=`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFile {
    pub place: FilePlace,
    pub contents: Bytes,
}

impl FromStr for GuestFile {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<GuestFile, Refusal> {
        let (place, contents) = guest_file::parse(text)?;
        Ok(GuestFile { place: place.parse()?, contents: contents.into() })
    }
}

/// Always in base64, which does not grow when a restore quotes the spec again.
impl fmt::Display for GuestFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&guest_file::print(&self.place.to_string(), &self.contents))
    }
}
