//! Disk location. A local disk pins its VM to a node, unless the node is drained, in which case the disk moves
//! with the VM. The new node copies it from the old one, which keeps it until the log records that the copy is
//! complete. There is always exactly one authoritative copy.
//!
//! A disk on shared storage is never copied. The VM's node is the only one that may write it, so such a VM keeps a node
//! even while it is stopped.

use crate::operation::admit::holder;
use crate::operation::write::UNREPORTED;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::volume::storage_id::is_ceph;
use crate::{
    ActualState, Constraints, EventKind, HaPolicy, NodeId, OperationKind, Power, State, Vm, VmDevices, VmDraft,
    VmOperations, VmSpec, VmTransition, Work,
};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A disk that is being copied to its VM's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    /// The node with the authoritative copy until the move is complete.
    pub from: NodeId,
    /// The entry that started the move, which identifies the new copy.
    pub copy: u64,
}

/// Refuses a spec that the storage of its disk cannot serve.
pub(crate) fn check_storage(spec: &VmSpec, shared_storage: Option<&Arc<str>>) -> Result<(), Refusal> {
    if spec.has_tpm() && is_ceph(shared_storage.map(AsRef::as_ref)) {
        return Err(Refusal::invalid("invalid tpm=yes: a TPM needs a file, so its VM needs storage=local or shared"));
    }
    if spec.ha != HaPolicy::Restart || spec.disk_bytes.is_none() || shared_storage.is_some() {
        return Ok(());
    }
    Err(Refusal::invalid(
        "invalid ha=restart: the disk is stored on one node and is unavailable if that node is lost; use ha=restore, \
         or another storage from storage/list",
    ))
}

impl Vm {
    /// The node that its disk ties it to, or else its first local volume.
    pub(crate) fn pinned_node(&self, state: &State) -> Option<NodeId> {
        if let Some(recovery) = self.operations.recovery() {
            // It must not start before the recovery has ended, not even for a drain.
            return Some(recovery.from);
        }
        let local = state.volumes.attached_to(self).filter(|volume| volume.is_local() && !self.has_local_disk());
        let staying = local.filter_map(|volume| volume.node).find(|node| !state.nodes.is_evacuating_disks(*node));
        disk_pin(self, state).or(staying)
    }

    /// The space that its disk may take, with its snapshots.
    pub(crate) fn volume_bytes(&self) -> u64 {
        self.spec.disk_bytes.unwrap_or_default().saturating_add(self.volume.stored_snapshot_bytes())
    }

    /// The node with the authoritative copy of its disk, if there is one.
    pub fn disk_node(&self) -> Option<NodeId> {
        let at = self.operations.disk_move().map(|disk| disk.from).or(self.power.node);
        at.filter(|_| !self.spec.is_diskless())
    }

    /// A stand-in for placing a stopped VM: it needs no memory or CPUs, claims no hostdev and ignores affinity.
    pub(crate) fn as_disk_only(&self) -> Vm {
        if self.sleeps_reserved() {
            // Its reservation moves with it.
            return self.clone();
        }
        let constraints = Constraints { affinity: None, anti_affinity: None, ..self.spec.constraints.clone() };
        let spec = VmSpec { memory_bytes: 0, cpus: 0, constraints, ..VmSpec::clone(&self.spec) };
        let plugs = self.devices.plugs.iter().filter(|plug| plug.hostdev().is_none()).cloned().collect();
        let devices = VmDevices { fixed: self.devices.fixed.clone(), plugs };
        Vm { spec: Arc::new(spec), devices, ..self.clone() }
    }
}

impl Power {
    /// Gives a VM without a process the node that has its volume.
    pub(crate) fn place_stopped(&mut self, node: NodeId, reason: &str) {
        self.node = Some(node);
        self.placement_reason = Some(reason.into());
        // Only a VM that has had a generation can have files on a node.
        if self.actual == ActualState::Defined {
            self.actual = ActualState::Stopped;
            self.generation = 1;
        }
    }

    /// True if it is not running and will not start automatically.
    pub(crate) fn is_stopped(&self) -> bool {
        self.actual == ActualState::Stopped || self.actual == ActualState::Failed && self.retries.due_ms.is_none()
    }
}

