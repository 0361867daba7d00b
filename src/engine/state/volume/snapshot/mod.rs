//! Snapshots of a VM's disk. The state holds their records; the node that has the disk holds the data, one frozen
//! layer per snapshot, and changes it in [disk jobs](crate::DiskJob).
//!
//! ```text
//!   snapshot ─▶ taking ──done──▶ ready ──remove──▶ removing ──done──▶ gone
//!                 │                ▲                   │
//!                 └─failed─▶ gone  └──────failed───────┴─failed in the merge─▶ damaged
//! ```

pub(crate) mod clone;
pub(crate) mod fork;
mod invariants;
pub(crate) mod memory;
mod reconcile;
pub(crate) mod safety;
mod schedule;
mod verbs;

pub(crate) use clone::{clone_current, clone_vm, remove_unused_snapshots};
pub use fork::Template;
pub(crate) use fork::fork;
pub(crate) use invariants::snapshot_invariants;
pub use memory::{MemoryFile, Resume, ResumeCause, SavedMemory};
pub(crate) use memory::{suspend, take_with_memory};
pub use reconcile::FoundSnapshot;
pub use schedule::SNAPSHOT_KEEP_DEFAULT;
pub(crate) use schedule::{check_schedule, rotate, snapshot_due};
pub(crate) use verbs::{begin_revert, remove, revert, take, take_for_update, take_temporary};

use crate::support::keyword_enum::words;
use crate::vm::LastBoot;
use crate::{SnapshotId, Vm, VmId, Volume};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most snapshots of one VM. Each is an open file in QEMU, and a read may have to consult all of them.
pub const SNAPSHOTS_MAX: usize = 32;
/// The most plans that keep a snapshot of one VM. A further plan reads the whole disk each time.
pub(crate) const BASES_MAX: usize = 3;
/// The most layers: those two kinds, the snapshot of a backup, and one that an earlier backup could not remove.
pub const CHAIN_MAX: usize = SNAPSHOTS_MAX + BASES_MAX + 2;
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
        /// Its removal failed after newer data was merged into it. It can only be removed.
        Damaged = "damaged",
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
        /// By `update`. A later update that succeeds removes it, unless it has the last version that has worked.
        Update = "update",
        /// Before a revert of protected data. The next such revert that succeeds removes it.
        Revert = "revert",
        /// By `rollback`. Only a user removes it.
        Rollback = "rollback",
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
    /// It belongs to a backup, a clone or a suspend, and is removed when that ends.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_temporary: bool,
    /// It was damaged before its current removal, so cancelling that must not make it ready.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub was_damaged: bool,
    /// It is temporary, but stays as the base of this plan's next backup.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub base_of: Option<crate::PlanId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub memory: Option<Arc<SavedMemory>>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_boot: Option<Arc<LastBoot>>,
    /// The current or last revert to it has `with-image=yes`.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub reverts_image: bool,
    /// A plan has taken it for a save. See [`crate::operation::routine`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_routine: bool,
    /// The names of the volumes that were part of it, and have been deleted.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub deleted_volumes: Vec<Arc<str>>,
    /// The current or last revert to it is a rollback, and so returns to its boot settings too.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub reverts_settings: bool,
    /// An update has left a version that had worked, and this is its data.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub has_good_version: bool,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub taken_for: Option<DependentUpdate>,
    /// The user's description.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub note: Option<Arc<str>>,
}

/// The update of another VM that has taken a snapshot of this one, because its new version may change this one's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependentUpdate {
    pub vm: VmId,
    /// That VM's own snapshot from the same moment.
    pub snapshot: SnapshotId,
    /// An update of that VM has succeeded since, so the next success removes the snapshot.
    pub has_outlived_success: bool,
}

impl Snapshot {
    fn new(
        id: SnapshotId,
        number: u32,
        name: &str,
        disk_bytes: u64,
        origin: SnapshotOrigin,
        now: HybridTime,
    ) -> Snapshot {
        Snapshot {
            id,
            number,
            name: name.into(),
            created: now,
            phase: SnapshotPhase::Taking,
            disk_bytes,
            stored_bytes: 0,
            was_frozen: false,
            origin,
            is_temporary: false,
            was_damaged: false,
            base_of: None,
            memory: None,
            last_boot: None,
            reverts_image: false,
            is_routine: false,
            deleted_volumes: Vec::new(),
            reverts_settings: false,
            has_good_version: false,
            taken_for: None,
            note: None,
        }
    }

