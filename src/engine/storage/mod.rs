//! Files in the data directory.

pub mod blobs;
pub mod disk_format;
pub(super) mod saved_events;
