//! The recovery of a lost node's VMs from their backups.

use super::declare::keywords;
use serde::{Deserialize, Serialize};

/// A record of `nodes/NAME/recovery`: a VM that the node strands or has stranded, or a detached volume on it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Recovery {
    /// None for a volume.
    pub vm: Option<u64>,
    pub name: Option<String>,
    /// The name of a detached volume, which stays on the node.
    pub volume: Option<String>,
    pub state: RecoveryState,
    /// The VM is started once it is recovered.
    pub starts: bool,
    /// Some of its data is only on the node, so it needs a backup.
    pub from_backup: bool,
    /// The attributes that the verb `recover` needs for it: `host-off`, `mixed` or `unsaved`.
    pub needs: Vec<String>,
    /// Why it needs `mixed` or `unsaved`.
    pub choice: Option<String>,
    /// Why it cannot be recovered whatever the attributes are, such as a lack of room.
    pub obstacle: Option<String>,
    /// The number of snapshots that a recovery takes from it.
    pub lost_snapshots: u64,
    /// The backup that was or is being used, or else its newest one.
    pub backup: Option<String>,
    /// The plan that has that backup.
    pub plan: Option<String>,
    /// The time of that backup's data.
    pub backup_time: Option<String>,
    /// A duration, such as `5m`. For a recovered VM it is the age at the recovery.
    pub backup_age: Option<String>,
    /// The node that is restoring it, or that has it now.
    pub target: Option<String>,
    /// Its running operation.
    pub operation: Option<u64>,
    /// When `ha=restore` acts.
    pub due: Option<String>,
    /// Why its recovery has failed, or makes no progress.
    pub error: Option<String>,
    /// The volumes that have the disks which this recovery has replaced.
    pub kept_volumes: Vec<String>,
    /// Such as a backup that was skipped, or a plan that could not be asked.
    pub warnings: Vec<String>,
}

keywords! {
    /// How far the recovery of a VM is.
    RecoveryState {
        /// Its node is lost, and nobody has asked for a recovery.
        Stranded = "stranded",
        /// `ha=restore` has not acted yet.
        Waiting = "waiting",
        Running = "running",
        Failed = "failed",
        Done = "done",
    }
}
