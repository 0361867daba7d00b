//! How full a guest's file systems are. The log gets only the changes that a user would notice.

use super::VmTransition;
use crate::support::message::truncate_message;
use crate::{ActualState, EventKind, Power};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const FILE_SYSTEMS_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 256;
/// A file system counts as full from the first share, until it is below the second.
const FULL_PERCENT: u8 = 90;
const FREED_PERCENT: u8 = 85;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    pub path: Arc<str>,
    /// What is used or available. As in df(1), the blocks that are reserved for root do not count.
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub inodes_percent: u8,
    /// The state machine sets it.
    pub is_full: bool,
}

/// Rounded up, as in df(1).
pub fn percent(used: u64, total: u64) -> u8 {
    let percent = (u128::from(used) * 100).div_ceil(u128::from(total.max(1)));
    u8::try_from(percent.min(100)).unwrap_or(100)
}

impl FileSystem {
    /// That of its bytes or of its inodes, whichever is higher.
    pub fn percent(&self) -> u8 {
        percent(self.used_bytes, self.size_bytes).max(self.inodes_percent.min(100))
    }

    /// Such as `/data is 97% full`.
    pub fn describe(&self) -> String {
        if self.inodes_percent > percent(self.used_bytes, self.size_bytes) {
            return format!("{} has used {}% of its inodes", self.path, self.percent());
        }
        format!("{} is {}% full", self.path, self.percent())
    }

    fn is_close_to(&self, old: &FileSystem) -> bool {
        let one_percent = old.size_bytes / 100;
        let has_run_out = self.percent() == 100 && old.percent() < 100;
        (&self.path, self.is_full) == (&old.path, old.is_full)
            && self.size_bytes.abs_diff(old.size_bytes) <= one_percent
            && self.used_bytes.abs_diff(old.used_bytes) <= one_percent
            && self.inodes_percent.abs_diff(old.inodes_percent) <= 1
            && !has_run_out
    }
}

impl Power {
    /// The last known ones. They may explain a failure, but a stopped VM's disks may have changed since.
    pub fn file_systems(&self) -> &[FileSystem] {
        if self.is_active() || self.actual == ActualState::Failed { &self.run.file_systems } else { &[] }
    }

    /// What it would record after this measurement. None if that is no news.
    pub fn file_systems_after(&self, measured: &[FileSystem]) -> Option<Vec<FileSystem>> {
        let known = &self.run.file_systems;
        let mut new: Vec<FileSystem> = Vec::new();
        for one in measured.iter().take(FILE_SYSTEMS_MAX) {
            let path = truncate_message(&one.path, PATH_BYTES_MAX);
            if new.iter().any(|earlier| earlier.path == path) {
                // Two series with the same labels would spoil the node's metrics.
                continue;
            }
            let limit = if is_full_in(known, &path) { FREED_PERCENT } else { FULL_PERCENT };
            new.push(FileSystem { path, is_full: one.percent() >= limit, ..one.clone() });
        }
        let is_same = new.len() == known.len() && new.iter().zip(&**known).all(|(new, old)| new.is_close_to(old));
        (!is_same).then_some(new)
    }

    /// Records a measurement. The result has an event if a file system has filled up, or none is full any more.
    pub(super) fn record_file_systems(&mut self, new: Vec<FileSystem>) -> VmTransition {
        let old = std::mem::replace(&mut self.run.file_systems, new.into());
        let mut full = self.run.file_systems.iter().filter(|one| one.is_full).peekable();
        if full.peek().is_none() && old.iter().any(|one| one.is_full) {
            return VmTransition::Changed(EventKind::file_system_full(""));
        }
        match full.find(|one| !is_full_in(&old, &one.path)) {
            Some(filled) => VmTransition::Changed(EventKind::file_system_full(&filled.describe())),
            None => VmTransition::Observed,
        }
    }
}

fn is_full_in(all: &[FileSystem], path: &str) -> bool {
    all.iter().any(|one| one.is_full && *one.path == *path)
}
