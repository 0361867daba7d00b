//! The files in the root of the tree.

use super::declare::is_default;
use super::health::Health;
use super::user::Role;
use serde::{Deserialize, Serialize};

/// `/json` and `/status`. A confined user has neither; see [`Me`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: Option<String>,
    /// The node that the client is connected to.
    #[serde(skip_serializing_if = "is_default")]
    pub node: Option<String>,
    /// The number of the last log entry that this node has applied.
    pub seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub state_hash: Option<String>,
    /// The time of that entry.
    pub time: String,
    /// Such as `2 up of 3`.
    pub nodes: String,
    pub health: Health,
    pub nodes_degraded: u64,
    pub nodes_unhealthy: u64,
    pub voters: u64,
    pub raft_voters: u64,
    pub leader: Option<String>,
    pub quorum: bool,
    /// Without a quorum, the duration since the last entry.
    #[serde(skip_serializing_if = "is_default")]
    pub age: Option<String>,
    /// Why this node refuses writes.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_full: Option<String>,
    pub warnings: Vec<String>,
    pub vms: u64,
    pub vms_running: u64,
    pub vms_failed: u64,
    pub vms_degraded: u64,
    pub vms_unhealthy: u64,
    pub vms_node_lost: u64,
    pub storage_degraded: u64,
    pub backups_failed: u64,
    /// The number of risks that the reader may see, without accepted ones.
    #[serde(skip_serializing_if = "is_default")]
    pub risks: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub health_reason: Option<String>,
    /// The nodes that only pretend to run VMs, separated by commas.
    #[serde(skip_serializing_if = "is_default")]
    pub simulated_nodes: Option<String>,
    pub images: u64,
    pub jobs: u64,
    /// The rules in force.
    pub rules: u8,
    pub network_services: bool,
    pub private: bool,
    pub restrict_low_ports: bool,
    /// This setting and those below are in the syntax of `set`.
    pub history_keep: String,
    pub history_size: String,
    pub resident_jobs: String,
    #[serde(skip_serializing_if = "is_default")]
    pub egress_private: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub acme: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub acme_eab: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub acme_email: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub acme_budget: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub builder_image: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub proxy: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub proxy_resolves: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_proxy: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub default_quota: Option<String>,
}

/// `/me`: the caller.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Me {
    pub user: String,
    pub role: Role,
    pub uid: Option<u32>,
    /// The VMs that the caller is confined to.
    pub within: Vec<u64>,
    pub authenticated_by: String,
    /// The caller's address.
    pub from: Option<String>,
    /// The protocol of the connection.
    pub dialect: String,
    /// Only a confined user gets this key and those below, in place of [`ClusterStatus`].
    pub cluster: Option<String>,
    pub node: Option<String>,
    pub seq: Option<u64>,
    pub quorum: Option<bool>,
}

/// `/version`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Version {
    /// The version of the node's program.
    pub blixard: String,
    /// The newest rules that the node knows.
    pub entry_format: u8,
    pub state_format: u8,
    /// The rules in force.
    pub rules: u8,
}

/// `/clock`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Clock {
    pub now: String,
    /// The logical part of the hybrid clock.
    pub counter: u64,
    /// The time of the last log entry.
    pub newest_entry: String,
}
