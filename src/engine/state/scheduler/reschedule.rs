//! VMs that change their node: of a node that is lost, of one that is drained, and those that wait for room.
//!
//! What follows from an entry is decided at its end, by [`Transaction::settle`], in bounded portions: an entry never costs more than looking at
//! so many VMs, and what is left is gone on with at the next one. Renewals of leases see to it that there always is one.
//!
//! A drain moves one VM at a time, so that what several machines do together goes on meanwhile: room is kept for it elsewhere, it ends, it
//! begins there, and only when it runs, or has failed to, the next one follows.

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

/// VMs that are looked at in one entry for one purpose.
const VM_BATCH_MAX: usize = 256;

/// VMs of which one may have room kept, of those that are looked at in an entry.
const RESERVATION_CANDIDATES_MAX: usize = 8;

/// How far the look for room has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingScan {
    /// It goes on after this one; None: it is at its end.
    after: Option<(u8, VmId)>,
    /// There is more room than when it began: it is to begin again.
    #[serde(rename = "again")]
    capacity_freed: bool,
    /// Not before this is room looked for that could be kept for one, in milliseconds of the cluster's time.
    #[serde(rename = "for_room_ms")]
    pub(super) next_reservation_search_ms: u64,
}

/// What becomes of a VM that is to begin and for which there is no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnNoCapacity {
    /// Whoever asked for it is told.
    Refuse,
    /// It was to run anyway: it waits.
    Wait,
}

/// VMs of which a node's status says why they stay.
const DRAIN_BLOCKERS_MAX: usize = 8;

impl Vm {
    /// Can it be stopped and started elsewhere now? What is on its way to an end is not moved.
    pub(super) fn may_move(&self) -> bool {
        matches!(self.actual, ActualState::Starting | ActualState::Running | ActualState::Paused)
    }

    /// It is to end where it is, and to begin on another node.
    pub(super) fn move_to(&mut self, node: NodeId, node_name: &str) -> EventKind {
        (self.actual, self.stop_grace_ms, self.reserved) = (ActualState::Stopping, self.spec.grace_ms, Some(node));
        EventKind::Moving(node_name.into())
    }

    /// It is off a node that is to be empty; nothing of it runs.
    pub(super) fn unassign(&mut self) -> EventKind {
        self.node = None;
        self.placement_reason =
            Some("it was taken off its node, which is to be empty: its next start finds another one".into());
        EventKind::Unassigned
    }
}

impl State {
    /// Does this node give away the disks that it has? It is to be empty, and there to be asked for them.
    pub(super) fn is_evacuating_disks(&self, id: NodeId) -> bool {
        let is_emptying = |node: &Node| {
            matches!(
                node.schedule,
                NodeScheduleState::Draining | NodeScheduleState::Leaving | NodeScheduleState::Drained
            )
        };
        self.nodes.get(&id).is_some_and(|node| node.is_live() && is_emptying(node))
    }

    /// The VMs whose disks are on their way from this node.
    fn outgoing_disks(&self, id: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let leaving = self.disks_leaving.range((id, VmId(0))..=(id, VmId(u64::MAX)));
        leaving.filter_map(|(_, vm)| self.vms.get(vm))
    }

    /// A VM whose disk can't be copied from there: until it can, none that runs is stopped to see whether its disk can.
    fn stalled_disk_copy(&self, id: NodeId) -> Option<VmId> {
        self.outgoing_disks(id).find(|vm| vm.disk_copy_error.is_some()).map(|vm| vm.id)
    }

    /// Where a VM of a node that is to be empty can go. One that rests goes where it could begin; if it could nowhere, where its disk fits.
    fn place_elsewhere(&self, vm: &Vm, from: NodeId) -> Result<VmPlacement, Refusal> {
        let placed = place(self, vm, Some(from));
        if vm.is_stopped() { placed.or_else(|_nowhere| place(self, &vm.as_disk_only(), Some(from))) } else { placed }
    }

    /// Is nothing on this node, nor on its way from there?
    pub(crate) fn is_node_empty(&self, id: NodeId) -> bool {
        self.vms_on(id).next().is_none()
            && self.outgoing_disks(id).next().is_none()
            && self.jobs_on(id).next().is_none()
    }

    /// What a drain of a node can't move now, and why, for people: a few of them.
    pub fn drain_blockers(&self, node: &Node) -> Vec<(VmId, String)> {
        if !self.draining.contains(&node.id) {
            return Vec::new();
        }
        let node_vms = self.vms_on(node.id).filter(|vm| Some(vm.id) != node.moving);
        let stalled = self.stalled_disk_copy(node.id);
        let blocker = |vm: &Arc<Vm>| match self.place_elsewhere(vm, node.id) {
            Ok(_) if !vm.is_diskless() && self.needs_new_node(vm) => stalled
                .map(|stalled| (vm.id, format!("the disk of vm {stalled} can't be copied yet, which goes first"))),
            Err(refusal) if self.needs_new_node(vm) => Some((vm.id, refusal.message)),
            _ => None,
        };
        node_vms.take(VM_BATCH_MAX).filter_map(blocker).take(DRAIN_BLOCKERS_MAX).collect()
    }

