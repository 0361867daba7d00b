//! The verbs `update` and `rollback`: give a container's VM another [version](crate::vm::version), and keep a way back.
//!
//! The state machine drives them with the ordinary transitions, so they need neither their client nor a running daemon.
//! `decide` chooses the next step after every entry, and `step` takes it.
//!
//! ```text
//!   waiting ─▶ stopping ─▶ saving ─▶ verifying ─▶ done
//!                                        │ fails
//!                                        ▼ rollback=yes
//!              stopping ─▶ saving ─▶ reverting ─▶ verifying ─▶ failed
//! ```
//!
//! The verb `rollback` takes only the second line, and ends with `done`.
//!
//! Any step that cannot be taken leads to `ending`, which starts the VM again if the update has stopped it.

mod decide;
mod fallback;
pub mod predecessors;
pub(crate) mod step;
pub(crate) mod verb;

pub use fallback::fallback;
pub(crate) use fallback::fallback_by_image;

use crate::{OperationKind, Snapshot, SnapshotId, Vm, VmDraft, VmId, VmOperations, Work};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A running update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The new version.
    pub image: String,
    rolls_back: bool,
    /// False if it began with a stopped VM, which then stays stopped unless the new version gets its turn.
    was_running: bool,
    phase: Phase,
    /// The snapshot of the old version's data, from the moment that the VM has the new image.
    fallback: Option<SnapshotId>,
    /// Why the new version has failed. The update is rolling back from then on.
    failure: Option<Arc<str>>,
    /// It is the verb `rollback`, so `image` and `fallback` are those of the version that it returns to.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_rollback: bool,
    /// The pending settings are part of the new version, so they must not outlast an update that ends early.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    takes_settings: bool,
    /// The settings that its revert or its early end has changed.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    undone: Option<Arc<str>>,
    /// The VMs that get a snapshot after its own, each with that snapshot once it has been requested.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    predecessors: Vec<(VmId, Option<SnapshotId>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Phase {
    /// The VM runs on until other work on its disks has ended.
    Waiting,
    Stopping,
    Saving(SnapshotId),
    /// It has the snapshot of the failed state.
    Reverting(SnapshotId),
    Verifying(Verification),
    /// It has failed for this reason.
    Ending(Arc<str>),
}

/// The wait for the checks of one start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Verification {
    /// The last generation before that start.
    after_generation: u64,
    /// In cluster time.
    deadline_ms: u64,
    /// The service runs, and the deadline is that of its checks.
    has_service: bool,
    /// After a rollback, the snapshot of the failed state.
    failed_state: Option<SnapshotId>,
}

/// What a VM's status shows of its last update, if that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateFailure {
    pub reason: Arc<str>,
    /// The generation that ran the new version, if one did.
    pub generation: Option<u64>,
    fallback: Option<SnapshotId>,
}

impl Update {
    /// False only while the old version runs undisturbed.
    pub fn has_interrupted_service(&self) -> bool {
        self.phase != Phase::Waiting
    }

    fn is_going_back(&self) -> bool {
        self.is_rollback || self.failure.is_some()
    }

    /// When it gives up waiting for a start or for checks, in cluster time.
    pub fn deadline_ms(&self) -> Option<u64> {
        if let Phase::Verifying(verification) = self.phase { Some(verification.deadline_ms) } else { None }
    }

    /// What it is doing, for the VM's status.
    pub fn describe_phase(&self) -> &'static str {
        let (is_rolling_back, has_failed) = (self.is_going_back(), self.failure.is_some());
        match self.phase {
            Phase::Waiting => "waiting for other work on its disks",
            Phase::Stopping if has_failed => "stopping the failed version",
            Phase::Stopping if is_rolling_back => "stopping the new version",
            Phase::Stopping => "stopping the old version",
            Phase::Saving(_) if has_failed => "taking a snapshot of the failed state",
            Phase::Saving(_) => "taking a snapshot",
            Phase::Reverting(_) => "rolling back",
            Phase::Verifying(_) if is_rolling_back => "checking the old version",
            Phase::Verifying(_) => "checking the new version",
            Phase::Ending(_) => "ending",
        }
    }
}

impl VmOperations {
    pub fn update(&self) -> Option<&Update> {
        self.iter().find_map(|operation| if let Work::Update(update) = &operation.work { Some(update) } else { None })
    }

    pub(crate) fn update_mut(&mut self) -> Option<&mut Update> {
        if let Work::Update(update) = &mut self.get_mut(OperationKind::Update)?.work { Some(update) } else { None }
    }
}

/// True if a running update leads to this image, or may go back to it.
pub(crate) fn needs_image(vm: &Vm, name: &str) -> bool {
    let Some(update) = vm.operations.update() else { return false };
    let old = match update.fallback {
        Some(id) => vm.volume.snapshot(id).and_then(Snapshot::image),
        None => vm.boot.last_image(),
    };
    update.image == name || old == Some(name)
}

/// Makes an update fail at its next step, as for a cancellation.
pub(crate) fn abort(vm: &mut VmDraft, reason: &str) {
    if let Some(update) = vm.operations.update_mut() {
        update.phase = Phase::Ending(reason.into());
    }
}
