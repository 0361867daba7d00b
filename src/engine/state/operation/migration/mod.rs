//! Live migration. The VM stays `running` on its node, in the same generation, while the target receives a copy.
//!
//! ```text
//!                        ┌─ Received, from the target ─▶ the VM is on the target, in a new migration epoch
//!   migrate ─▶ pending ──┤
//!                        └─ anything else that ends it ─▶ the VM stays, and `migration_error` has the reason
//! ```
//!
//! The first of these in the log decides. Once the copy is complete, neither node runs the guest until it has applied
//! that decision.

pub(crate) mod apply;

use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::{EventKind, NodeId, OperationKind, Vm, VmDraft, VmOperations, VmSpec};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A live migration that the log has not decided yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The entry that started it.
    pub id: u64,
    pub target: NodeId,
    /// The limit in bytes per second.
    pub bandwidth: Option<u64>,
    pub progress: MigrationProgress,
}

words!(
    #[derive(Default)]
    MigrationPhase: "migration phase" {
        /// The target is fetching images or starting its QEMU.
        #[default]
        Preparing = "preparing",
        Disk = "disk",
        Memory = "memory",
    }
);

/// The source's last report about the current phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationProgress {
    pub phase: MigrationPhase,
    pub sent_bytes: u64,
    pub remaining_bytes: u64,
    /// The share of CPU time that is withheld from a guest that changes its memory faster than it is sent.
    pub throttle_percent: u8,
}

/// A report from the source or the target of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationReport {
    Progress(MigrationProgress),
    /// The target has the whole VM, and the source has confirmed that its guest is stopped.
    Received {
        pid: u32,
    },
    Failed {
        reason: String,
    },
}

impl VmOperations {
    /// The node that it is migrating to.
    pub fn migration_target(&self) -> Option<NodeId> {
        self.migration().map(|migration| migration.target)
    }

    /// True while the migration with this id is undecided.
    pub fn is_in_migration(&self, id: u64) -> bool {
        self.migration().is_some_and(|migration| migration.id == id)
    }
}

/// A stand-in for placing and launching the running VM elsewhere: it lacks the changes that await the next start.
#[must_use]
pub fn as_running(vm: &Vm) -> Vm {
    let VmSpec { constraints, place, disk_bytes, allow, egress, nics, nic_bandwidth, iops, bandwidth, .. } =
        VmSpec::clone(&vm.spec);
    Vm {
        spec: Arc::new(VmSpec {
            constraints,
            place,
            disk_bytes,
            allow,
            egress,
            nics,
            nic_bandwidth,
            iops,
            bandwidth,
            ..vm.effective_spec().clone()
        }),
        ..vm.clone()
    }
}

/// Ends the migration with the VM still on its node.
pub(crate) fn fail(vm: &mut VmDraft, reason: &str) -> EventKind {
    vm.operations.end(OperationKind::Migrate, Err(reason));
    vm.operations.last.migration_error = Some(truncate_message(reason, ERROR_BYTES_MAX));
    EventKind::MigrationFailed(truncate_message(reason, EVENT_MESSAGE_BYTES_MAX))
}
