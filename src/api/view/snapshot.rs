//! Snapshots of VMs.

use super::declare::keywords;
use serde::{Deserialize, Serialize};

/// An element of [`Vm::snapshots`](super::Vm::snapshots).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Snapshot {
    pub created: String,
    /// The size of the disk.
    pub disk: u64,
    /// The guest had frozen its file systems.
    pub frozen: bool,
    pub id: u64,
    /// The container image that had last run on its data, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The size of the saved memory, if it has any.
    pub memory: Option<u64>,
    pub name: String,
    /// The user's description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    pub origin: SnapshotOrigin,
    pub state: SnapshotState,
    /// The space that it takes.
    pub stored: u64,
}

/// The lines of `vms/ID/snapshots/NAME/status` that a [`Snapshot`] lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SnapshotVolumes {
    /// The volumes that are part of the snapshot.
    pub volumes: Vec<String>,
    /// The VM's volumes that are not.
    pub other_volumes: Vec<String>,
}

keywords! {
    /// Whether a snapshot can be used.
    SnapshotState {
        Taking = "taking",
        Ready = "ready",
        Removing = "removing",
        /// Its removal failed halfway, and it can only be removed.
        Damaged = "damaged",
    }
}

keywords! {
    /// Who took a snapshot.
    SnapshotOrigin {
        User = "user",
        Schedule = "schedule",
        Backup = "backup",
        Update = "update",
        Revert = "revert",
        Rollback = "rollback",
    }
}
