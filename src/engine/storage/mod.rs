//! Files in the data directory.

pub mod archive;
pub(super) mod audit;
pub mod backup;
pub mod blobs;
pub(super) mod data_dir;
pub(super) mod data_dir_error;
pub(super) mod format_stamp;
pub mod inputs;
pub(super) mod replica;
pub(super) mod saved_events;
