//! Disk location. A local disk pins its VM to a node, unless the node is drained, in which case the disk moves
//! with the VM. The new node copies it from the old one, which keeps it until the log records that the copy is
//! complete. There is always exactly one authoritative copy.
//!
//! A disk on shared storage is never copied. The VM's node is the only one that may write it, so such a VM keeps a node
//! even while it is stopped.

use super::{ActualState, ERROR_BYTES_MAX, Vm};
use crate::event::truncate_message;
use crate::{Constraints, EventKind, HaPolicy, NodeId, State, VmSpec};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Identifies a VM's authoritative disk, to distinguish it from stale copies left on nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId {
    /// The entry that replaced a lost disk with an empty one; 0 if none was ever lost.
    pub since: u64,
    /// The entry that moved it to its current node; 0 if it was created there.
    pub copy: u64,
}

/// A disk that is being copied to its VM's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    /// The node with the authoritative copy until the move is complete.
    pub from: NodeId,
    /// The entry that started the move, which identifies the new copy.
    pub copy: u64,
}

/// Refuses `ha=restart` for a VM with a local disk.
pub(super) fn check_failover(spec: &VmSpec, shared_storage: Option<&Arc<str>>) -> Result<(), Refusal> {
    if spec.ha != HaPolicy::Restart || spec.disk_bytes.is_none() || shared_storage.is_some() {
        return Ok(());
    }
    Err(Refusal::invalid(
        "invalid ha=restart: the disk is stored on one node and is unavailable if that node is lost; leave out ha=, \
         or create the VM after setting [storage] shared on the nodes",
    ))
}

impl State {
    /// The node that the VM's disk ties it to. A disk that is not in use can leave a node that is being emptied, and a
    /// shared one any node.
    pub(crate) fn node_pinned_by_disk(&self, vm: &Vm) -> Option<NodeId> {
        let may_leave =
            |at| if vm.has_local_disk() { self.nodes.is_evacuating_disks(at) } else { !vm.is_disk_being_written() };
        vm.disk_node().filter(|at| !may_leave(*at) || self.disk_use(vm).is_some())
    }
}

impl Vm {
    /// The node with the authoritative copy of its disk, if there is one.
    pub fn disk_node(&self) -> Option<NodeId> {
        let at = self.disk_move.map(|disk| disk.from).or(self.node);
        at.filter(|_| !self.is_diskless())
    }

    /// True if it is not running and will not start automatically.
    pub(crate) fn is_stopped(&self) -> bool {
        self.actual == ActualState::Stopped || self.actual == ActualState::Failed && self.retry_at_ms.is_none()
    }

    /// Assigns it to a node in the entry `seq`, and starts a disk move if its disk is elsewhere.
    pub(crate) fn assign_node(&mut self, node: NodeId, seq: u64) {
        let from = self.disk_node().filter(|from| *from != node && self.has_local_disk());
        // A move to the same node that is in progress continues.
        if from.is_none() || self.node != Some(node) {
            (self.disk_move, self.disk_copy_error) = (from.map(|from| DiskMove { from, copy: seq }), None);
        }
        self.node = Some(node);
    }

    /// A stand-in for placing a stopped VM: it needs no memory or CPUs and ignores affinity.
    pub(crate) fn as_disk_only(&self) -> Vm {
        let constraints = Constraints { affinity: None, anti_affinity: None, ..self.spec.constraints.clone() };
        let spec = VmSpec { memory_bytes: 0, cpus: 0, constraints, ..VmSpec::clone(&self.spec) };
        Vm { spec: Arc::new(spec), ..self.clone() }
    }

    /// Moves a stopped VM and its disk off a draining node.
    pub(crate) fn move_stopped_to(&mut self, node: NodeId, node_name: &str, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.placement_reason = Some("its disk was moved there from a draining node".into());
        EventKind::Moving(node_name.into())
    }

    /// Completes a disk move. Returns None if `copy` is not the current move.
    pub(super) fn disk_arrived(&mut self, copy: u64) -> Option<EventKind> {
        self.disk_move.take_if(|disk| disk.copy == copy)?;
        (self.disk.copy, self.disk_copy_error) = (copy, None);
        self.abandon_disk_write();
        Some(EventKind::DiskMoved)
    }

    /// Records why the disk cannot be copied yet. Returns an event only if the reason has changed.
    pub(super) fn disk_copy_stalled(&mut self, copy: u64, reason: &str) -> Option<EventKind> {
        self.disk_move.filter(|disk| disk.copy == copy)?;
        let error = Some(truncate_message(reason, ERROR_BYTES_MAX));
        let has_changed = self.disk_copy_error != error;
        self.disk_copy_error = error;
        has_changed.then(|| EventKind::trouble(reason))
    }

    /// Cancels any disk move and returns the VM to the node that has the disk. Returns true if there was a move.
    pub(super) fn cancel_disk_move(&mut self) -> bool {
        let cancelled = self.disk_move.take();
        self.disk_copy_error = None;
        if let Some(disk) = cancelled {
            // Its allocation was on the destination node.
            self.release_resources();
            self.node = Some(disk.from);
        }
        cancelled.is_some()
    }
}
