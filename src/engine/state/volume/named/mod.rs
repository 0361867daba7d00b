//! Named volumes: disks that exist apart from any VM, and are attached to one at a time.
//!
//! ```text
//!   new ─▶ creating ─▶ ready ◀─▶ moving, writing, merging
//!             │         │ ▲
//!             ▼         ▼ │found
//!           failed    missing
//! ```
//!
//! Verbs only attach and detach a volume. `settle` derives the rest from its VM and the nodes: where it belongs, and
//! which layers it needs. The VM's snapshots, reverts and migrations include it, and start only while it has no work.

pub(crate) mod apply;
pub(crate) mod attach;
pub(crate) mod create;
pub(crate) mod invariants;
pub(crate) mod operation;
pub(crate) mod placement;
pub(crate) mod report;
pub(crate) mod restore;
pub(crate) mod settle;
mod table;

pub use apply::{VolumeChanges, VolumeVerb};
pub use create::VolumeSource;
pub use report::VolumeReport;
pub use restore::SavedVolume;
pub use table::NamedVolumes;

use crate::recovery::{FormerDisk, Kept};
use crate::support::keyword_enum::words;
use crate::{Contents, DiskId, NodeId, OperationId, SnapshotId, State, Usage, Vm, VmId, VolumeId};
use blixard_text::{Message, Refusal, message, name};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The longest name or serial. virtio-blk cuts a serial there.
pub const SERIAL_BYTES_MAX: usize = 20;

fn check_serial(text: &str) -> Result<(), Refusal> {
    name::check(text)?;
    if text.len() <= SERIAL_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid name '{text}': a guest sees at most {SERIAL_BYTES_MAX} characters of it")))
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedVolume {
    pub id: VolumeId,
    pub name: Arc<str>,
    pub owner: Arc<str>,
    pub settings: VolumeSettings,
    pub vm: Option<VmId>,
    /// The node with the authoritative copy. On shared storage, the only node that may write it.
    pub node: Option<NodeId>,
    pub shared_storage: Option<Arc<str>>,
    /// `Unconfirmed` until it is created, and `Blank` while a restore has yet to write it.
    pub contents: Contents,
    pub copy: DiskId,
    /// The id on the label of the copy that a search has adopted.
    pub found_as: Option<DiskId>,
    /// Oldest first.
    pub layers: Vec<Layer>,
    pub work: Option<VolumeWork>,
    /// Why its work is stalled, or its last work has failed.
    pub error: Option<Arc<str>>,
    /// The entry that last replaced its data; 0 if none.
    pub written_seq: u64,
    pub version: u64,
    pub created: HybridTime,
    pub changed: HybridTime,
    pub changed_seq: u64,
    /// It cannot be deleted, and its data cannot be replaced.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_protected: bool,
    /// It was copied for the fork or clone that it is attached to, and has never been detached.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_copy_for_vm: bool,
    /// Its move was cancelled, so the current drain of its node leaves it there.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub stays_in_drain: bool,
    /// The identity of the missing volume whose place it has taken in a restore.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub inherited_identity: Option<Arc<str>>,
    /// It is the old disk of a VM that was recovered from a backup.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub kept: Option<Arc<Kept>>,
    /// Why the last write to its `data` has failed. Unlike `error`, it stays until the data is written or replaced.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub failed_write: Option<Arc<str>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    pub bytes: u64,
    /// Operations per second; 0 is no limit.
    pub iops: u32,
    /// Bytes per second; 0 is no limit.
    pub bandwidth: u64,
    /// `backup=no`.
    pub skips_backups: bool,
}

/// A volume's part of a VM's snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub id: SnapshotId,
    /// None once that snapshot is gone. The layer is then merged away.
    pub vm: Option<VmId>,
    pub serial: Arc<str>,
    pub disk_bytes: u64,
    /// None until it has been taken.
    pub stored_bytes: Option<u64>,
    /// It does not count against the quota.
    pub is_temporary: bool,
    /// The volume has been detached since, so a revert leaves it alone.
    pub was_detached: bool,
    /// Its merge has failed, and is tried again with the next one.
    pub is_stuck: bool,
    /// As in [`crate::Snapshot`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_routine: bool,
}

