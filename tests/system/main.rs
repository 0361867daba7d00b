//! System tests: real daemons, mounts, sandboxes and guests.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, clippy::unreachable)]

mod adapters;
mod cluster;
mod hypervisor;
mod node;
mod share;
#[path = "../support/mod.rs"]
mod support;
mod transcript;
