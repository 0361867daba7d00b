//! Workspaces: the OpenTofu and Terraform states that the cluster keeps, each with a lock and a history of versions.
//!
//! The replicated state has only the metadata. The submitting node compresses and encrypts a state and sends it in
//! parts, which `apply` passes to the archive. [`TofuVerb::Write`] carries the last part and decides, so a small state
//! takes one entry.
//!
//! ```text
//!   append ──▶ upload ── write ──▶ current ── write, delete ──▶ replaced ── keep-versions, keep-age ──▶ dropped
//!                └── abort, expiry ──▶ dropped
//! ```
//!
//! The code of a refusal tells a frontend what happened:
//!
//! | Code | Meaning |
//! |---|---|
//! | EBUSY | the workspace is locked, or a lock is required |
//! | ESTALE | the lock id is not the holder's, or the lineage or serial conflicts with the current state |
//! | EAGAIN | the upload or its key is no longer usable; sending the state again can succeed |

pub(super) mod apply;
mod event;
pub(super) mod invariants;
mod limits;
mod lock;
mod spec;
pub(super) mod table;
mod verb;
mod version;
mod write;

pub use event::TofuEvent;
pub use limits::{LOCK_INFO_BYTES_MAX, PART_BYTES_MAX, PARTS_MAX, STATE_BYTES_MAX, UPLOAD_IDLE_MS, state_too_long};
pub use lock::{Lock, LockHolder};
pub use spec::{WorkspaceChanges, WorkspaceSpec};
pub use table::WorkspaceAccess;
pub use verb::{AcceptedChange, StateWrite, TofuVerb, WriteIntent};
pub use version::{StateSummary, Version, Versions};
pub use write::WriteEffect;

use super::WorkspaceId;
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workspace {
    pub id: WorkspaceId,
    /// Unique among workspaces.
    pub name: Arc<str>,
    pub owner: Arc<str>,
    pub spec: Arc<WorkspaceSpec>,
    pub lock: Lock,
    /// The checks that the next new version may fail, in order.
    pub accepted: Vec<AcceptedChange>,
    pub versions: Versions,
    /// The states that are being sent, by the random number that each writer chose.
    uploads: OrdMap<u64, Upload>,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
}

/// The parts of a state that have arrived before its [`TofuVerb::Write`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Upload {
    blob: u64,
    parts: u32,
    stored_bytes: u64,
    expires_ms: u64,
}

impl Workspace {
    /// The number of unfinished uploads.
    pub fn upload_count(&self) -> usize {
        self.uploads.len()
    }

    /// The blobs that the archive has for it.
    pub fn blobs(&self) -> impl Iterator<Item = u64> {
        self.versions.iter().map(|version| version.blob).chain(self.uploads.values().map(|upload| upload.blob))
    }

    /// When its next upload or version expires.
    fn due_ms(&self) -> Option<u64> {
        self.uploads.values().map(|upload| upload.expires_ms).chain(self.versions.due_ms(&self.spec)).min()
    }

    /// Removes the expired uploads and the versions that are no longer kept, and returns their blobs.
    fn expire(&mut self, now: HybridTime) -> Vec<u64> {
        let expired = self.uploads.iter().filter(|(_, upload)| upload.expires_ms <= now.millis());
        let expired: Vec<u64> = expired.map(|(number, _)| *number).collect();
        let uploads = expired.iter().filter_map(|number| self.uploads.remove(number));
        uploads.map(|upload| upload.blob).chain(self.versions.prune(&self.spec, now)).collect()
    }
}
