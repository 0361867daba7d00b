//! Volumes, and the storages that hold disks.

use super::declare::{is_default, keywords};
use super::health::Health;
use serde::{Deserialize, Serialize};

/// `volumes/NAME/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Volume {
    pub id: u64,
    pub name: String,
    pub state: VolumeState,
    pub size: u64,
    /// The VM that it is attached to.
    pub vm: Option<u64>,
    /// The node that has its data or works on it.
    pub node: Option<String>,
    /// The node that it is being copied to.
    pub moving_to: Option<String>,
    /// `local` or `shared`.
    pub storage: String,
    pub storage_name: String,
    /// The name of its directory in the storage.
    pub directory: String,
    /// What backups know it by.
    pub identity: Option<String>,
    pub snapshots: u64,
    /// The limit of operations per second, or 0.
    pub iops: u32,
    /// The limit of bytes per second, or 0.
    pub bandwidth: u64,
    /// Backups include it.
    pub backup: bool,
    /// Deleting it is refused.
    pub protect: bool,
    /// Its running operation.
    pub operation: Option<u64>,
    pub owner: String,
    pub version: u64,
    pub created: String,
    pub changed: String,
    pub error: Option<String>,
    /// What it was before a recovery replaced that from a backup, such as `the disk of vm 7`.
    #[serde(skip_serializing_if = "is_default")]
    pub kept_from: Option<String>,
    /// When that recovery ended.
    #[serde(skip_serializing_if = "is_default")]
    pub kept_since: Option<String>,
    /// The lost node that has its data. It cannot be used until that node returns.
    #[serde(skip_serializing_if = "is_default")]
    pub awaits_node: Option<String>,
    /// How full its file system is, while a container has it mounted.
    #[serde(skip_serializing_if = "is_default")]
    pub used_percent: Option<u8>,
    /// Set while that file system is nearly full.
    #[serde(skip_serializing_if = "is_default")]
    pub warning: Option<String>,
}

/// `storage/NAME/json`. Its sizes are rounded down.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Storage {
    pub name: String,
    /// `dir` or a driver for Ceph.
    pub driver: String,
    pub health: Health,
    /// Disks without `storage=` go here.
    pub default: bool,
    pub disks: u64,
    /// The sum of the sizes of its disks.
    pub allocated: u64,
    pub used: Option<u64>,
    pub size: Option<u64>,
    /// Ceph's pool.
    pub pool: Option<String>,
    /// Ceph's monitors, separated by commas.
    pub monitors: Option<String>,
    /// Ceph's user.
    pub user: Option<String>,
    /// The name of the secret with that user's key.
    pub secret: Option<String>,
    pub error: Option<String>,
}

keywords! {
    /// What is being done to a volume.
    VolumeState {
        Creating = "creating",
        Ready = "ready",
        Moving = "moving",
        Writing = "writing",
        Merging = "merging",
        /// No node has its data.
        Missing = "missing",
        /// It never got its contents.
        Failed = "failed",
    }
}