impl VmDraft {
    /// Assigns it to a node in the entry `seq`, and starts a disk move if its disk is elsewhere.
    pub(crate) fn assign_node(&mut self, node: NodeId, seq: u64) {
        let from = self.disk_node().filter(|from| *from != node && self.has_local_disk());
        // A move to the same node that is in progress continues.
        if from.is_none() || self.power.node != Some(node) {
            self.operations.end(OperationKind::MoveDisk, Err("the VM was given another node"));
            if let Some(from) = from {
                self.operations.begin(Work::MoveDisk(DiskMove { from, copy: seq }));
            }
        }
        self.power.node = Some(node);
    }

    /// Moves a stopped VM and its disk off a draining node.
    pub(crate) fn move_stopped_to(&mut self, node: NodeId, node_name: &str, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.power.placement_reason = Some("its disk was moved there from a draining node".into());
        EventKind::Moving(node_name.into())
    }

    /// Cancels any disk move and returns the VM to the node that has the disk.
    pub(crate) fn cancel_disk_move(&mut self, reason: &str) {
        if let Some(disk) = self.operations.disk_move() {
            self.operations.end(OperationKind::MoveDisk, Err(reason));
            // Its allocation was on the destination node.
            self.power.release_resources();
            self.power.node = Some(disk.from);
        }
    }

    /// Cancels the disk move. A VM that was to start on the destination is placed again.
    pub(crate) fn abort_disk_move(&mut self, reason: &str) -> VmTransition {
        self.cancel_disk_move(reason);
        if self.power.actual == ActualState::Deleting {
            VmTransition::Changed(EventKind::Deleting)
        } else if self.power.is_active() || self.power.retries.due_ms.is_some() {
            self.ended()
        } else {
            // The source may have given away a sleeper's reservation.
            self.power.release_resources();
            VmTransition::Changed(EventKind::trouble(reason))
        }
    }
}

impl VmOperations {
    /// Records why the disk cannot be copied yet. Returns an event only if the reason has changed.
    pub(crate) fn disk_copy_stalled(&mut self, copy: u64, reason: &str) -> Option<EventKind> {
        self.disk_move().filter(|disk| disk.copy == copy)?;
        let error = truncate_message(reason, ERROR_BYTES_MAX);
        let previous = self.get_mut(OperationKind::MoveDisk)?.problem.replace(error.clone());
        (previous != Some(error)).then(|| EventKind::trouble(reason))
    }
}

/// A disk that is not in use can leave a node that is being emptied, and a
/// shared one any node.
fn disk_pin(vm: &Vm, state: &State) -> Option<NodeId> {
    let at = vm.disk_node()?;
    let may_leave =
        if vm.has_local_disk() { state.nodes.is_evacuating_disks(at) } else { !vm.operations.is_disk_being_written() };
    let is_in_use =
        || vm.operations.migration_target().is_none() && holder(state, vm, OperationKind::MoveDisk).is_some();
    (!may_leave || is_in_use() && !fails_over(vm, state, at)).then_some(at)
}

/// True if a shared disk leaves a node that is lost or cannot start the VM, and takes its operations along.
fn fails_over(vm: &Vm, state: &State, from: NodeId) -> bool {
    let is_unfit =
        state.nodes.get(from).is_some_and(|node| node.lease.expired) || vm.power.retries.failed_starts.contains(&from);
    // Without a fence, the old node may still be taking an irreversible step.
    let is_safe = vm.power.run.fenced || vm.operations.iter().all(|operation| !operation.is_irreversible);
    let is_movable = !vm.has_local_disk() && !vm.operations.has(OperationKind::Clone);
    state.rules().fails_over_shared_disks() && is_unfit && is_safe && is_movable
}

/// Completes a disk move. Returns None if `copy` is not the current move.
pub(crate) fn disk_arrived(vm: &mut VmDraft, copy: u64) -> Option<EventKind> {
    vm.operations.disk_move().filter(|disk| disk.copy == copy)?;
    vm.operations.end(OperationKind::MoveDisk, Ok(()));
    vm.operations.fail_write(UNREPORTED);
    vm.volume.id.copy = copy;
    vm.volume.found_as = None;
    Some(EventKind::DiskMoved)
}
