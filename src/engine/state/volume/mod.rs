//! Volumes: the data of disks, with their identity, location and snapshots.
//!
//! A VM holds the volume of its first disk, so one transition changes both. Its further disks are [`named`] volumes.
//!
//! ```text
//!   unconfirmed, blank ──started, written──▶ present
//!                  ▲                          │   ▲
//!        blank-disk│     cluster restored,    │   │found, written
//!                  │     node or file gone    ▼   │
//!                  └──────────────────────── missing
//! ```

mod deleted;
mod disk;
pub(crate) mod location;
pub mod named;
pub(crate) mod search;
pub mod snapshot;
pub(crate) mod storage_id;

pub use deleted::DeletedVolumes;
pub use disk::{Disk, DiskKey, PendingWrite};
pub use search::{FoundVolume, Search};
pub use snapshot::memory::is_finishing_resume;

use crate::{Snapshot, SnapshotId};
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The volume of a VM's disk. Its size is the VM's `disk=`, and a VM without one has the default value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Volume {
    pub(crate) id: DiskId,
    pub(crate) contents: Contents,
    /// The id on the label of the copy that a search has adopted. The node that has it relabels it with `id`.
    pub(crate) found_as: Option<DiskId>,
    /// The id of the shared storage that holds it; None for a local disk.
    pub(crate) shared_storage: Option<Arc<str>>,
    /// True if it was written whole, and so needs no image under it.
    pub(crate) is_self_contained: bool,
    /// True from its creation as a clone until it has been copied. It stays true if the copy fails.
    pub(crate) is_unfinished_clone: bool,
    /// Counts as a snapshot while it is being cloned, for the layer that it will share with other forks.
    pub(crate) reserved_bytes: u64,
    /// Oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The last [`Snapshot::number`] that was given out.
    pub(crate) last_snapshot_number: u32,
    /// The highest snapshot id so far, once snapshots have been found that are newer than the log.
    pub(crate) last_snapshot_id: Option<SnapshotId>,
    /// When its last scheduled snapshot was started or skipped, in cluster time; 0 if never.
    pub(crate) last_scheduled_ms: u64,
    /// The timestamp of its last revert, restore or write; 0 if none. See [`crate::vm::generation_id`].
    pub(crate) replaced_at: u64,
}

/// Identifies the authoritative copy of a VM's volume. A later one compares greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DiskId {
    /// Identifies the volume among those that the VM has had; 0 for its first. A copy is obsolete only beside a later
    /// copy with the same value.
    pub since: u64,
    /// The entry that moved it to its current node; 0 if it was created there.
    pub copy: u64,
}

impl DiskId {
    /// The id of another volume. It is a timestamp, because a restored log repeats sequence numbers.
    pub(crate) fn successor(self, now: HybridTime) -> DiskId {
        DiskId { since: now.0.max(self.since.saturating_add(1)), copy: 0 }
    }

    /// The `since` of the volume that a recovery puts in this one's place. All attempts share it, so that a node can
    /// tell an abandoned one from the log alone.
    pub fn since_after_recovery(self) -> u64 {
        self.since.saturating_add(1)
    }
}

/// What the log knows about a volume's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// It is new, or was last used under older rules. Its node knows whether it was created.
    #[default]
    Unconfirmed,
    /// Its data was given up. The next start creates it again.
    Blank,
    /// It exists, and must never be created again.
    Present,
    /// No node is known to have it.
    Missing(Arc<Search>),
}

impl Volume {
    pub fn id(&self) -> DiskId {
        self.id
    }

    /// Oldest first.
    pub fn snapshots(&self) -> &[Snapshot] {
        &self.snapshots
    }

    pub fn last_snapshot_number(&self) -> u32 {
        self.last_snapshot_number
    }

    /// When its last scheduled snapshot was started or skipped, in cluster time; 0 if never.
    pub fn last_scheduled_ms(&self) -> u64 {
        self.last_scheduled_ms
    }

    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    pub fn shared_storage(&self) -> Option<&Arc<str>> {
        self.shared_storage.as_ref()
    }

    pub fn is_unfinished_clone(&self) -> bool {
        self.is_unfinished_clone
    }

    pub fn is_shared(&self) -> bool {
        self.shared_storage.is_some()
    }

    /// The search for it, if no node is known to have it.
    pub fn search(&self) -> Option<&Search> {
        self.contents.search()
    }

    pub fn is_missing(&self) -> bool {
        self.search().is_some()
    }

    /// True if it is missing, and is known to have held data.
    pub fn is_lost(&self) -> bool {
        self.search().is_some_and(|search| !search.may_be_blank)
    }
}
