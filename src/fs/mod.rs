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

mod adapters;
mod answers;
mod backup;
mod confinement;
mod console;
mod directories;
mod disk;
mod errors;
mod events;
mod explained;
mod forward;
pub mod fuse;
mod handles;
mod images;
mod invitations;
mod ipam;
mod job_attrs;
mod job_files;
mod job_routes;
mod job_streams;
mod job_text;
mod jobs;
mod late;
mod lent;
mod lines;
mod listing;
pub mod ninep;
mod node_text;
mod nodes;
mod of_users;
mod open_files;
mod place;
mod queues;
mod refused;
pub mod remote;
mod root;
mod server;
pub mod sessions;
mod shares;
mod stats;
mod streams;
mod subdirectories;
mod table;
mod texts;
pub mod tree;
mod users;
mod verbs;
mod vm_attrs;
mod vm_text;
mod vms;
mod watch;
mod work;

pub use server::Server;
