//! The work on a backup plan's directory. A process of its own does it, as a client of the tree.

use super::plan_query::Query;
use blixard_engine_state::backup::PlanSpec;
use blixard_engine_state::{PlanId, VmId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The process reads it from its standard input, after its length in four bytes. 9P follows on the same socket. Each
/// line of its output is a `PlanReport` or a [`Progress`] in JSON, or text for the user.
#[derive(Serialize, Deserialize)]
pub struct BackupJob {
    pub plan: String,
    /// Marks the plan's backups.
    pub key: String,
    /// With `keep_zone` written out.
    pub spec: PlanSpec,
    /// The mount point that the directory must be on, once that is known.
    pub mount: Option<String>,
    /// Hides the backups of all other users' disks.
    pub owner: Option<String>,
    pub action: Action,
}

#[derive(Serialize, Deserialize)]
pub enum Action {
    Backup(Selection),
    /// With the repository, once it has a copy.
    Verify(Result<Option<OffsiteAccess>, String>),
    List,
    Originals,
    /// One VM, between runs.
    Save {
        vm: VmId,
        /// When the last successful run ended, or 0.
        last_run_ms: u64,
    },
    /// Fails unless the backup is intact, and of this VM or of one of its volumes.
    CheckRestorable {
        backup: String,
        vm: VmId,
    },
    Restore {
        backup: String,
        name: Option<String>,
        replace: bool,
        is_trial: bool,
        attributes: Vec<String>,
    },
    /// The answer takes the place of 9P on the socket.
    Answer {
        query: Query,
        /// The name or number of each VM in the query, by its identity.
        labels: BTreeMap<String, String>,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Selection {
    pub vms: Vec<VmId>,
    pub detached_volumes: Vec<String>,
    /// The volumes that want backups, and that the plan does not save.
    pub other_volumes: Vec<String>,
    /// False while the host's clock is in doubt.
    pub may_prune: bool,
    /// What has gone wrong before the run. It saves what it can, and then fails.
    pub errors: Vec<String>,
    /// False after a failed verification: everything is read, and damaged chunks are replaced.
    pub trusts_directory: bool,
    pub offsite: Option<OffsiteAccess>,
}

#[derive(Serialize, Deserialize)]
pub struct OffsiteAccess {
    pub password: String,
    /// `NAME=VALUE` lines.
    pub credentials: String,
    /// False once a copy has been made, so that a repository that has vanished is an error.
    pub may_create: bool,
}

/// How far a save or a restore is with its current disk.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Progress {
    pub phase: Phase,
    pub done_bytes: u64,
    /// 0 if the phase copies nothing.
    pub total_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Preparing,
    Stopping,
    Verifying,
    Copying,
    Starting,
}

/// A user's request to the plan's node. Dropping the receiver cancels it.
pub struct PlanRequest {
    pub plan: PlanId,
    pub user: String,
    pub action: Action,
    pub reply: oneshot::Sender<Result<String, String>>,
}
