//! Tests of the state machine: every transition, random command sequences against a simple model, and deterministic
//! replay.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod adapters;
mod archive;
mod arrays;
mod boot;
mod cluster;
mod counts;
mod disks;
mod entries;
mod health;
mod hooks;
mod image_imports;
mod job_times;
mod jobs;
mod layout;
mod lengths;
mod model;
mod model_check;
mod network;
mod nodes;
mod parking;
mod permissions;
mod queue_model;
mod queues;
mod quotas;
mod raft_membership;
mod releases;
mod replay;
mod reschedule;
mod reservation;
mod restore;
mod routing;
mod rules;
mod schedules;
mod secrets;
mod steps;
mod stored_input;
#[path = "../support/mod.rs"]
mod support;
mod table;
mod tofu;
mod tracer;
mod transitions;
mod user_quotas;
mod vms;
