//! VM rescheduling: moving VMs off lost and draining nodes, and placing VMs that wait for capacity.
//!
//! [`Transaction::settle`] processes the consequences of an entry at its end, in bounded batches. Each entry examines a
//! limited number of VMs and leaves the rest to the next entry; lease renewals guarantee that there is one.
//!
//! A drain moves one VM at a time, so that a service spread over several VMs stays available. It reserves capacity on
//! another node, stops the VM and starts it there. The next VM follows only when this one is running or has failed.

use super::vm_placement::{VmPlacement, place, place_on_current_node, wait_order};
use crate::engine::state::apply::Transaction;
use crate::engine::state::node::NodeScheduleState;
use crate::engine::state::vm::VmTransition;
use crate::engine::state::{ActualState, EventKind, Node, NodeId, Reply, State, Vm, VmId};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, injected};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most VMs that one entry examines in each phase.
const VM_BATCH_MAX: usize = 256;

/// The most VMs that each scan proposes as candidates for a reservation.
const RESERVATION_CANDIDATES_MAX: usize = 8;

/// The progress of the scan over waiting VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingScan {
    /// The scan resumes after this key; None if it has finished.
    after: Option<(u8, VmId)>,
    /// Capacity has been freed since the scan started, so another scan is needed.
    #[serde(rename = "again")]
    capacity_freed: bool,
    /// The earliest cluster time of the next search for a VM reservation.
    #[serde(rename = "for_room_ms")]
    pub(super) next_reservation_search_ms: u64,
}

/// How to handle a VM that should start but does not fit on any node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnNoCapacity {
    /// Reject the request.
    Refuse,
    /// Queue the VM, whose desired state is already running.
    Wait,
}

/// The most VMs for which a node's status explains why a drain cannot move them.
const DRAIN_BLOCKERS_MAX: usize = 8;

impl Vm {
    /// True if the VM can be stopped and started elsewhere now. One that is already stopping is not moved.
    pub(super) fn may_move(&self) -> bool {
        matches!(self.actual, ActualState::Starting | ActualState::Running | ActualState::Paused)
    }

    /// Stops the VM in order to start it on `node`, where capacity is reserved.
    pub(super) fn move_to(&mut self, node: NodeId, node_name: &str) -> EventKind {
        (self.actual, self.stop_grace_ms, self.reserved) = (ActualState::Stopping, self.spec.grace_ms, Some(node));
        EventKind::Moving(node_name.into())
    }

    /// Unassigns a stopped VM from a draining node.
    pub(super) fn unassign(&mut self) -> EventKind {
        self.node = None;
        self.placement_reason =
            Some("it was unassigned because its node was drained; its next start chooses another node".into());
        EventKind::Unassigned
    }
}

impl State {
    /// True if disks are to be copied off this node: it is being emptied, and is live so that it can serve them.
    pub(super) fn is_evacuating_disks(&self, id: NodeId) -> bool {
        let is_emptying = |node: &Node| {
            matches!(
                node.schedule,
                NodeScheduleState::Draining | NodeScheduleState::Leaving | NodeScheduleState::Drained
            )
        };
        self.nodes.get(&id).is_some_and(|node| node.is_live() && is_emptying(node))
    }

    /// The VMs whose disks are being copied from this node.
    fn outgoing_disks(&self, id: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let leaving = self.disks_leaving.range((id, VmId(0))..=(id, VmId(u64::MAX)));
        leaving.filter_map(|(_, vm)| self.vms.get(vm))
    }

    /// A VM whose disk cannot be copied from this node. Until that is resolved, no running VM with a disk is stopped,
    /// because its copy would probably fail too.
    fn stalled_disk_copy(&self, id: NodeId) -> Option<VmId> {
        self.outgoing_disks(id).find(|vm| vm.disk_copy_error.is_some()).map(|vm| vm.id)
    }

