//! Recovery: restores the VMs of a lost node from their backups, on other nodes.
//!
//! It works like a migration whose data comes from a backup. The target fills incoming copies, while the VM and its
//! disks stay assigned to the lost node. One entry then switches the VM to those copies, and turns its old disks into
//! [kept](Kept) volumes. Until that entry, a failure or the return of the node changes nothing.
//!
//! ```text
//!   recover, ha=restore ─▶ running ──Chosen──▶ running ──Done──▶ the VM is on the target
//!                             │  ▲                │
//!                             │  └─target lost────┤
//!                             └───────────────────┴─Failed, cancel, node back─▶ the VM is as it was
//! ```

mod abandoned;
pub(crate) mod apply;
pub(crate) mod automatic;
mod kept;
mod policy;
mod stranded;
mod switch;
pub(crate) mod undo;

pub use blixard_text::backup_order::{AbandonedPeriod, Predecessor};
pub use kept::{FormerDisk, Kept};
pub use policy::needs_final_save;
pub use stranded::runs_after_recovery;

use crate::backup::BackupRecord;
use crate::support::keyword_enum::words;
use crate::{Allocation, DiskId, DiskKey, NamedVolume, NodeId, State, Vm, VmId, VmOperations, VolumeId};
use blixard_text::attrs::quote;
use blixard_text::comma_list;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The attributes of the verb `recover`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRequest {
    /// Empty for all that the node strands.
    pub vms: Vec<VmId>,
    /// The admin states that no guest runs on the lost node.
    pub host_is_off: bool,
    pub choices: Choices,
}

/// What an admin accepts for a VM that cannot come back as it was at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choices {
    /// Its surviving disks stay as they are, and so are newer than the restored ones.
    pub allows_mixed: bool,
    pub unsaved: Option<Unsaved>,
}

words!(
    /// What becomes of a lost volume that is not in the backup.
    Unsaved: "choice" {
        /// The VM gets an empty volume in its place.
        Empty = "empty",
        Detach = "detach",
    }
);

/// A recovery in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The lost node.
    pub from: NodeId,
    pub target: NodeId,
    /// The entry that chose the target. It identifies the incoming copies, and reports repeat it.
    pub attempt: u64,
    /// The VM's disks on the lost node. None stands for its first disk.
    pub lost: Vec<Option<VolumeId>>,
    /// Reserved on the target.
    pub reserved: Allocation,
    pub choices: Choices,
    /// `ha=restore` has started it.
    pub is_automatic: bool,
    /// The backup that the target is restoring.
    pub backup: Option<SavedBackup>,
}

/// A backup of a VM in a plan's directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedBackup {
    pub plan: String,
    pub name: String,
    /// The wall time of its data.
    pub taken_ms: u64,
    /// The cluster time of its end, or more. It is greater for a newer backup, even if a clock was wrong.
    pub order: u64,
    /// The [identities](NamedVolume::identity) of its volumes.
    pub volumes: Vec<String>,
}

/// A report of a recovery's target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryReport {
    /// It starts to restore all disks from this backup.
    Chosen(SavedBackup),
    /// It tries again.
    Stalled {
        reason: String,
    },
    Failed {
        reason: String,
    },
    /// All disks are durable. `skipped` says why newer backups or other plans were of no use.
    Done {
        skipped: Vec<String>,
    },
}

/// A VM's last recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The lost node.
    pub node: NodeId,
    pub node_name: Arc<str>,
    pub outcome: Outcome,
    pub automatic: Option<Automatic>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Its operation is running, or `ha=restore` waits for the node.
    Pending,
    Failed(Arc<str>),
    Done {
        at_ms: u64,
        /// None if the VM needed none.
        backup: Option<SavedBackup>,
        skipped: Vec<Arc<str>>,
    },
}

/// The schedule of `ha=restore`, in cluster time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Automatic {
    pub lost_ms: u64,
    /// The next attempt. None after a user has cancelled one.
    pub due_ms: Option<u64>,
    pub failures: u32,
    /// The `max-loss=` of the last attempt. Another value is worth a new attempt at once.
    pub max_loss_ms: Option<u64>,
}

