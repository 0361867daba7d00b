//! End-to-end tests of one node: the built binary, FUSE mounts, 9P clients and QEMU guests.

mod backup;
mod cloud_init;
mod crowd;
mod dialects;
mod fronts;
mod fuse;
mod guest;
mod image_import;
mod jobs;
mod kills;
mod launch;
mod linux;
mod machine;
mod mount;
mod releases;
mod secure;
mod starts;
mod support;
mod tables;
mod tls;
mod transcripts;
mod users;
