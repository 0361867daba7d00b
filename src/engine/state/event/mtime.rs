//! Modification times and versions for each object directory and its summary files.

use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The kinds of objects; each has one directory in the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectKind {
    Vm,
    Node,
    Image,
    /// Address pools.
    Pool,
    User,
    Job,
    /// Job queues.
    Queue,
    /// Job adapters.
    Adapter,
    Secret,
    Hook,
    /// OpenTofu workspaces.
    Workspace,
    Operation,
    Volume,
    Storage,
    /// Backup plans.
    Plan,
    Hostdev,
}

/// The entry that last changed something, and its time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastChange {
    /// 0 if there has been no change.
    pub seq: u64,
    /// Cluster time.
    pub at: HybridTime,
}

/// The latest changes to the objects of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryTimes {
    /// The last creation, deletion or rename, which changes the output of `ls`.
    pub members: LastChange,
    /// The last change to any object, which changes `list` and `json`.
    pub objects: LastChange,
}
