//! The versions of a workspace's state.

use super::WorkspaceSpec;
use crate::secret::WrappedKey;
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What the submitting node has read from a state's plain text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSummary {
    pub serial: u64,
    /// Empty in a legacy state, which is compatible with every lineage.
    pub lineage: String,
    pub sha256: [u8; 32],
    pub md5: [u8; 16],
    pub size_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Counts from 1 in its workspace. Unlike a serial, it is never repeated.
    pub number: u64,
    pub summary: StateSummary,
    /// The key of its parts in the archive. Never reused.
    pub blob: u64,
    pub parts: u32,
    /// The total length of its parts.
    pub stored_bytes: u64,
    pub data_key: WrappedKey,
    pub user: Arc<str>,
    /// The lock that its writer held.
    pub lock: Option<Arc<str>>,
    /// The version that a rollback copied it from.
    pub rollback_of: Option<u64>,
    pub written: HybridTime,
    /// When a newer version or the deletion of the state replaced it. None for the current version.
    pub replaced: Option<HybridTime>,
}

/// The versions that are kept, by number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    all: OrdMap<u64, Arc<Version>>,
    last_number: u64,
}

impl Versions {
    /// None if no state was written, or if it was deleted.
    pub fn current(&self) -> Option<&Arc<Version>> {
        self.all.get(&self.last_number).filter(|version| version.replaced.is_none())
    }

    pub fn get(&self, number: u64) -> Option<&Arc<Version>> {
        self.all.get(&number)
    }

    /// The newest version with this serial.
    pub fn with_serial(&self, serial: u64) -> Option<&Arc<Version>> {
        self.iter().rev().find(|version| version.summary.serial == serial)
    }

    /// Oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Version>> {
        self.all.values()
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The number of the newest version that was ever written; 0 if none was.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Adds the new current version, which must have the next number.
    pub(super) fn push(&mut self, version: Version) {
        self.replace_current(version.written);
        self.last_number = version.number;
        self.all.insert(version.number, Arc::new(version));
    }

    /// Leaves the workspace without a current version.
    pub(super) fn replace_current(&mut self, now: HybridTime) {
        if let Some(last) = self.get_mut(self.last_number) {
            last.replaced.get_or_insert(now);
        }
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Version> {
        self.all.get_mut(&number).map(Arc::make_mut)
    }

    /// When the oldest version reaches `keep-age`.
    pub(super) fn due_ms(&self, spec: &WorkspaceSpec) -> Option<u64> {
        Some(self.iter().next()?.replaced?.millis().saturating_add(spec.keep_age_ms))
    }

    /// Removes the versions beyond `keep-versions` or `keep-age`, and returns their blobs. The current one stays.
    pub(super) fn prune(&mut self, spec: &WorkspaceSpec, now: HybridTime) -> Vec<u64> {
        let mut blobs = Vec::new();
        while self.due_ms(spec).is_some_and(|due_ms| due_ms <= now.millis() || self.len() > spec.keep_versions as usize)
            && let Some((number, blob)) = self.all.get_min().map(|(number, oldest)| (*number, oldest.blob))
        {
            self.all.remove(&number);
            blobs.push(blob);
        }
        blobs
    }
}
