//! Samples of resource usage.

use serde::{Deserialize, Serialize};

/// The CPU and memory columns of a line of `usage` or `vm-usage`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UsageRow {
    /// Only `vm-usage` names the VM.
    pub vm: Option<u64>,
    pub time: String,
    /// In percent: of one core for a VM, and of all cores for a node.
    pub cpu: Option<f64>,
    /// What is in use on the host.
    pub memory: Option<u64>,
    /// What the guest reports as in use.
    pub guest_memory: Option<u64>,
    /// Only nodes have it.
    pub memory_total: Option<u64>,
}
