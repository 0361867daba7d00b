//! Shared directories: a user's client serves a directory, and a guest mounts it. Nodes pass only bytes.
//!
//! Round trips are the cost. So the guest keeps a replica of each directory that it has listed, and the server pushes
//! changes to it. 9P has no message for that, which is why this has a [`protocol`] of its own.
//!
//! - [`server`]: the user's side. It trusts nothing that the guest sends.
//! - [`mount`]: the guest's side, a FUSE file system.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod mount;
pub mod protocol;
pub mod server;
