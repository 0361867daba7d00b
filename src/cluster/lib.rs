//! Cluster administration on a data directory: bootstrap, restore, the certificate authority and the member file.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod bootstrap;
pub mod ca;
pub mod force_quorum;
pub mod key;
pub mod member_file;
pub mod restore;
