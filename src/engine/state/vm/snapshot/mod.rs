//! Snapshots of a VM's disk. The state holds their records; the node that has the disk holds the data, one frozen
//! layer per snapshot, and changes it in [disk jobs](DiskJob).
//!
//! ```text
//!   snapshot ─▶ taking ──done──▶ ready ──remove──▶ removing ──done──▶ gone
//!                 │                ▲                   │
//!                 └─failed─▶ gone  └──────failed───────┘
//! ```

mod clone;
mod invariants;
mod job;
mod schedule;
mod verbs;

pub(super) use clone::clone_vm;
pub(super) use invariants::snapshot_invariants;
pub(super) use job::job_reported;
pub use job::{DiskJob, DiskJobEvent, DiskJobOutcome};
pub use schedule::SNAPSHOT_KEEP_DEFAULT;
pub(super) use schedule::{check_schedule, snapshot_due};
pub(super) use verbs::{check_not_read, remove, revert, take};

use crate::keyword_enum::words;
use crate::{SnapshotId, Vm};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most snapshots of one VM. Each is an open file in QEMU, and a read may have to consult all of them.
pub const SNAPSHOTS_MAX: usize = 32;
/// The highest [`Snapshot::number`]: the tree has 20 bits for it.
pub const SNAPSHOT_NUMBER_MAX: u32 = (1 << 20) - 1;

words!(
    /// Where a snapshot is in its life.
    SnapshotPhase: "snapshot state" {
        /// Its layer may not exist yet.
        Taking = "taking",
        Ready = "ready",
        /// Its layer is being merged away, or is queued for that.
        Removing = "removing",
    }
);

words!(
    /// Why a snapshot was taken.
    SnapshotOrigin: "snapshot origin" {
        User = "user",
        /// By `snapshot-every=`. Only these are rotated.
        Schedule = "schedule",
        /// For the duration of a backup. The VM's next backup removes it.
        Backup = "backup",
    }
);

/// The record of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: SnapshotId,
    /// Counts the VM's snapshots from 1, for default names and qid paths. It wraps at [`SNAPSHOT_NUMBER_MAX`].
    pub number: u32,
    /// Unique within the VM.
    pub name: Arc<str>,
    pub created: HybridTime,
    pub phase: SnapshotPhase,
    /// The VM's `disk=` when it was taken.
    pub disk_bytes: u64,
    /// The space that its layer takes on the node; 0 while it is being taken.
    pub stored_bytes: u64,
    /// True if the guest's file systems were frozen while it was taken.
    pub was_frozen: bool,
    pub origin: SnapshotOrigin,
}

impl Snapshot {
    /// Its share of the owner's disk quota. Until its size is known, it counts as a full disk.
    fn charged_bytes(&self) -> u64 {
        match self.phase {
            SnapshotPhase::Taking => self.disk_bytes,
            SnapshotPhase::Ready | SnapshotPhase::Removing => self.stored_bytes,
        }
    }
}

impl Vm {
    pub fn snapshot(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.id == id)
    }

    /// The snapshot with this name, in any phase.
    ///
    /// # Errors
    /// ENOENT.
    pub fn snapshot_named(&self, name: &str) -> Result<&Snapshot, Refusal> {
        self.snapshots.iter().find(|snapshot| *snapshot.name == *name).ok_or_else(|| {
            Refusal::not_found(format!("snapshot '{}' was not found: see vms/{}/snapshots/list", shown(name), self.id))
        })
    }

    /// The snapshot with this name, if its data can be read.
    ///
    /// # Errors
    /// ENOENT. EBUSY: it is being taken or removed.
    pub fn ready_snapshot(&self, name: &str) -> Result<&Snapshot, Refusal> {
        let snapshot = self.snapshot_named(name)?;
        let reason = match snapshot.phase {
            SnapshotPhase::Ready => return Ok(snapshot),
            SnapshotPhase::Taking => "it is still being taken; wait for that",
            SnapshotPhase::Removing => "it is being removed",
        };
        Err(Refusal::busy(format!("snapshot '{name}' of {} is busy: {reason}", self.display_name())))
    }

    /// The disk quota that its snapshots use.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots.iter().map(Snapshot::charged_bytes).fold(0, u64::saturating_add)
    }

    /// Drops the records of a disk that is lost or being deleted.
    pub(super) fn forget_snapshots(&mut self) {
        (self.snapshots, self.disk_job, self.disk_job_error) = (Vec::new(), None, None);
    }

    fn snapshot_mut(&mut self, id: SnapshotId) -> Option<&mut Snapshot> {
        self.snapshots.iter_mut().find(|snapshot| snapshot.id == id)
    }
}
