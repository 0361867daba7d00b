//! Tests of the state machine: every transition, random command sequences against a simple model, and deterministic
//! replay.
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
