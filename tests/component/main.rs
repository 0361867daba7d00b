//! Component tests: one subsystem at a time, mostly within the test process.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, clippy::unreachable)]

mod agent;
mod archive;
mod engine;
mod gateway;
mod history;
mod log;
mod ninep;
mod peers;
mod quorum_loss;
#[path = "../support/mod.rs"]
mod support;
mod tree;
mod userdata;
