//! A write to `vms/ID/disk`, which replaces the disk of a stopped VM.
//!
//! The node that has the disk reports the start of the write before it takes any data, so the log orders the write
//! against starts, moves and other writes. Those that come later wait until the node has reported the outcome.

use super::{VmOperations, admit};
use crate::scheduler::vm_placement::place;
use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::vm::{check_not_active, check_unprotected};
use crate::{ActualState, Contents, DesiredState, EventKind, OperationKind, State, Vm, VmDraft, VmTransition, Work};
use blixard_text::{Refusal, message};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The error of a write whose node can no longer report on it.
pub(crate) const UNREPORTED: &str = "interrupted: its node did not report an outcome; write it again";

words!(
    /// How far a write to a VM's disk got.
    DiskWriteStatus: "disk write status" {
        /// Data is being received or checked.
        Writing = "writing",
        /// The disk was replaced.
        Done = "done",
        /// The disk was not replaced.
        Failed = "failed",
    }
);

/// The last write to a VM's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskWrite {
    pub status: DiskWriteStatus,
    /// Why it failed; empty otherwise.
    pub error: Arc<str>,
}

impl DiskWrite {
    /// A write without an error.
    pub fn new(status: DiskWriteStatus) -> DiskWrite {
        DiskWrite { status, error: Arc::default() }
    }

    /// A write that failed for this reason.
    pub fn failed(error: &str) -> DiskWrite {
        DiskWrite { status: DiskWriteStatus::Failed, error: truncate_message(error, ERROR_BYTES_MAX) }
    }
}

impl VmOperations {
    /// True between the start of a write to its disk and the report of the outcome.
    pub fn is_disk_being_written(&self) -> bool {
        self.has(OperationKind::WriteDisk)
    }
}

impl VmOperations {
    /// Ends the write, if there is one.
    pub(crate) fn fail_write(&mut self, reason: &str) {
        if self.end(OperationKind::WriteDisk, Err(reason)).is_some() {
            self.last.disk_write = Some(DiskWrite::failed(reason));
        }
    }
}

/// Checks that a write to the VM's disk can start.
///
/// # Errors
/// EINVAL: it has no disk. EBUSY: it is not stopped, is protected, or its disk is in use or has snapshots.
pub fn check_replaceable(state: &State, vm: &Vm) -> Result<(), Refusal> {
    let id = vm.id;
    if vm.spec.is_diskless() {
        return Err(Refusal::invalid(message!("invalid write: vm ", id, " has no disk; set disk= first")));
    }
    check_not_active(vm, "its disk can be written")?;
    vm.check_not_failed_clone()?;
    admit(state, vm, OperationKind::WriteDisk)?;
    // A restore has made these checks before its own write.
    let destroys_data = !vm.volume.is_missing() && !vm.operations.has(OperationKind::Restore);
    if destroys_data && vm.disk_node().is_some() {
        check_unprotected(vm)?;
    }
    let reason = if vm.power.actual == ActualState::Waiting || vm.power.retries.due_ms.is_some() {
        "it is waiting to be started; stop it first"
    } else if destroys_data && !vm.volume.snapshots.is_empty() {
        "its disk has snapshots; remove them first"
    } else {
        return Ok(());
    };
    Err(Refusal::busy(message!("vm ", id, " is busy: {reason}")))
}

/// Chooses a node for a disk that has none, so that it can be written before the VM starts.
pub(crate) fn place_disk(tx: &Transaction<'_>, vm: &mut VmDraft) -> Result<VmTransition, Refusal> {
    if vm.disk_node().is_some() {
        return Ok(VmTransition::Unchanged);
    }
    check_replaceable(tx.state, vm)?;
    let mut written = vm.clone();
    written.volume.is_self_contained = tx.rules().tracks_disk_contents();
    written.volume.snapshots.clear();
    let placed =
        place(tx.state, &written, None).or_else(|_no_capacity| place(tx.state, &written.as_disk_only(), None))?;
    vm.power.place_stopped(placed.node, "its disk was written there");
    if !vm.operations.has(OperationKind::Restore) {
        (vm.power.desired, vm.power.actual) = (DesiredState::Stopped, ActualState::Stopped);
    }
    Ok(VmTransition::Changed(EventKind::Stopped))
}

/// Applies a node's report. It is about the disk, so it holds for any generation.
pub(crate) fn reported(tx: &Transaction<'_>, vm: &mut VmDraft, write: &DiskWrite) -> Result<VmTransition, Refusal> {
    if vm.disk_node() != Some(tx.cx.node) {
        return Err(Refusal::stale(message!(
            "the disk of vm ",
            vm.id,
            format!(" is not on node {} any more", tx.cx.node)
        )));
    }
    match write.status {
        DiskWriteStatus::Writing => {
            check_replaceable(tx.state, vm)?;
            vm.operations.last.disk_write = None;
            vm.operations.begin(Work::WriteDisk);
        }
        _ if !vm.operations.is_disk_being_written() => return Ok(VmTransition::Unchanged),
        DiskWriteStatus::Failed => vm.operations.fail_write(&write.error),
        DiskWriteStatus::Done => {
            vm.operations.end(OperationKind::WriteDisk, Ok(()));
            vm.operations.last.disk_write = Some(DiskWrite::new(DiskWriteStatus::Done));
            vm.volume.renew_generation_id(tx);
            if tx.rules().tracks_disk_contents() {
                vm.volume.contents = Contents::Present;
                vm.volume.found_as = None;
                vm.volume.is_self_contained = true;
                vm.volume.is_unfinished_clone = false;
                vm.volume.snapshots.clear();
            }
        }
    }
    Ok(VmTransition::Changed(EventKind::DiskWrite(write.status)))
}
