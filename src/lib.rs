//! Blixard presents a cluster of VMs and jobs as a file tree.
//!
//! A module may import only from modules further down this list, which `tests/architecture.rs` enforces:
//!
//! - [`serve`]: `blixard serve`, the daemon that connects the other modules
//! - [`mount`]: `blixard mount`, which mounts a remote node's tree
//! - [`cli`]: the commands that act on a running node
//! - [`cluster`]: bootstrapping and joining a cluster
//! - [`restore`]: creating a new cluster from a backup
//! - [`ca`]: the cluster's certificate authority, for users and nodes
//! - [`config`]: typed configuration; every error names the key, the value and the allowed values
//! - [`fs`]: the file tree, served over FUSE and 9P
//! - [`engine`]: the replicated state machine, its log, and the agent and drivers on each host
//! - [`guest`]: the guest agent and its protocol
//! - [`member`]: this node's stored cluster membership
//! - [`peers`]: node-to-node transport: one port, mutual TLS and the Raft RPCs
//! - [`ninep`]: 9P messages and a client
//! - [`ipam`]: address pools and leases (pure)
//! - [`durable`]: atomic replacement of small files
//! - [`added`]: backward-compatible fields added to stored types
//! - [`clock`]: the hybrid logical clock
//! - [`mutants`]: injectable bugs, for the simulator only
//! - [`signals`]: shutdown signals
//! - [`text`]: parsing and printing of `attr=value`, `key value`, columns, sizes, durations and refusals

pub mod cli;
pub mod cluster;
pub mod config;
pub mod engine;
pub mod fs;
pub mod guest;
pub mod ipam;
pub mod ninep;
pub mod peers;
pub mod serve;
pub mod text;
pub mod util;
