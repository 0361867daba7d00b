//! Which of a VM's backups is its newest. Recoveries, restores and `/dump` all decide that here.
//!
//! A VM may go on from a backup although a newer one exists: after a recovery, its undoing, or the restore of a deleted
//! VM. The newer backup is then of an abandoned history, and no longer an earlier state of the VM.
//!
//! A backup's *order* is the cluster's time at its end, and higher than that of every earlier backup in its directory.

use serde::{Deserialize, Serialize};

/// The backups whose order lies strictly between these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedPeriod {
    /// The order of the backup that was restored, or the time at which the disks that the VM has returned to were kept.
    pub restored: u64,
    /// The cluster time of the recovery or the restore.
    pub recovered_ms: u64,
}

/// The deleted VM whose history a restored one continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub identity: String,
    pub period: AbandonedPeriod,
}

/// What a VM records about the backups that are its own past.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// Oldest first.
    pub abandoned: Vec<AbandonedPeriod>,
    pub predecessor: Option<Predecessor>,
}

impl Lineage {
    pub fn is_empty(&self) -> bool {
        *self == Lineage::default()
    }
}

pub fn is_abandoned(periods: &[AbandonedPeriod], order: u64) -> bool {
    periods.iter().any(|period| period.restored < order && order < period.recovered_ms)
}

/// The newest backup has the highest. An abandoned one is better only than none.
pub fn preference(is_abandoned: bool, order: u64) -> (bool, u64) {
    (!is_abandoned, order)
}

/// The warning for a newer backup that was not chosen.
pub fn passed_over(backup: &str) -> String {
    format!("{backup} is newer, but is passed over: a recovery, its undoing or a restore has left its writes behind")
}

/// The warning for such a backup that is used.
pub fn abandoned(backup: &str) -> String {
    format!("{backup} has writes that an earlier recovery or restore left behind, and lacks all since then")
}