impl Layer {
    fn new(id: SnapshotId, vm: Option<VmId>, serial: Arc<str>, disk_bytes: u64) -> Layer {
        Layer {
            id,
            vm,
            serial,
            disk_bytes,
            stored_bytes: None,
            is_temporary: false,
            was_detached: false,
            is_stuck: false,
            is_routine: false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeWork {
    /// Reports repeat it. For a move, it is the entry that identifies the new copy.
    pub id: u64,
    pub task: VolumeTask,
    /// Only a move or a write that began while the volume was detached has one. Other work is part of its VM's.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub operation: Option<OperationId>,
    /// Its node has begun to install a write, which can no longer be cancelled.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_irreversible: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeTask {
    Create(VolumeOrigin),
    Move {
        to: NodeId,
    },
    Write,
    /// Its node commits `is_prepared` before it changes a file.
    Merge {
        layer: SnapshotId,
        is_prepared: bool,
    },
    /// A kept volume gives its files to this VM as its first disk, and is then removed.
    HandOver(VmId),
}

/// The first contents of a volume. It gets a full copy, and so depends on nothing afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeOrigin {
    Empty,
    Image(String),
    /// A volume in a VM's snapshot, or with None the VM's own disk.
    Snapshot {
        vm: VmId,
        snapshot: SnapshotId,
        volume: Option<VolumeId>,
    },
    /// The files that a recovery has left on the volume's node.
    Former(Box<FormerDisk>),
}

words!(
    VolumeState: "volume state" {
        Creating = "creating",
        Ready = "ready",
        Moving = "moving",
        Writing = "writing",
        Merging = "merging",
        Missing = "missing",
        /// It never got its contents.
        Failed = "failed",
    }
);

impl NamedVolume {
    pub fn task(&self) -> Option<&VolumeTask> {
        self.work.as_ref().map(|work| &work.task)
    }

    pub fn state(&self) -> VolumeState {
        match (self.task(), &self.contents) {
            (Some(VolumeTask::Create(_)), _) => VolumeState::Creating,
            (Some(VolumeTask::Move { .. } | VolumeTask::HandOver(_)), _) => VolumeState::Moving,
            (Some(VolumeTask::Write), _) => VolumeState::Writing,
            (Some(VolumeTask::Merge { .. }), _) => VolumeState::Merging,
            (None, Contents::Present) => VolumeState::Ready,
            (None, Contents::Missing(_)) => VolumeState::Missing,
            (None, Contents::Unconfirmed | Contents::Blank) => VolumeState::Failed,
        }
    }

    /// The node that it is moving to.
    pub fn target(&self) -> Option<NodeId> {
        if let Some(VolumeTask::Move { to }) = self.task() { Some(*to) } else { None }
    }

    pub fn is_local(&self) -> bool {
        self.shared_storage.is_none()
    }

    /// True if a guest can start with it on this node. A merge goes on in the running VM.
    pub fn is_ready_on(&self, node: NodeId) -> bool {
        matches!(self.state(), VolumeState::Ready | VolumeState::Merging) && self.node == Some(node)
    }

    /// Fails while its files are becoming those of a first disk.
    fn check_not_handed_over(&self) -> Result<(), Refusal> {
        self.heir().map_or(Ok(()), |vm| Err(self.busy(message!("it is becoming the first disk of vm ", vm))))
    }

    pub fn check_usable(&self) -> Result<(), Refusal> {
        self.problem().map_or(Ok(()), |problem| Err(Refusal::invalid(format!("invalid request: {problem}"))))
    }

    /// Why waiting will not make it ready.
    pub fn problem(&self) -> Option<String> {
        let problem = match self.state() {
            VolumeState::Missing => format!(
                "is missing: put its directory volumes/{} back and write 'search' to its ctl, or detach it",
                self.directory_name()
            ),
            VolumeState::Failed => "never got its contents: see its status, and detach and delete it".to_owned(),
            _ => return None,
        };
        Some(format!("volume '{}' {problem}", self.name))
    }

    /// True if the deletion of its VM deletes it too.
    pub fn expires_with(&self, vm: &Vm) -> bool {
        vm.spec.expires_volumes() && self.is_copy_for_vm && !self.is_protected
    }

    fn check_unprotected(&self) -> Result<(), Refusal> {
        if !self.is_protected {
            return Ok(());
        }
        let name = &self.name;
        let remedy = Message::write(format!("volumes/{name}/ctl"), "set protect=no");
        Err(Refusal::busy(message!("volume '{name}' is protected; lift that with ", remedy)))
    }

    /// Fails while only this record tells its node what the old files are, unless that node cannot take them over.
    fn check_not_awaiting_node(&self, state: &State) -> Result<(), Refusal> {
        let Some(node) = self.node.and_then(|id| state.nodes.get(id)).filter(|_| self.awaits_old_disk()) else {
            return Ok(());
        };
        if !node.is_live() {
            return Err(self.busy(format!("it waits for node '{}'; if that never returns, forget it", node.name)));
        }
        if self.error.is_none() {
            return Err(self.busy("its node is taking over the old disk; wait for that"));
        }
        Ok(())
    }

    pub fn check_idle(&self) -> Result<(), Refusal> {
        if self.work.is_some() { Err(self.busy(format!("it is {}; wait for that", self.state()))) } else { Ok(()) }
    }

    /// The timestamp keeps it apart from the volumes that had its number before the cluster was restored.
    pub fn directory_name(&self) -> String {
        format!("{}-{}", self.id, self.created.0)
    }

    /// What its backups know it by. Unlike its number and its directory, this outlasts a restore.
    pub fn identity(&self) -> String {
        self.inherited_identity.as_deref().map_or_else(|| self.directory_name(), str::to_owned)
    }

    pub fn layer(&self, vm: VmId, snapshot: SnapshotId) -> Option<&Layer> {
        self.layers.iter().find(|layer| layer.id == snapshot && layer.vm == Some(vm))
    }

    /// The VM, the snapshot and the volume that it is being copied from.
    pub(crate) fn source(&self) -> Option<(VmId, SnapshotId, Option<VolumeId>)> {
        match *self.task()? {
            VolumeTask::Create(VolumeOrigin::Snapshot { vm, snapshot, volume }) => Some((vm, snapshot, volume)),
            _ => None,
        }
    }

    /// The space that it may take, with its layers.
    pub(crate) fn space_bytes(&self) -> u64 {
        self.layers.iter().filter_map(|layer| layer.stored_bytes).fold(self.settings.bytes, u64::saturating_add)
    }

    fn usage(&self) -> Usage {
        if self.awaits_old_disk() {
            // Its owner can neither use nor delete it yet.
            return Usage::default();
        }
        let lasting = self.layers.iter().filter(|layer| !layer.is_temporary);
        let sizes = lasting.map(|layer| layer.stored_bytes.unwrap_or(layer.disk_bytes));
        Usage { disk_bytes: sizes.fold(self.settings.bytes, u64::saturating_add), ..Usage::default() }
    }

    pub(crate) fn begin(&mut self, task: VolumeTask, seq: u64) {
        self.work = Some(VolumeWork { id: seq, task, operation: None, is_irreversible: false });
    }

    fn busy(&self, reason: impl Into<Message>) -> Refusal {
        Refusal::busy(message!(format!("volume '{}' is busy: ", self.name), reason))
    }
}