    /// True if it is removed as soon as nothing reads it.
    pub(crate) fn is_disposable(&self) -> bool {
        self.is_temporary && self.base_of.is_none()
    }

    pub(crate) fn mark_for_removal(&mut self) {
        self.base_of = None;
        self.was_damaged |= self.phase == SnapshotPhase::Damaged;
        self.phase = SnapshotPhase::Removing;
    }

    fn memory_bytes(&self) -> u64 {
        self.memory.as_ref().map_or(0, |memory| memory.bytes())
    }

    /// Its share of the owner's disk quota. Until its size is known, it counts as a full disk.
    fn charged_bytes(&self) -> u64 {
        self.memory_bytes().saturating_add(match self.phase {
            _ if self.is_temporary => 0,
            SnapshotPhase::Taking => self.disk_bytes,
            SnapshotPhase::Ready | SnapshotPhase::Removing | SnapshotPhase::Damaged => self.stored_bytes,
        })
    }
}

impl Volume {
    pub fn snapshot(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.id == id)
    }

    pub(crate) fn snapshot_mut(&mut self, id: SnapshotId) -> Option<&mut Snapshot> {
        self.snapshots.iter_mut().find(|snapshot| snapshot.id == id)
    }

    /// The snapshot that the plan of this one has kept from its previous backup.
    pub fn base_for(&self, snapshot: &Snapshot) -> Option<&Snapshot> {
        self.snapshots
            .iter()
            .rfind(|older| older.id < snapshot.id && older.base_of.is_some() && older.base_of == snapshot.base_of)
    }

    /// Lets go of some of the snapshots that plans keep. They are then removed, and the next backup reads everything.
    pub(crate) fn release_bases(&mut self, is_released: impl Fn(&Snapshot) -> bool) {
        self.snapshots.iter_mut().filter(|snapshot| is_released(snapshot)).for_each(|snapshot| snapshot.base_of = None);
    }

    /// The disk quota that its snapshots use.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots.iter().map(Snapshot::charged_bytes).fold(self.reserved_bytes, u64::saturating_add)
    }

    /// The space that its snapshots take.
    pub fn stored_snapshot_bytes(&self) -> u64 {
        self.snapshots
            .iter()
            .flat_map(|snapshot| [snapshot.stored_bytes, snapshot.memory_bytes()])
            .fold(self.reserved_bytes, u64::saturating_add)
    }

    /// Takes the next number that no snapshot has, and whose default name is free. Returns it with that name.
    fn next_snapshot_number(&mut self, prefix: &str) -> (u32, String) {
        let numbers = (self.last_snapshot_number + 1..=SNAPSHOT_NUMBER_MAX).chain(1..=SNAPSHOT_NUMBER_MAX);
        let is_free = |(number, name): &(u32, String)| {
            self.snapshots.iter().all(|snapshot| snapshot.number != *number && *snapshot.name != **name)
        };
        let (number, name) =
            numbers.map(|number| (number, format!("{prefix}-{number}"))).find(is_free).unwrap_or_default();
        self.last_snapshot_number = number;
        (number, name)
    }

    /// Takes an id above all earlier ones, because the ids order the layers.
    fn next_snapshot_id(&mut self, seq: u64) -> SnapshotId {
        let id = SnapshotId(self.last_snapshot_id.map_or(seq, |last| seq.max(last.0.saturating_add(1))));
        self.last_snapshot_id = self.last_snapshot_id.and(Some(id));
        id
    }
}

impl Vm {
    /// The snapshot with this name, in any phase.
    ///
    /// # Errors
    /// ENOENT.
    pub fn snapshot_named(&self, name: &str) -> Result<&Snapshot, Refusal> {
        self.volume.snapshots.iter().find(|snapshot| *snapshot.name == *name).ok_or_else(|| {
            Refusal::not_found(message!(
                format!("snapshot '{}' was not found: see ", shown(name)),
                Message::read(format!("vms/{}/snapshots/list", self.id))
            ))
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
            SnapshotPhase::Damaged => "it was partly merged by a removal that failed; remove it again",
        };
        Err(Refusal::busy(format!("snapshot '{name}' of {} is busy: {reason}", self.display_name())))
    }
}
