//! VMs that change their node: of a node that is lost, of one that is drained, and those that wait for room.
//!
//! What follows from an entry is decided at its end, by [`Work::settle`], in bounded portions: an entry never costs more than looking at
//! so many VMs, and what is left is gone on with at the next one. Renewals of leases see to it that there always is one.
//!
//! A drain moves one VM at a time, so that what several machines do together goes on meanwhile: room is kept for it elsewhere, it ends, it
//! begins there, and only when it runs, or has failed to, the next one follows.

use super::vm_placement::{Placed, place, place_again, turn};
use crate::engine::state::apply::Work;
use crate::engine::state::node::Schedule;
use crate::engine::state::vm::Change;
use crate::engine::state::{Actual, Node, NodeId, Reply, State, Vm, VmId, What};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, planted};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// VMs that are looked at in one entry for one purpose.
const LOOKED_AT_MAX: usize = 256;

/// VMs of which one may have room kept, of those that are looked at in an entry.
const KEPT_FOR_MAX: usize = 8;

/// How far the look for room has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Look {
    /// It goes on after this one; None: it is at its end.
    after: Option<(u8, VmId)>,
    /// There is more room than when it began: it is to begin again.
    again: bool,
    /// Not before this is room looked for that could be kept for one, in milliseconds of the cluster's time.
    pub(super) for_room_ms: u64,
}

/// What becomes of a VM that is to begin and for which there is no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutRoom {
    /// Whoever asked for it is told.
    Refuse,
    /// It was to run anyway: it waits.
    Wait,
}

/// VMs of which a node's status says why they stay.
const STAYING_MAX: usize = 8;

impl Vm {
    /// Can it be stopped and started elsewhere now? What is on its way to an end is not moved.
    pub(super) fn may_move(&self) -> bool {
        matches!(self.actual, Actual::Starting | Actual::Running | Actual::Paused)
    }

    /// It is to end where it is, and to begin on another node.
    pub(super) fn move_to(&mut self, node: NodeId, called: &str) -> What {
        (self.actual, self.stop_grace_ms, self.reserved) = (Actual::Stopping, self.spec.grace_ms, Some(node));
        What::Moving(called.into())
    }

    /// It is off a node that is to be empty; nothing of it runs.
    pub(super) fn take_off(&mut self) -> What {
        self.node = None;
        self.why = Some("it was taken off its node, which is to be empty: its next start finds another one".into());
        What::TakenOff
    }
}

impl State {
    /// Does this node give away the disks that it has? It is to be empty, and there to be asked for them.
    pub(super) fn gives_disks(&self, id: NodeId) -> bool {
        let is_left = |node: &Node| matches!(node.schedule, Schedule::Draining | Schedule::Leaving | Schedule::Drained);
        self.nodes.get(&id).is_some_and(|node| node.is_there() && is_left(node))
    }

    /// The VMs whose disks are on their way from this node.
    fn leaving(&self, id: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let leaving = self.disks_leaving.range((id, VmId(0))..=(id, VmId(u64::MAX)));
        leaving.filter_map(|(_, vm)| self.vms.get(vm))
    }

    /// A VM whose disk can't be copied from there: until it can, none that runs is stopped to see whether its disk can.
    fn late_disk(&self, id: NodeId) -> Option<VmId> {
        self.leaving(id).find(|vm| vm.disk_trouble.is_some()).map(|vm| vm.id)
    }

    /// Where a VM of a node that is to be empty can go. One that rests goes where it could begin; if it could nowhere, where its disk fits.
    fn place_elsewhere(&self, vm: &Vm, from: NodeId) -> Result<Placed, Refusal> {
        let placed = place(self, vm, Some(from));
        if vm.rests() { placed.or_else(|_nowhere| place(self, &vm.as_it_rests(), Some(from))) } else { placed }
    }

    /// Is nothing on this node, nor on its way from there?
    pub(crate) fn is_empty(&self, id: NodeId) -> bool {
        self.vms_on(id).next().is_none() && self.leaving(id).next().is_none() && self.jobs_on(id).next().is_none()
    }

