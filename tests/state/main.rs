//! The state machine: every transition of its table, random sequences against a simple model, and that the same log always
//! gives the same state.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod adapters;
mod arrays;
mod boot;
mod cluster;
mod disks;
mod entries;
mod image_imports;
mod jobs;
mod layout;
mod model;
mod moves;
mod neighbours;
mod network;
mod nodes;
mod play;
mod queue_model;
mod queues;
mod releases;
mod replay;
mod restored;
mod rights;
mod room;
mod routing;
mod rules;
mod schedules;
mod steps;
#[path = "../support/mod.rs"]
mod support;
mod table;
mod tracer;
mod transitions;
mod vms;
mod votes;
