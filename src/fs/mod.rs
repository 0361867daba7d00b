//! The file tree: it renders cluster state as text and parses writes into commands. All decisions are made in the
//! engine.
//!
//! Each top-level directory is described by a static table of files and ctl verbs. [`Server`] derives walk, stat,
//! readdir, open and remove from those tables, and implements the `Tree` trait that the FUSE and 9P frontends serve. A
//! file whose data is on another node is forwarded to that node over 9P.

pub mod access;
mod backup;
pub mod core;
mod errors;
mod forward;
pub mod fuse;
mod images;
mod ipam;
mod jobs;
pub mod ninep;
mod nodes;
pub mod remote;
mod root;
mod users;
mod vms;

pub use core::server::Server;
