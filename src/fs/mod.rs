//! The tree: what a file is, what a directory is. No decision is taken here: text in, text out.
//!
//! - `tree.rs`: the contract with the fronts that serve it
//! - `table.rs`: what a directory's table is made of; `root.rs`, `vms.rs`, `nodes.rs`, `ipam.rs`, `images.rs`, `users.rs`, `jobs.rs`, `queues.rs`, `adapters.rs`: the tables
//! - `subdirectories.rs`: directories inside an object, such as `vms/ID/exec`
//! - `place.rs`: places packed into qid paths and inode numbers
//! - `fuse/`, `ninep/`: the fronts; `remote/`: another node's tree, for the FUSE front
//! - `server.rs`, `directories.rs`: walk, stat, readdir, open and remove, all derived from the tables
//! - `handles.rs`: open files; `streams.rs` with `events.rs`, `console.rs`, `job_streams.rs` and `job_files.rs`: those that wait; `refused.rs`: what is written again at once; `late.rs`: what follows from a close; `forward.rs`, `lines.rs`: those that another node has; `lent.rs`: one reader at a time; `texts.rs`: texts, kept; `listing.rs`: long ones, page by page
//! - `confinement.rs`: what users see who are confined; `sessions.rs`: who is connected; `watch.rs`: who is not to be any more
//! - `verbs.rs`: what is written to a ctl; `errors.rs`: `/err`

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
