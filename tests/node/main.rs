//! A whole node as its users meet it: the built binary, real FUSE mounts, real 9P clients, real guests under QEMU.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod backup;
#[path = "../boot_counter/mod.rs"]
mod boot_counter;
mod cloud_init;
mod crowd;
mod dialects;
#[path = "../releases/mod.rs"]
mod fixtures;
mod fronts;
mod fuse;
mod guest;
mod image_import;
#[path = "../images/mod.rs"]
mod images;
mod jobs;
mod kills;
mod launch;
#[path = "../leftovers/mod.rs"]
mod leftovers;
mod linux;
mod machine;
mod mount;
mod releases;
mod secure;
mod starts;
mod support;
#[path = "../table/mod.rs"]
mod table;
mod tables;
mod tls;
mod transcripts;
mod users;
