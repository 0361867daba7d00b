//! The hosts of the cluster.

use super::declare::{is_default, keywords};
use super::health::Health;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `nodes/NAME/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Node {
    pub id: u64,
    pub name: String,
    pub state: NodeState,
    pub health: Health,
    pub version: u64,
    pub role: NodeRole,
    pub raft_id: u64,
    /// Where other nodes reach it; empty if they do not.
    pub address: String,
    /// The version of its program.
    pub release: String,
    /// The newest rules that it knows.
    pub entry_format: u8,
    pub lease_ms: u64,
    pub schedule: Schedule,
    /// The number of VMs that are placed on it.
    pub vms: u64,
    /// The VM that a drain is moving.
    pub moving: Option<u64>,
    pub migrating_out: Vec<u64>,
    pub migrating_in: Vec<u64>,
    pub hypervisor: String,
    pub arch: String,
    pub machine_types: Vec<String>,
    pub cpu_models: Vec<String>,
    /// The identity of the shared directory that it has mounted.
    pub shared_storage: Option<String>,
    pub memory: u64,
    /// The memory of its VMs and jobs.
    pub memory_promised: u64,
    pub cpus: u32,
    pub vcpus_promised: u64,
    /// The most vCPUs of one VM.
    pub vcpus_max: Option<u32>,
    pub disk: u64,
    pub disk_promised: u64,
    pub spec: NodeSpec,
    pub problems: Vec<Problem>,
    /// Only for the node that the client is connected to.
    pub local: Option<NodeLocal>,
    pub changed: String,
}

/// A line of `nodes/list`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeRow {
    pub name: String,
    pub id: u64,
    pub state: NodeState,
    pub schedule: Schedule,
    pub role: NodeRole,
    pub vms: u64,
    pub hypervisor: String,
    pub memory: u64,
    /// The memory of its VMs and jobs.
    pub promised: u64,
    pub cpus: u32,
    pub health: Health,
}

/// A node's attributes. The overcommit ratios are in percent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeSpec {
    pub labels: Vec<String>,
    pub memory_ratio: u32,
    pub cpu_ratio: Option<u32>,
    pub disk_ratio: u32,
}

/// A part of a node that is not healthy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Problem {
    /// Such as `disk` or `clock`.
    pub part: String,
    pub state: Health,
    pub reason: String,
}

/// `nodes/NAME/local`: what only the node itself knows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeLocal {
    pub raft_term: Option<u64>,
    pub raft_lag: Option<u64>,
    pub quorum: bool,
    pub history_bytes: Option<u64>,
    /// Such as `kvm`.
    #[serde(skip_serializing_if = "is_default")]
    pub accelerator: Option<String>,
    /// The boot ID of its host's kernel.
    #[serde(skip_serializing_if = "is_default")]
    pub boot_id: Option<String>,
    /// The fingerprint of the cluster's certificate authority.
    #[serde(skip_serializing_if = "is_default")]
    pub ca_sha256: Option<String>,
    /// The path of the program that it gives to guests.
    #[serde(skip_serializing_if = "is_default")]
    pub guest_agent: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub images_directory: Option<String>,
    pub warnings: Vec<String>,
    /// The first value of every other key. These keys depend on the host.
    #[serde(flatten)]
    pub other: BTreeMap<String, Option<String>>,
}

keywords! {
    /// A node's last known state.
    NodeState {
        Up = "up",
        /// It has shut down cleanly.
        Down = "down",
        /// Its lease has expired.
        Lost = "lost",
    }
}

keywords! {
    /// A node's part in Raft.
    NodeRole {
        Voter = "voter",
        Learner = "learner",
        Worker = "worker",
    }
}

keywords! {
    /// Whether a node accepts VMs.
    Schedule {
        Open = "open",
        Cordoned = "cordoned",
        Draining = "draining",
        Drained = "drained",
        Leaving = "leaving",
    }
}