    /// What a drain of a node can't move now, and why, for people: a few of them.
    pub fn stays(&self, node: &Node) -> Vec<(VmId, String)> {
        if !self.draining.contains(&node.id) {
            return Vec::new();
        }
        let there = self.vms_on(node.id).filter(|vm| Some(vm.id) != node.moving);
        let late = self.late_disk(node.id);
        let why = |vm: &Arc<Vm>| match self.place_elsewhere(vm, node.id) {
            Ok(_) if !vm.is_free() && self.is_to_go(vm) => {
                late.map(|late| (vm.id, format!("the disk of vm {late} can't be copied yet, which goes first")))
            }
            Err(refusal) if self.is_to_go(vm) => Some((vm.id, refusal.sentence)),
            _ => None,
        };
        there.take(LOOKED_AT_MAX).filter_map(why).take(STAYING_MAX).collect()
    }

    /// Is a drain to take it elsewhere? What rests and has no disk needs no other place.
    fn is_to_go(&self, vm: &Vm) -> bool {
        vm.may_move() || vm.rests() && !vm.is_free()
    }
}

impl Work<'_> {
    /// There may be room now where there was none.
    pub(crate) fn room_grew(&mut self) {
        self.state.look.again = true;
        self.job_room_grew();
    }

    /// What follows from what has happened.
    pub(crate) fn settle(&mut self) -> Result<(), Refusal> {
        self.settle_vms()?;
        self.settle_jobs();
        Ok(())
    }

    fn settle_vms(&mut self) -> Result<(), Refusal> {
        if self.state.draining.is_empty() && self.state.waiting.is_empty() && !planted(Mutant::DrainGoesOn) {
            self.state.look = Look::default();
            return Ok(());
        }
        let (room_grew, mut goes_on) = (self.state.look.again, false);
        let cancelled = |node: &&Node| node.moving.is_some() && planted(Mutant::DrainGoesOn);
        let cancelled: Vec<NodeId> = self.state.nodes.values().filter(cancelled).map(|node| node.id).collect();
        let mut to_move = Vec::new();
        for id in self.state.draining.clone().into_iter().chain(cancelled) {
            goes_on |= self.drain_on(id, room_grew, &mut to_move)?;
        }
        // Those that don't run come first.
        let without: Vec<Arc<Vm>> = self.place_waiting().into_iter().chain(to_move).collect();
        self.keep_room_for_vms(&without);
        if goes_on {
            self.room_grew();
        }
        Ok(())
    }

    /// Begins those that wait and for which there is room. Gives some of the others, if room may be kept for one.
    fn place_waiting(&mut self) -> Vec<Arc<Vm>> {
        let mut after = match &self.state.look {
            Look { after: Some(after), .. } => Bound::Excluded(*after),
            Look { again: true, .. } => Bound::Unbounded,
            Look { .. } => return Vec::new(),
        };
        if after == Bound::Unbounded {
            self.state.look.again = false;
        }
        let next: Vec<_> = self.state.waiting.range((after, Bound::Unbounded)).take(LOOKED_AT_MAX).copied().collect();
        // Of one image, whoever wants as much as one without constraints for whom there was no room has none either.
        let (mut in_vain, mut without): (Option<Arc<Vm>>, Vec<Arc<Vm>>) = (None, Vec::new());
        let keeps_room = self.state.may_keep_room_for_vms();
        for turn in &next {
            after = Bound::Excluded(*turn);
            let Some(vm) = self.state.vms.get(&turn.1).cloned() else { continue };
            let wants_no_less = |less: &Arc<Vm>| {
                vm.spec.image == less.spec.image
                    && vm.spec.memory_bytes >= less.spec.memory_bytes
                    && vm.spec.cpus >= less.spec.cpus
            };
            if in_vain.as_ref().is_some_and(wants_no_less) {
                continue;
            }
            if let Ok(placed) = place(self.state, &vm, None) {
                self.begin_at(Vm::clone(&vm), &placed, false);
                continue;
            }
            if keeps_room && without.len() < KEPT_FOR_MAX && self.state.lacks_only_room(&vm) {
                without.push(vm.clone());
            }
            if vm.is_free() && vm.spec.constraints == Default::default() {
                in_vain = Some(vm);
            }
        }
        let is_end = next.len() < LOOKED_AT_MAX;
        self.state.look.after = match after {
            Bound::Excluded(at) if !is_end => Some(at),
            _ => None,
        };
        without
    }

    /// A step of a drain, if it is time for one. True: there is more to do with the next entry, whatever that is. `without`: VMs that could be moved
    /// if there were room.
    fn drain_on(&mut self, id: NodeId, room_grew: bool, without: &mut Vec<Arc<Vm>>) -> Result<bool, Refusal> {
        let moving = self.state.nodes.get(&id).and_then(|node| node.moving);
        if moving.is_some_and(|moving| !self.has_moved(moving, id)) || !(moving.is_some() || room_grew) {
            return Ok(false);
        }
        self.node_moves(id, None);
        let in_vain = match self.next_to_move(id) {
            Ok((vm, placed)) => {
                let called = self.state.nodes.get(&placed.node).map(|node| node.name.clone()).unwrap_or_default();
                let mut vm = Vm::clone(&vm);
                self.node_moves(id, Some(vm.id));
                let what = match vm.may_move() {
                    true => vm.move_to(placed.node, &called),
                    false => vm.rest_at(placed.node, &called, self.seq),
                };
                self.put(vm, what);
                return Ok(false);
            }
            Err(in_vain) => in_vain,
        };
        without.extend(in_vain);
        let goes_on = self.take_off_resting(id);
        self.finish_drain(id)?;
        Ok(goes_on)
    }

    /// Is a move over: it runs elsewhere, or came to an end? Where it was to begin may be gone, and its disk may not let itself be copied: nobody waits for
    /// that.
    fn has_moved(&self, moving: VmId, from: NodeId) -> bool {
        let is_there = |id: NodeId| self.state.nodes.get(&id).is_some_and(Node::is_there);
        self.state.vms.get(&moving).is_none_or(|vm| match vm.actual {
            Actual::Stopping => false,
            _ if vm.disk_trouble.is_some() => true,
            _ if vm.actual == Actual::Starting || vm.disk_move.is_some() => {
                vm.node.is_none_or(|node| node == from || !is_there(node))
            }
            _ => true,
        })
    }

    fn node_moves(&mut self, id: NodeId, moving: Option<VmId>) {
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.moving = moving;
        }
    }

    /// The first that can be moved to somewhere; else some that could if there were room.
    fn next_to_move(&self, id: NodeId) -> Result<(Arc<Vm>, Placed), Vec<Arc<Vm>>> {
        let stays =
            |vm: &Vm| self.state.node(id).is_some_and(|node| vm.spec.constraints.node.as_ref() == Some(&node.name));
        // Whoever asks for the same gets the same answer; groups are each owner's own.
        let mut in_vain: Vec<&Arc<Vm>> = Vec::new();
        let is_late = self.state.late_disk(id).is_some();
        let may_go = |vm: &&Arc<Vm>| self.state.is_to_go(vm) && !stays(vm) && (vm.is_free() || !is_late);
        for vm in self.state.vms_on(id).filter(may_go) {
            let asks_alike =
                |other: &Vm| other.owner == vm.owner && other.spec == vm.spec && other.rests() == vm.rests();
            if in_vain.iter().any(|other| asks_alike(other)) {
                continue;
            }
            match self.state.place_elsewhere(vm, id) {
                Ok(placed) => return Ok((vm.clone(), placed)),
                Err(_) if in_vain.len() < LOOKED_AT_MAX => in_vain.push(vm),
                Err(_) => break,
            }
        }
        if !self.state.may_keep_room_for_vms() {
            return Err(Vec::new());
        }
        let lack_room = in_vain.into_iter().filter(|vm| vm.may_move() && self.state.lacks_only_room(vm));
        Err(lack_room.take(KEPT_FOR_MAX).cloned().collect())
    }

    /// Those that don't run, and of which nothing is only here. True: there may be more.
    fn take_off_resting(&mut self, id: NodeId) -> bool {
        let rests = |vm: &&Arc<Vm>| vm.is_free() && vm.rests();
        let resting: Vec<Arc<Vm>> = self.state.vms_on(id).filter(rests).take(LOOKED_AT_MAX).cloned().collect();
        for vm in &resting {
            let mut vm = Vm::clone(vm);
            let what = vm.take_off();
            self.put(vm, what);
        }
        resting.len() == LOOKED_AT_MAX
    }

    fn finish_drain(&mut self, id: NodeId) -> Result<(), Refusal> {
        // Jobs are not moved: their end is waited for.
        if !self.state.is_empty(id) || self.state.image_to_hand_over(id).is_some() {
            return Ok(());
        }
        let Some(node) = self.state.nodes.get(&id).cloned() else { return Ok(()) };
        self.state.draining.remove(&id);
        match node.schedule {
            Schedule::Draining => self.change_node_of(id, What::Drained, |node| node.schedule = Schedule::Drained)?,
            // If the others can't go on without it, it stays, empty, and may be removed later.
            Schedule::Leaving => match self.node_remove(&node) {
                Ok(reply) => reply,
                Err(refusal) => {
                    let what = What::trouble(&refusal.sentence);
                    self.change_node_of(id, what, |node| node.schedule = Schedule::Drained)?
                }
            },
            Schedule::Open | Schedule::Cordoned | Schedule::Drained => Reply::Unchanged,
        };
        Ok(())
    }

    /// Something has become of a node, and so of each of its VMs.
    pub(crate) fn each_on(&mut self, id: NodeId, become_of: impl Fn(&mut Vm) -> Change) -> Result<(), Refusal> {
        let there: Vec<Arc<Vm>> = self.state.vms_on(id).cloned().collect();
        let changed = there.iter().map(|vm| {
            let mut vm = Vm::clone(vm);
            let change = become_of(&mut vm);
            (vm, change)
        });
        // Where one begins goes by the others of its group: those that are none there any more come first.
        let (begin, others): (Vec<_>, Vec<_>) = changed.partition(|(_, change)| matches!(change, Change::Begin));
        // And then those that can't begin there again, so that nobody stays for their sake.
        let is_open = self.state.node(id).is_some_and(|node| node.is_open().is_ok());
        let stays = |vm: &Vm| place(self.state, vm, None).is_ok_and(|placed| placed.node == id);
        let (leave, begin): (Vec<_>, Vec<_>) =
            begin.into_iter().partition(|(vm, _)| is_open && vm.spec.constraints.affinity.is_some() && !stays(vm));
        for (vm, change) in others.into_iter().chain(leave).chain(begin) {
            self.carry_out(vm, change, WithoutRoom::Wait)?;
        }
        Ok(())
    }

    /// This node is gone for good, and with it the disks that were on their way from there.
    pub(crate) fn lose_disks_of(&mut self, node: &Node) -> Result<(), Refusal> {
        let lost: Vec<Arc<Vm>> = self.state.leaving(node.id).cloned().collect();
        for vm in lost {
            let mut vm = Vm::clone(&vm);
            let change = vm.disk_lost(&node.name, self.seq);
            self.carry_out(vm, change, WithoutRoom::Wait)?;
        }
        Ok(())
    }

    /// Nothing is moved to this node any more. All VMs are looked at: what is on its way goes on when its drain was cancelled, and is in no
    /// index then. Nodes go seldom.
    pub(crate) fn give_up_moves_to(&mut self, id: NodeId) {
        let reserved = |vm: &&Arc<Vm>| vm.reserved == Some(id);
        let moving: Vec<Arc<Vm>> = self.state.vms.values().filter(reserved).cloned().collect();
        for vm in moving {
            self.put(Vm { reserved: None, ..Vm::clone(&vm) }, What::StartingAgain);
        }
    }

    /// The next generation.
    pub(crate) fn begin(&mut self, mut vm: Vm, without_room: WithoutRoom) -> Result<(), Refusal> {
        vm.forget_failures(self.state.now);
        match (place(self.state, &vm, None), without_room) {
            (Ok(placed), _) => self.begin_at(vm, &placed, false),
            (Err(refusal), WithoutRoom::Refuse) => return Err(refusal),
            (Err(refusal), WithoutRoom::Wait) => {
                let what = vm.wait(&refusal.sentence);
                self.put(vm, what);
            }
        }
        Ok(())
    }

    /// The next generation where this one is.
    pub(crate) fn begin_again(&mut self, vm: Vm) -> Result<(), Refusal> {
        let placed = place_again(self.state, &vm)?;
        self.begin_at(vm, &placed, true);
        Ok(())
    }

    fn begin_at(&mut self, mut vm: Vm, placed: &Placed, over: bool) {
        let what = vm.begin(placed.node, &placed.why, over, self.seq);
        self.put(vm, what);
    }

    /// Who waits, who is where, and whose disk is on its way.
    pub(crate) fn index_place(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let waits = |vm: Option<&Vm>| vm.filter(|vm| vm.actual == Actual::Waiting).map(turn);
        exchange(&mut self.state.waiting, waits(old), waits(new));
        let place = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.node?, vm.id)));
        exchange(&mut self.state.placed, place(old), place(new));
        let leaves = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.disk_move?.from, vm.id)));
        exchange(&mut self.state.disks_leaving, leaves(old), leaves(new));
    }
}

/// Takes one out of an index and puts the other in, if they are not the same: most changes of a VM change neither index.
pub(crate) fn exchange<T: Ord + Clone>(index: &mut OrdSet<T>, old: Option<T>, new: Option<T>) {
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