    /// Chooses a new node for a VM on a draining node. A stopped VM goes where it could start, or failing that, where
    /// its disk fits.
    fn place_elsewhere(&self, vm: &Vm, from: NodeId) -> Result<VmPlacement, Refusal> {
        let placed = place(self, vm, Some(from));
        if vm.is_stopped() { placed.or_else(|_nowhere| place(self, &vm.as_disk_only(), Some(from))) } else { placed }
    }

    /// True if the node has no VMs, no jobs and no outgoing disk copies.
    pub(crate) fn is_node_empty(&self, id: NodeId) -> bool {
        self.vms_on(id).next().is_none()
            && self.outgoing_disks(id).next().is_none()
            && self.jobs_on(id).next().is_none()
    }

    /// A few of the VMs that the node's drain cannot move now, each with the reason.
    pub fn drain_blockers(&self, node: &Node) -> Vec<(VmId, String)> {
        if !self.draining.contains(&node.id) {
            return Vec::new();
        }
        let node_vms = self.vms_on(node.id).filter(|vm| Some(vm.id) != node.moving);
        let stalled = self.stalled_disk_copy(node.id);
        let blocker = |vm: &Arc<Vm>| match self.place_elsewhere(vm, node.id) {
            Ok(_) if !vm.is_diskless() && self.needs_new_node(vm) => stalled
                .map(|stalled| (vm.id, format!("waiting for the disk of vm {stalled}, which cannot be copied yet"))),
            Err(refusal) if self.needs_new_node(vm) => Some((vm.id, refusal.message)),
            _ => None,
        };
        node_vms.take(VM_BATCH_MAX).filter_map(blocker).take(DRAIN_BLOCKERS_MAX).collect()
    }

    /// True if a drain must find the VM a new node. A stopped VM without a disk needs none.
    fn needs_new_node(&self, vm: &Vm) -> bool {
        vm.may_move() || vm.is_stopped() && !vm.is_diskless()
    }
}

