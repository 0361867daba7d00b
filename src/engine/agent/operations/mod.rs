//! This node's part of the operations on volumes, one file per kind.
//!
//! An operation that has an id can be cancelled at any time, until its node commits `Irreversible`. Each therefore
//! prepares, asks, and only then changes the volume. One without an id began under older rules, and does not ask.

pub(crate) mod backup;
pub(crate) mod clone;
pub(crate) mod disk_job;
pub(crate) mod memory;
pub(crate) mod retry;
pub(crate) mod transfer;
pub(crate) mod write_disk;
