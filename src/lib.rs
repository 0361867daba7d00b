//! Blixard presents a cluster of machines as a file tree.
//!
//! Each layer is a crate named after its directory: `src/engine/state` is `blixard-engine-state`. This crate gathers
//! them into one module tree for the tests and benchmarks. docs/internals/architecture.md has the map.
//!
//! **All these Rust items are internal,** and change without notice. The interface that releases keep stable is the
//! file tree, the command line and the configuration.

#![cfg(feature = "node")]

pub use blixard_api as api;
pub use blixard_cli as cli;
pub use blixard_cluster as cluster;
pub use blixard_config as config;
pub use blixard_gateway as gateway;
pub use blixard_ipam as ipam;
pub use blixard_ninep as ninep;
pub use blixard_peers as peers;
pub use blixard_risks as risks;
pub use blixard_serve as serve;
pub use blixard_share as share;
pub use blixard_text as text;
pub use blixard_util as util;

/// The replicated state machine, its log, and the agent that runs VMs and jobs on each host.
pub mod engine {
    pub use blixard_engine::*;
    pub use blixard_engine_adapters as adapters;
    pub use blixard_engine_agent as agent;
    pub use blixard_engine_host as host;
    pub use blixard_engine_hypervisor as hypervisor;
    pub use blixard_engine_log as log;
    pub use blixard_engine_services as services;
    pub use blixard_engine_state as state;
    pub use blixard_engine_volumes as volumes;
}

/// The file tree and its frontends.
pub mod fs {
    pub use blixard_fs::*;
    pub use blixard_fs_fuse as fuse;
    pub use blixard_fs_http as http;
    pub use blixard_fs_ninep as ninep;
    pub use blixard_fs_remote as remote;
    pub use blixard_fs_tree as tree;
}

/// The protocol between a host and its guests, and the guest agent.
pub mod guest {
    pub use blixard_guest::*;
    pub use blixard_guest_agent as agent;
}
