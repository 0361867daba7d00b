//! Records the backups of a history that a recovery has abandoned. [`backup_order`] explains them.

use super::{Kept, SavedBackup};
use crate::RecoveryState;
use blixard_text::backup_order::{self, AbandonedPeriod, Lineage};

/// Backups from before this many recoveries are too old to be chosen, because the VM has been saved since.
const PERIODS_MAX: usize = 16;

impl RecoveryState {
    pub fn has_abandoned(&self, backup: &SavedBackup) -> bool {
        backup_order::is_abandoned(&self.abandoned, backup.order)
    }

    /// A recovery takes the backup with the highest rank.
    pub fn rank_of(&self, backup: &SavedBackup) -> ((bool, u64), u64) {
        (backup_order::preference(self.has_abandoned(backup), backup.order), backup.taken_ms)
    }

    pub fn lineage(&self) -> Lineage {
        Lineage { abandoned: self.abandoned.clone(), predecessor: self.predecessor.as_deref().cloned() }
    }

    /// Call it when the VM goes on from this backup.
    pub(super) fn abandon_after(&mut self, backup: &SavedBackup, now_ms: u64) {
        self.abandoned.retain(|period| period.recovered_ms <= backup.order);
        self.abandon(backup.order, now_ms);
    }

    /// Call it when the VM goes on from its kept disks. Their history had abandoned `periods` when it was left.
    pub(super) fn return_to(&mut self, kept: &Kept, now_ms: u64) {
        match &kept.details {
            Some(details) => self.abandoned.clone_from(&details.abandoned),
            None => self.abandoned.retain(|period| period.recovered_ms < kept.at_ms),
        }
        self.abandon(kept.at_ms, now_ms);
    }

    fn abandon(&mut self, after_ms: u64, now_ms: u64) {
        self.abandoned.push(AbandonedPeriod { restored: after_ms, recovered_ms: now_ms });
        if self.abandoned.len() > PERIODS_MAX {
            self.abandoned.remove(0);
        }
        // Its recovery point must not name an abandoned backup.
        self.backups.retain(|record| record.point.as_ref().is_none_or(|point| point.taken_ms <= after_ms));
    }
}

impl SavedBackup {
    pub fn describe_abandoned(&self) -> String {
        format!("{} has writes that an earlier recovery left behind, and lacks all since that recovery", self.name)
    }
}
