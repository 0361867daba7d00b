//! OpenTofu workspaces.

use super::declare::{is_default, keywords};
use serde::{Deserialize, Serialize};

/// `tofu/NAME/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Workspace {
    pub id: u64,
    pub name: String,
    pub owner: String,
    pub state: WorkspaceState,
    /// The name of the current version.
    pub current: Option<String>,
    pub serial: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub lineage: Option<String>,
    pub bytes: Option<u64>,
    pub versions: u64,
    /// The checks that the next write may fail.
    pub accept: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    pub users: Vec<String>,
    pub require_lock: bool,
    pub protect: bool,
    /// A duration, or `none`.
    pub lock_lease: String,
    pub keep_versions: u64,
    /// A duration.
    pub keep_age: String,
    pub changed: String,
}

keywords! {
    /// Whether a workspace has a state, and whether somebody holds its lock.
    WorkspaceState {
        Empty = "empty",
        Locked = "locked",
        Ready = "ready",
    }
}
