//! A write to `vms/ID/disk`, which replaces the disk of a stopped VM.
//!
//! The node that has the disk reports the start of the write before it takes any data, so the log orders the write
//! against starts, moves and other writes. Those that come later wait until the node has reported the outcome.

use super::{ERROR_BYTES_MAX, VmTransition};
use crate::event::truncate_message;
use crate::keyword_enum::words;
use crate::{ActualState, EventKind, NodeId, Vm};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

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

impl Vm {
    /// True between the start of a write to its disk and the report of the outcome.
    pub fn is_disk_being_written(&self) -> bool {
        self.disk_write.as_ref().is_some_and(|write| write.status == DiskWriteStatus::Writing)
    }

    /// Checks that a write to its disk can start.
    ///
    /// # Errors
    /// EINVAL: it has no disk. EBUSY: it is not stopped, or its disk is in use or has snapshots.
    pub fn check_disk_writable(&self) -> Result<(), Refusal> {
        let id = self.id;
        if self.is_diskless() {
            return Err(Refusal::invalid(format!("invalid write: vm {id} has no disk; set disk= first")));
        }
        self.check_not_active("its disk can be written")?;
        self.check_no_disk_job()?;
        self.check_not_failed_clone()?;
        let reason = if self.actual == ActualState::Waiting || self.retry_at_ms.is_some() {
            "it is waiting to be started; stop it first"
        } else if self.disk_move.is_some() {
            "its disk is being moved to another node; wait for that"
        } else if !self.snapshots.is_empty() {
            "its disk has snapshots; remove them first"
        } else if self.is_disk_being_written() {
            "its disk is already being written; wait for that"
        } else {
            return Ok(());
        };
        Err(Refusal::busy(format!("vm {id} is busy: {reason}")))
    }

    /// Applies a node's report. It is about the disk, so it holds for any generation.
    pub(crate) fn disk_write_reported(&mut self, node: NodeId, write: &DiskWrite) -> Result<VmTransition, Refusal> {
        if self.disk_node() != Some(node) {
            return Err(Refusal::stale(format!("the disk of vm {} is not on node {node} any more", self.id)));
        }
        match write.status {
            DiskWriteStatus::Writing => self.check_disk_writable()?,
            _ if !self.is_disk_being_written() => return Ok(VmTransition::Unchanged),
            DiskWriteStatus::Done | DiskWriteStatus::Failed => {}
        }
        self.disk_write =
            Some(DiskWrite { status: write.status, error: truncate_message(&write.error, ERROR_BYTES_MAX) });
        Ok(VmTransition::Changed(EventKind::DiskWrite(write.status)))
    }

    /// Ends a write whose node can no longer report on it.
    pub(crate) fn abandon_disk_write(&mut self) {
        if self.is_disk_being_written() {
            self.disk_write =
                Some(DiskWrite::failed("interrupted: its node did not report an outcome; write it again"));
        }
    }
}
