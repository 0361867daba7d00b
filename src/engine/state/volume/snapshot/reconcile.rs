//! Makes the records of snapshots match the files, which may be newer than a log that was restored from a backup.

use super::{CHAIN_MAX, Snapshot, SnapshotOrigin, SnapshotPhase};
use crate::transaction::Moment;
use crate::{SnapshotId, Volume};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};

/// A snapshot whose data a node has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundSnapshot {
    pub id: SnapshotId,
    pub disk_bytes: u64,
    pub stored_bytes: u64,
    /// A merge into it has begun.
    pub is_damaged: bool,
}

impl FoundSnapshot {
    pub(crate) fn check_all(found: &[FoundSnapshot]) -> Result<(), Refusal> {
        if found.len() <= CHAIN_MAX && found.is_sorted_by(|older, newer| older.id < newer.id) {
            return Ok(());
        }
        Err(Refusal::invalid(format!("invalid report: expected at most {CHAIN_MAX} snapshots, oldest first")))
    }
}

impl Volume {
    /// Drops the records that have no data, and adds one named `found-N` for each unknown snapshot.
    pub(crate) fn reconcile_snapshots(&mut self, found: &[FoundSnapshot], at: Moment) {
        self.release_bases(|_| true);
        self.snapshots.retain(|known| found.iter().any(|found| found.id == known.id));
        for found in found {
            if self.snapshot(found.id).is_none() {
                let (number, name) = self.next_snapshot_number("found");
                self.snapshots.push(Snapshot::new(
                    found.id,
                    number,
                    &name,
                    found.disk_bytes,
                    SnapshotOrigin::User,
                    at.now,
                ));
            }
            if let Some(snapshot) = self.snapshot_mut(found.id) {
                snapshot.stored_bytes = found.stored_bytes;
                snapshot.phase = if found.is_damaged { SnapshotPhase::Damaged } else { SnapshotPhase::Ready };
            }
        }
        self.snapshots.sort_by_key(|snapshot| snapshot.id);
        self.last_snapshot_id = self.last_snapshot_id.max(found.last().map(|newest| newest.id));
    }
}