    /// Is a drain to take it elsewhere? What rests and has no disk needs no other place.
    fn needs_new_node(&self, vm: &Vm) -> bool {
        vm.may_move() || vm.is_stopped() && !vm.is_diskless()
    }
}

impl Transaction<'_> {
    /// There may be room now where there was none.
    pub(crate) fn capacity_freed(&mut self) {
        self.state.reschedule_scan.capacity_freed = true;
        self.job_capacity_freed();
    }

    /// What follows from what has happened.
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
        // Those that don't run come first.
        let unplaced: Vec<Arc<Vm>> = self.place_waiting().into_iter().chain(to_move).collect();
        self.reserve_for_vms(&unplaced);
        if has_more {
            self.capacity_freed();
        }
        Ok(())
    }

    /// Begins those that wait and for which there is room. Gives some of the others, if room may be kept for one.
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
        // Of one image, whoever wants as much as one without constraints for whom there was no room has none either.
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

    /// A step of a drain, if it is time for one. True: there is more to do with the next entry, whatever that is. `unplaced`: VMs that could be moved
    /// if there were room.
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

    /// Is a move over: it runs elsewhere, or came to an end? Where it was to begin may be gone, and its disk may not let itself be copied: nobody waits for
    /// that.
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

    /// The first that can be moved to somewhere; else some that could if there were room.
    fn next_to_move(&self, id: NodeId) -> Result<(Arc<Vm>, VmPlacement), Vec<Arc<Vm>>> {
        let stays =
            |vm: &Vm| self.state.node(id).is_some_and(|node| vm.spec.constraints.node.as_ref() == Some(&node.name));
        // Whoever asks for the same gets the same answer; groups are each owner's own.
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

    /// Those that don't run, and of which nothing is only here. True: there may be more.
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
        // Jobs are not moved: their end is waited for.
        if !self.state.is_node_empty(id) || self.state.image_to_hand_over(id).is_some() {
            return Ok(());
        }
        let Some(node) = self.state.nodes.get(&id).cloned() else { return Ok(()) };
        self.state.draining.remove(&id);
        match node.schedule {
            NodeScheduleState::Draining => {
                self.change_node_by_id(id, EventKind::Drained, |node| node.schedule = NodeScheduleState::Drained)?
            }
            // If the others can't go on without it, it stays, empty, and may be removed later.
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

    /// Something has become of a node, and so of each of its VMs.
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
        // Where one begins goes by the others of its group: those that are none there any more come first.
        let (to_start, others): (Vec<_>, Vec<_>) =
            changed.partition(|(_, change)| matches!(change, VmTransition::Start));
        // And then those that can't begin there again, so that nobody stays for their sake.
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

    /// This node is gone for good, and with it the disks that were on their way from there.
    pub(crate) fn lose_disks_of(&mut self, node: &Node) -> Result<(), Refusal> {
        let lost: Vec<Arc<Vm>> = self.state.outgoing_disks(node.id).cloned().collect();
        for vm in lost {
            let mut vm = Vm::clone(&vm);
            let change = vm.disk_lost(&node.name, self.seq);
            self.apply_vm_change(vm, change, OnNoCapacity::Wait)?;
        }
        Ok(())
    }

    /// Nothing is moved to this node any more. All VMs are looked at: what is on its way goes on when its drain was cancelled, and is in no
    /// index then. Nodes go seldom.
    pub(crate) fn cancel_moves_to(&mut self, id: NodeId) {
        let reserved = |vm: &&Arc<Vm>| vm.reserved == Some(id);
        let moving: Vec<Arc<Vm>> = self.state.vms.values().filter(reserved).cloned().collect();
        for vm in moving {
            self.store_vm(Vm { reserved: None, ..Vm::clone(&vm) }, EventKind::StartingAgain);
        }
    }

    /// The next generation.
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

    /// The next generation where this one is.
    pub(crate) fn restart_vm_in_place(&mut self, vm: Vm) -> Result<(), Refusal> {
        let placed = place_on_current_node(self.state, &vm)?;
        self.start_vm_on(vm, &placed, true);
        Ok(())
    }

    fn start_vm_on(&mut self, mut vm: Vm, placed: &VmPlacement, is_restart: bool) {
        let event = vm.start_generation(placed.node, &placed.reason, is_restart, self.seq);
        self.store_vm(vm, event);
    }

    /// Who waits, who is where, and whose disk is on its way.
    pub(crate) fn index_placement(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let waits = |vm: Option<&Vm>| vm.filter(|vm| vm.actual == ActualState::Waiting).map(wait_order);
        update_index(&mut self.state.waiting, waits(old), waits(new));
        let place = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.node?, vm.id)));
        update_index(&mut self.state.placed, place(old), place(new));
        let leaves = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.disk_move?.from, vm.id)));
        update_index(&mut self.state.disks_leaving, leaves(old), leaves(new));
    }
}

/// Takes one out of an index and puts the other in, if they are not the same: most changes of a VM change neither index.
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