impl RecoveryRequest {
    pub fn selects(&self, vm: &Vm) -> bool {
        self.vms.is_empty() || self.vms.contains(&vm.id)
    }
}

impl Recovery {
    pub fn disks(&self, vm: VmId) -> impl Iterator<Item = DiskKey> {
        self.lost.iter().map(move |volume| DiskKey::of(vm, *volume))
    }

    pub fn volumes<'s>(&self, state: &'s State) -> impl Iterator<Item = &'s NamedVolume> {
        self.lost.iter().flatten().filter_map(|id| state.volumes.get(*id))
    }

    pub fn has_first_disk(&self) -> bool {
        self.lost.contains(&None)
    }

    /// False if only volumes are lost that no backup can have.
    pub fn needs_backup(&self, state: &State, vm: &Vm) -> bool {
        self.has_first_disk() || self.volumes(state).any(|volume| volume.is_saved_with(vm))
    }

    /// The id of the copy that replaces this one. It is of another volume, so the old copy never counts as obsolete.
    pub fn new_id(&self, old: DiskId) -> DiskId {
        DiskId { since: old.since_after_recovery(), copy: self.attempt }
    }
}

impl SavedBackup {
    pub fn has(&self, volume: &NamedVolume) -> bool {
        self.volumes.contains(&volume.identity())
    }
}

impl RecoveryRecord {
    pub fn is_done(&self) -> bool {
        matches!(self.outcome, Outcome::Done { .. })
    }
}

impl NamedVolume {
    /// A VM without a first disk has no backups.
    pub fn is_saved_with(&self, vm: &Vm) -> bool {
        !self.settings.skips_backups && !vm.spec.is_diskless()
    }
}

impl VmOperations {
    /// The node that restores this disk of the VM. None stands for its first disk.
    pub fn recovery_target_of(&self, volume: Option<VolumeId>) -> Option<NodeId> {
        let recovery = self.recovery()?;
        recovery.lost.contains(&volume).then_some(recovery.target)
    }
}

/// The part of a VM that says what it could be restored from, and what became of its last recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryState {
    /// One for each plan that saves it.
    pub(crate) backups: Vec<BackupRecord>,
    pub(crate) record: Option<Arc<RecoveryRecord>>,
    /// Oldest first.
    pub(crate) abandoned: Vec<AbandonedPeriod>,
    /// The deleted VM that it was restored from, under that VM's name.
    pub(crate) predecessor: Option<Arc<Predecessor>>,
    /// It has left a plan that had saved it.
    pub(crate) has_left_plan: bool,
}

impl RecoveryState {
    pub fn record(&self) -> Option<&RecoveryRecord> {
        self.record.as_deref()
    }

    /// True if a backup plan has a record of the VM.
    pub fn is_in_plan(&self) -> bool {
        !self.backups.is_empty()
    }

    pub fn has_left_plan(&self) -> bool {
        self.has_left_plan
    }

    /// True if the VM was restored from a deleted VM, under the same name.
    pub fn has_predecessor(&self) -> bool {
        self.predecessor.is_some()
    }

    /// True while it is being recovered, or `ha=restore` is about to do that.
    pub fn awaits_recovery(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.outcome == Outcome::Pending)
    }
}

/// Each attribute after a space.
impl fmt::Display for RecoveryRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.vms.is_empty() {
            write!(f, " vms={}", comma_list::print(&self.vms))?;
        }
        if self.host_is_off {
            f.write_str(" host-off=yes")?;
        }
        if self.choices.allows_mixed {
            f.write_str(" mixed=yes")?;
        }
        if let Some(unsaved) = self.choices.unsaved {
            write!(f, " unsaved={unsaved}")?;
        }
        Ok(())
    }
}

/// The report in the audit trail.
impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoveryReport::Chosen(backup) => {
                write!(f, "chosen plan={} backup={}", quote(&backup.plan), quote(&backup.name))
            }
            RecoveryReport::Stalled { .. } => f.write_str("stalled"),
            RecoveryReport::Failed { .. } => f.write_str("failed"),
            RecoveryReport::Done { .. } => f.write_str("done"),
        }
    }
}
