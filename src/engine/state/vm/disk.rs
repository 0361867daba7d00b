//! Where a VM's disk is. It ties the VM to its node, unless that is to be emptied: then the disk goes along. The VM's new node copies it from the old
//! one, which keeps it until the copy is whole and the log says so: there is always one that counts, and never two.

use super::{ActualState, ERROR_BYTES_MAX, Vm};
use crate::engine::state::event::truncate_message;
use crate::engine::state::{Constraints, EventKind, NodeId, VmSpec};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Which disk of a VM it is: what tells the one that counts from what nodes may still have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId {
    /// The entry since which the VM begins with an empty one, because the one before is lost; 0: it never was.
    pub since: u64,
    /// The entry that has moved it to where it is; 0: it was made there.
    pub copy: u64,
}

/// A disk on its way to its VM's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    /// The node that has it until then.
    pub from: NodeId,
    /// The entry that moves it: the copy is known by it.
    pub copy: u64,
}

impl Vm {
    /// The node that has what only one node has of it; None: there is nothing such.
    pub fn disk_node(&self) -> Option<NodeId> {
        let at = self.disk_move.map(|disk| disk.from).or(self.node);
        at.filter(|_| !self.is_diskless())
    }

    /// Does nothing of it run, nor will without anybody asking?
    pub(in crate::engine::state) fn is_stopped(&self) -> bool {
        self.actual == ActualState::Stopped || self.actual == ActualState::Failed && self.retry_at_ms.is_none()
    }

    /// It is to be on this node, and so is its disk. `seq`: the entry that says so.
    pub(in crate::engine::state) fn assign_node(&mut self, node: NodeId, seq: u64) {
        let from = self.disk_node().filter(|from| *from != node);
        // On its way there already, it goes on.
        if from.is_none() || self.node != Some(node) {
            (self.disk_move, self.disk_copy_error) = (from.map(|from| DiskMove { from, copy: seq }), None);
        }
        self.node = Some(node);
    }

    /// What it asks of the node where it is to go: one that rests takes no memory and no CPUs, and is in nobody's way.
    pub(in crate::engine::state) fn as_disk_only(&self) -> Vm {
        let constraints = Constraints { affinity: None, anti_affinity: None, ..self.spec.constraints.clone() };
        let spec = VmSpec { memory_bytes: 0, cpus: 0, constraints, ..VmSpec::clone(&self.spec) };
        Vm { spec: Arc::new(spec), ..self.clone() }
    }

    /// It rests on a node that is to be empty, and is to rest on this one.
    pub(in crate::engine::state) fn move_stopped_to(&mut self, node: NodeId, node_name: &str, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.placement_reason = Some("its disk was moved there, off a node that is to be empty".into());
        EventKind::Moving(node_name.into())
    }

    /// Its node has the whole disk. None: of another copy than the one that it was to make.
    pub(super) fn disk_arrived(&mut self, copy: u64) -> Option<EventKind> {
        self.disk_move.take_if(|disk| disk.copy == copy)?;
        (self.disk.copy, self.disk_copy_error) = (copy, None);
        self.abandon_disk_write();
        Some(EventKind::DiskMoved)
    }

    /// Its node can't copy it yet.
    pub(super) fn disk_copy_stalled(&mut self, copy: u64, reason: &str) -> Option<EventKind> {
        self.disk_move.filter(|disk| disk.copy == copy)?;
        let error = Some(truncate_message(reason, ERROR_BYTES_MAX));
        let has_changed = self.disk_copy_error != error;
        self.disk_copy_error = error;
        has_changed.then(|| EventKind::trouble(reason))
    }

    /// The disk stays where it still is, and so does the VM. True: it was on its way.
    pub(super) fn cancel_disk_move(&mut self) -> bool {
        let cancelled = self.disk_move.take();
        self.disk_copy_error = None;
        if let Some(disk) = cancelled {
            // What it was promised was promised where it was to go.
            self.release_resources();
            self.node = Some(disk.from);
        }
        cancelled.is_some()
    }
}
