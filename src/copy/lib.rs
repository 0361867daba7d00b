//! Copies of files and directories as tar archives, for the client and for the guest agent.
//!
//! One side [packs](pack). The other side distrusts the archive: it [unpacks](unpack) into a [`Staging`] directory, and
//! [merges](merge) that into the target only when it is complete.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attributes;
mod holes;
mod merge;
pub mod pack;
mod staging;
#[cfg(test)]
mod tests;
mod unpack;

pub use attributes::{Attributes, DOWNLOAD_BITS, PERMISSION_BITS};
pub use holes::{SparseFile, has_hole};
pub use merge::merge;
pub use staging::Staging;
pub use unpack::{Unpacked, unpack};

/// Receives a message about something that a copy has left out.
pub type Warn<'a> = &'a dyn Fn(String);
