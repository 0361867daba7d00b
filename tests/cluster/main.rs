//! Real clusters: several blixards, each in a network namespace of its own, with the real store between them.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

#[path = "../boot_counter/mod.rs"]
mod boot_counter;
#[path = "../images/mod.rs"]
mod images;
#[path = "../leftovers/mod.rs"]
mod leftovers;

mod away;
mod clients;
mod clocks;
mod disks;
mod faults;
mod formation;
mod guest;
mod image_copies;
mod jobs;
mod lab;
mod members;
mod network;
mod restored;
mod rolling;
mod states;
mod workers;