impl Transaction<'_> {
    /// Records that capacity may have become available, so that waiting VMs and jobs are reconsidered.
    pub(crate) fn capacity_freed(&mut self) {
        self.state.reschedule_scan.capacity_freed = true;
        self.job_capacity_freed();
    }

    /// Processes the consequences of the entry's commands.
    pub(crate) fn settle(&mut self) -> Result<(), Refusal> {
        self.settle_vms()?;
        self.settle_jobs();
        Ok(())
    }

    fn settle_vms(&mut self) -> Result<(), Refusal> {
        if self.state.draining.is_empty() && self.state.waiting.is_empty() && !injected(Mutant::DrainGoesOn) {
            self.state.reschedule_scan = WaitingScan::default();
            return Ok(());
        }
        let (capacity_freed, mut has_more) = (self.state.reschedule_scan.capacity_freed, false);
        let cancelled = |node: &&Node| node.moving.is_some() && injected(Mutant::DrainGoesOn);
        let cancelled: Vec<NodeId> = self.state.nodes.values().filter(cancelled).map(|node| node.id).collect();
        let mut to_move = Vec::new();
        for id in self.state.draining.clone().into_iter().chain(cancelled) {
            has_more |= self.advance_drain(id, capacity_freed, &mut to_move)?;
        }
        // VMs that are not running take precedence.
        let unplaced: Vec<Arc<Vm>> = self.place_waiting().into_iter().chain(to_move).collect();
        self.reserve_for_vms(&unplaced);
        if has_more {
            self.capacity_freed();
        }
        Ok(())
    }

    /// Starts the waiting VMs that fit. If a reservation is possible, returns some of the others as candidates for it.
    fn place_waiting(&mut self) -> Vec<Arc<Vm>> {
        let mut after = match &self.state.reschedule_scan {
            WaitingScan { after: Some(after), .. } => Bound::Excluded(*after),
            WaitingScan { capacity_freed: true, .. } => Bound::Unbounded,
            WaitingScan { .. } => return Vec::new(),
        };
        if after == Bound::Unbounded {
            self.state.reschedule_scan.capacity_freed = false;
        }
        let next: Vec<_> = self.state.waiting.range((after, Bound::Unbounded)).take(VM_BATCH_MAX).copied().collect();
        // Once an unconstrained VM does not fit, skip VMs with the same image that need at least as much.
        let (mut no_fit, mut unplaced): (Option<Arc<Vm>>, Vec<Arc<Vm>>) = (None, Vec::new());
        let can_reserve = self.state.may_reserve_for_vms();
        for key in &next {
            after = Bound::Excluded(*key);
            let Some(vm) = self.state.vms.get(&key.1).cloned() else { continue };
            let needs_at_least = |smaller: &Arc<Vm>| {
                vm.spec.image == smaller.spec.image
                    && vm.spec.memory_bytes >= smaller.spec.memory_bytes
                    && vm.spec.cpus >= smaller.spec.cpus
            };
            if no_fit.as_ref().is_some_and(needs_at_least) {
                continue;
            }
            if let Ok(placed) = place(self.state, &vm, None) {
                self.start_vm_on(Vm::clone(&vm), &placed, false);
                continue;
            }
            if can_reserve && unplaced.len() < RESERVATION_CANDIDATES_MAX && self.state.lacks_only_capacity(&vm) {
                unplaced.push(vm.clone());
            }
            if vm.is_diskless() && vm.spec.constraints == Default::default() {
                no_fit = Some(vm);
            }
        }
        let is_end = next.len() < VM_BATCH_MAX;
        self.state.reschedule_scan.after = match after {
            Bound::Excluded(at) if !is_end => Some(at),
            _ => None,
        };
        unplaced
    }

    /// Advances a drain by one step if one is due. Returns true if the next entry must continue it. Appends to
    /// `unplaced` the VMs that lack only capacity to be moved.
    fn advance_drain(
        &mut self,
        id: NodeId,
        capacity_freed: bool,
        unplaced: &mut Vec<Arc<Vm>>,
    ) -> Result<bool, Refusal> {
        let moving = self.state.nodes.get(&id).and_then(|node| node.moving);
        if moving.is_some_and(|moving| !self.is_move_over(moving, id)) || !(moving.is_some() || capacity_freed) {
            return Ok(false);
        }
        self.set_moving_vm(id, None);
        let no_fit = match self.next_to_move(id) {
            Ok((vm, placed)) => {
                let node_name = self.state.nodes.get(&placed.node).map(|node| node.name.clone()).unwrap_or_default();
                let mut vm = Vm::clone(&vm);
                self.set_moving_vm(id, Some(vm.id));
                let event = match vm.may_move() {
                    true => vm.move_to(placed.node, &node_name),
                    false => vm.move_stopped_to(placed.node, &node_name, self.seq),
                };
                self.store_vm(vm, event);
                return Ok(false);
            }
            Err(no_fit) => no_fit,
        };
        unplaced.extend(no_fit);
        let has_more = self.unassign_stopped_vms(id);
        self.finish_drain(id)?;
        Ok(has_more)
    }

    /// True if a move is over: the VM is running elsewhere or has stopped. The drain does not wait for a target node
    /// that is down or a disk that cannot be copied.
    fn is_move_over(&self, moving: VmId, from: NodeId) -> bool {
        let is_live = |id: NodeId| self.state.nodes.get(&id).is_some_and(Node::is_live);
        self.state.vms.get(&moving).is_none_or(|vm| match vm.actual {
            ActualState::Stopping => false,
            _ if vm.disk_copy_error.is_some() => true,
            _ if vm.actual == ActualState::Starting || vm.disk_move.is_some() => {
                vm.node.is_none_or(|node| node == from || !is_live(node))
            }
            _ => true,
        })
    }

    fn set_moving_vm(&mut self, id: NodeId, moving: Option<VmId>) {
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.moving = moving;
        }
    }

    /// The first VM that can be moved, with its new node. Otherwise, some VMs that lack only capacity.
    fn next_to_move(&self, id: NodeId) -> Result<(Arc<Vm>, VmPlacement), Vec<Arc<Vm>>> {
        let stays =
            |vm: &Vm| self.state.node(id).is_some_and(|node| vm.spec.constraints.node.as_ref() == Some(&node.name));
        // VMs with the same spec get the same result. The owner matters because affinity groups are per owner.
        let mut no_fit: Vec<&Arc<Vm>> = Vec::new();
        let is_stalled = self.state.stalled_disk_copy(id).is_some();
        let is_movable =
            |vm: &&Arc<Vm>| self.state.needs_new_node(vm) && !stays(vm) && (vm.is_diskless() || !is_stalled);
        for vm in self.state.vms_on(id).filter(is_movable) {
            let is_equivalent =
                |other: &Vm| other.owner == vm.owner && other.spec == vm.spec && other.is_stopped() == vm.is_stopped();
            if no_fit.iter().any(|other| is_equivalent(other)) {
                continue;
            }
            match self.state.place_elsewhere(vm, id) {
                Ok(placed) => return Ok((vm.clone(), placed)),
                Err(_) if no_fit.len() < VM_BATCH_MAX => no_fit.push(vm),
                Err(_) => break,
            }
        }
        if !self.state.may_reserve_for_vms() {
            return Err(Vec::new());
        }
        let lack_capacity = no_fit.into_iter().filter(|vm| vm.may_move() && self.state.lacks_only_capacity(vm));
        Err(lack_capacity.take(RESERVATION_CANDIDATES_MAX).cloned().collect())
    }

    /// Unassigns stopped VMs that have no disk on this node. Returns true if there may be more.
    fn unassign_stopped_vms(&mut self, id: NodeId) -> bool {
        let is_unassignable = |vm: &&Arc<Vm>| vm.is_diskless() && vm.is_stopped();
        let stopped: Vec<Arc<Vm>> = self.state.vms_on(id).filter(is_unassignable).take(VM_BATCH_MAX).cloned().collect();
        for vm in &stopped {
            let mut vm = Vm::clone(vm);
            let event = vm.unassign();
            self.store_vm(vm, event);
        }
        stopped.len() == VM_BATCH_MAX
    }

    fn finish_drain(&mut self, id: NodeId) -> Result<(), Refusal> {
        // Jobs are not moved; the drain waits for them to finish.
        if !self.state.is_node_empty(id) || self.state.image_to_hand_over(id).is_some() {
            return Ok(());
        }
        let Some(node) = self.state.nodes.get(&id).cloned() else { return Ok(()) };
        self.state.draining.remove(&id);
        match node.schedule {
            NodeScheduleState::Draining => {
                self.change_node_by_id(id, EventKind::Drained, |node| node.schedule = NodeScheduleState::Drained)?
            }
            // If the cluster would lose its quorum, the node stays as drained and can be removed later.
            NodeScheduleState::Leaving => match self.node_remove(&node) {
                Ok(reply) => reply,
                Err(refusal) => {
                    let event = EventKind::trouble(&refusal.message);
                    self.change_node_by_id(id, event, |node| node.schedule = NodeScheduleState::Drained)?
                }
            },
            NodeScheduleState::Open | NodeScheduleState::Cordoned | NodeScheduleState::Drained => Reply::Unchanged,
        };
        Ok(())
    }

    /// Applies a change to every VM on a node, after the node's own state has changed.
    pub(crate) fn change_vms_on(
        &mut self,
        id: NodeId,
        transition: impl Fn(&mut Vm) -> VmTransition,
    ) -> Result<(), Refusal> {
        let node_vms: Vec<Arc<Vm>> = self.state.vms_on(id).cloned().collect();
        let changed = node_vms.iter().map(|vm| {
            let mut vm = Vm::clone(vm);
            let change = transition(&mut vm);
            (vm, change)
        });
        // Placement depends on the other members of a VM's groups, so first apply the changes that remove members from
        // the node.
        let (to_start, others): (Vec<_>, Vec<_>) =
            changed.partition(|(_, change)| matches!(change, VmTransition::Start));
        // Then start the VMs that must leave the node, so that their affinity does not keep others there.
        let is_schedulable = self.state.node(id).is_some_and(|node| node.check_schedulable().is_ok());
        let stays = |vm: &Vm| place(self.state, vm, None).is_ok_and(|placed| placed.node == id);
        let (to_leave, to_start): (Vec<_>, Vec<_>) = to_start
            .into_iter()
            .partition(|(vm, _)| is_schedulable && vm.spec.constraints.affinity.is_some() && !stays(vm));
        for (vm, change) in others.into_iter().chain(to_leave).chain(to_start) {
            self.apply_vm_change(vm, change, OnNoCapacity::Wait)?;
        }
        Ok(())
    }

    /// Marks the disks that were being copied from a forgotten node as lost.
    pub(crate) fn lose_disks_of(&mut self, node: &Node) -> Result<(), Refusal> {
        let lost: Vec<Arc<Vm>> = self.state.outgoing_disks(node.id).cloned().collect();
        for vm in lost {
            let mut vm = Vm::clone(&vm);
            let change = vm.disk_lost(&node.name, self.seq);
            self.apply_vm_change(vm, change, OnNoCapacity::Wait)?;
        }
        Ok(())
    }

    /// Cancels all moves to this node. This scans every VM, because a move whose drain was cancelled continues but is
    /// in no index. Node removal is rare.
    pub(crate) fn cancel_moves_to(&mut self, id: NodeId) {
        let reserved = |vm: &&Arc<Vm>| vm.reserved == Some(id);
        let moving: Vec<Arc<Vm>> = self.state.vms.values().filter(reserved).cloned().collect();
        for vm in moving {
            self.store_vm(Vm { reserved: None, ..Vm::clone(&vm) }, EventKind::StartingAgain);
        }
    }

    /// Places a VM and starts its next generation.
    pub(crate) fn start_vm(&mut self, mut vm: Vm, on_no_capacity: OnNoCapacity) -> Result<(), Refusal> {
        vm.reset_failures_if_stable(self.state.now);
        match (place(self.state, &vm, None), on_no_capacity) {
            (Ok(placed), _) => self.start_vm_on(vm, &placed, false),
            (Err(refusal), OnNoCapacity::Refuse) => return Err(refusal),
            (Err(refusal), OnNoCapacity::Wait) => {
                let event = vm.enter_waiting(&refusal.message);
                self.store_vm(vm, event);
            }
        }
        Ok(())
    }

    /// Starts a VM's next generation on its current node.
    pub(crate) fn restart_vm_in_place(&mut self, vm: Vm) -> Result<(), Refusal> {
        let placed = place_on_current_node(self.state, &vm)?;
        self.start_vm_on(vm, &placed, true);
        Ok(())
    }

    fn start_vm_on(&mut self, mut vm: Vm, placed: &VmPlacement, is_restart: bool) {
        let event = vm.start_generation(placed.node, &placed.reason, is_restart, self.seq);
        self.store_vm(vm, event);
    }

    /// Updates the indexes of waiting VMs, VMs by node and outgoing disk copies.
    pub(crate) fn index_placement(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let waits = |vm: Option<&Vm>| vm.filter(|vm| vm.actual == ActualState::Waiting).map(wait_order);
        update_index(&mut self.state.waiting, waits(old), waits(new));
        let place = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.node?, vm.id)));
        update_index(&mut self.state.placed, place(old), place(new));
        let leaves = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.disk_move?.from, vm.id)));
        update_index(&mut self.state.disks_leaving, leaves(old), leaves(new));
    }
}

/// Replaces `old` with `new` in an index. Does nothing if they are equal, which is the common case.
pub(crate) fn update_index<T: Ord + Clone>(index: &mut OrdSet<T>, old: Option<T>, new: Option<T>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        index.remove(&old);
    }
    if let Some(new) = new {
        index.insert(new);
    }
}
