//! Room that is kept for a VM that has none, or for a job that wants much of a node at once, and that smaller jobs would pass for ever.
//!
//! It is kept on one node at a time in the whole cluster, for one of them: where there will be enough first, by when the jobs that run there must
//! have ended. Until then others begin there only if both fit; all other room is for whoever fits. So do batch schedulers (EASY: Lifka, 1995).
//! A VM was to run already: it comes before any job, has room kept at once, and until it has begun no job begins there. VMs don't ask whether room is
//! kept: if one takes it, whoever waits is given another.

use super::filter_reason::Obstacle;
use crate::engine::state::apply::Work;
use crate::engine::state::job::Job;
use crate::engine::state::queue::dispatch::{LEVEL_MS, Wishes};
use crate::engine::state::queue::turn_ms;
use crate::engine::state::{Actual, JobId, JobSpec, Node, NodeId, Promised, State, Vm, VmId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Room is kept for so long at the most, in milliseconds, and a job without `timeout=` counts as one that ends within that time; after it as one
/// that stays.
const KEPT_MAX_MS: u64 = 3_600_000;
/// So long it may take until a job is gone whose time is over.
const GONE_WITHIN_MS: u64 = 60_000;
/// How often room is looked for, or looked after: it costs a look at all jobs that run.
const LOOK_EVERY_MS: u64 = 10_000;

/// For whom room is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Waits {
    /// A VM that is to run, or that a drain is to move.
    Vm(VmId),
    /// A job that is ready.
    Job(JobId),
}

/// What is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptRoom {
    pub(crate) who: Waits,
    /// Jobs of this queue who want the same may begin there: whose turn it is among them is for the queue to say.
    kind: Option<(Arc<str>, Wishes)>,
    /// What it wants.
    wants: Promised,
    node: NodeId,
    /// By then it has begun, or the room is given back.
    until_ms: u64,
}

impl KeptRoom {
    fn is_for(&self, spec: &JobSpec) -> bool {
        self.kind.as_ref().is_some_and(|(queue, wishes)| **queue == *spec.queue && *wishes == spec.wishes())
    }
}

/// What jobs hold of a node, and by when they are gone, in that order.
type Ends = Vec<(u64, Promised)>;

fn all_of<'e>(ends: impl IntoIterator<Item = &'e (u64, Promised)>) -> Promised {
    ends.into_iter().fold(Promised::default(), |sum, (_, held)| sum.and(*held))
}

/// Where it fits first of these nodes, once so much has ended, and by when. None: nowhere for sure.
fn first_room<'n>(
    ends: impl Iterator<Item = &'n (&'n Node, Ends)>,
    fits: impl Fn(&Node, Promised) -> bool,
) -> Option<(u64, NodeId)> {
    let by_ms = |(node, ends): &'n (&Node, Ends)| {
        // Most often there is not enough even then: that is soon known.
        if !fits(node, all_of(ends)) {
            return None;
        }
        let mut gone = Promised::default();
        let until_ms = ends.iter().find_map(|(gone_ms, held)| {
            gone = gone.and(*held);
            fits(node, gone).then_some(*gone_ms)
        });
        Some((until_ms?, node.id))
    };
    ends.filter_map(by_ms).min()
}

impl Job {
    /// By when its attempt is gone, in milliseconds of the cluster's time. None: not soon enough to wait for.
    fn gone_by_ms(&self, now_ms: u64) -> Option<u64> {
        let lasts_ms = if self.ending.is_some() { 0 } else { self.spec.timeout_ms.unwrap_or(KEPT_MAX_MS) };
        let ends_ms = self.changed.millis().saturating_add(lasts_ms);
        let ends_ms = self.spec.deadline_ms.map_or(ends_ms, |deadline| deadline.min(ends_ms));
        let is_soon = ends_ms <= now_ms.saturating_add(KEPT_MAX_MS);
        let gone_ms = ends_ms.saturating_add(self.spec.grace_ms).saturating_add(GONE_WITHIN_MS);
        (is_soon && gone_ms > now_ms).then_some(gone_ms)
    }
}

impl State {
    /// For whom this node's room is kept, if there is not enough for this job beside it.
    pub(super) fn keeps_room_for(&self, node: &Node, spec: &JobSpec) -> Option<Waits> {
        let kept = self.jobs.kept.as_ref().filter(|kept| kept.node == node.id && !kept.is_for(spec))?;
        // A VM is not to wait until all must have ended that run there.
        if let Waits::Job(_) = kept.who {
            let gone = all_of(self.ends_on(node).iter().take_while(|(gone_ms, _)| *gone_ms <= kept.until_ms));
            self.job_shortage(node, spec.takes().and(kept.wants), gone)?;
        }
        Some(kept.who)
    }

    /// The node that keeps its room for this one.
    pub(super) fn room_kept(&self, who: Waits) -> Option<&Node> {
        self.nodes.get(&self.jobs.kept.as_ref().filter(|kept| kept.who == who)?.node)
    }

    /// When what is kept is to be looked after, in milliseconds of the cluster's time.
    pub(crate) fn look_after_room_ms(&self) -> Option<u64> {
        self.jobs.kept.as_ref().map(|kept| kept.until_ms.min(self.jobs.look_for_room_ms))
    }

    fn ends_on(&self, node: &Node) -> Ends {
        let now_ms = self.now.millis();
        let mut ends: Ends =
            self.jobs_on(node.id).filter_map(|job| Some((job.gone_by_ms(now_ms)?, job.holds()?.1))).collect();
        ends.sort_unstable_by_key(|(gone_ms, held)| (*gone_ms, held.cpus, held.bytes));
        ends
    }

    fn ends(&self) -> Vec<(&Node, Ends)> {
        self.nodes.values().map(|node| (node, self.ends_on(node))).collect()
    }

    /// Was this job, which fits nowhere now, passed for so long that room may be kept for it? All that comes is behind it, and has been for as
    /// long as a level of priority is worth.
    pub(crate) fn is_passed_for_long(&self, job: &Job) -> bool {
        let (jobs, now_ms) = (&self.jobs, self.now.millis());
        let passed_ms = now_ms.saturating_sub(turn_ms(job.changed.millis(), job.spec.priority));
        jobs.kept.is_none() && passed_ms >= LEVEL_MS && now_ms >= jobs.look_for_room_ms
    }

    /// The room to keep for a job, with the ends on each node. None: there will be none for sure.
    fn room_for_job(&self, job: &Job, ends: &[(&Node, Ends)]) -> Option<KeptRoom> {
        let (spec, wants) = (&job.spec, job.spec.takes());
        let lacks_room = |node: &Node| {
            matches!(self.job_obstacle(node, spec), Some(Obstacle::Cpus { .. } | Obstacle::MemoryAndFolder { .. }))
        };
        let ends = ends.iter().filter(|(node, _)| lacks_room(node));
        let (until_ms, node) = first_room(ends, |node, gone| self.job_shortage(node, wants, gone).is_none())?;
        let kind = Some((Arc::from(&*spec.queue), spec.wishes()));
        Some(KeptRoom { who: Waits::Job(job.id), kind, wants, node, until_ms })
    }

    /// The same for a VM.
    fn room_for_vm(&self, vm: &Vm, ends: &[(&Node, Ends)]) -> Option<KeptRoom> {
        let wants = Promised { bytes: vm.spec.memory_bytes, cpus: vm.spec.cpus.into(), disk_bytes: 0 };
        let ends = ends.iter().filter(|(node, _)| self.lacks_room(node, vm));
        let (until_ms, node) = first_room(ends, |node, gone| self.shortage(node, vm, gone).is_none())?;
        Some(KeptRoom { who: Waits::Vm(vm.id), kind: None, wants, node, until_ms })
    }

    /// Could this VM begin on a node, if that will do? One that a drain is to move can anywhere else, and one with a disk only if it is given away.
    fn may_come_to(&self, node: &Node, vm: &Vm) -> bool {
        let is_its_place = vm.disk_at().is_none_or(|at| at == node.id || self.gives_disks(at));
        is_its_place && (vm.node != Some(node.id) || vm.actual == Actual::Waiting)
    }

    /// Is room all that this VM lacks on a node?
    fn lacks_room(&self, node: &Node, vm: &Vm) -> bool {
        self.may_come_to(node, vm)
            && matches!(self.obstacle(node, vm), Some(Obstacle::Memory { .. } | Obstacle::Cpus { .. }))
    }

    /// Is there a node where it is?
    pub(super) fn lacks_only_room(&self, vm: &Vm) -> bool {
        self.nodes.values().any(|node| self.lacks_room(node, vm))
    }

    /// Has no VM room kept, and is it time to look for some?
    pub(super) fn may_keep_room_for_vms(&self) -> bool {
        let is_vms = |kept: &KeptRoom| matches!(kept.who, Waits::Vm(_));
        !self.jobs.kept.as_ref().is_some_and(is_vms) && self.now.millis() >= self.look.for_room_ms
    }

    /// Is the VM to begin somewhere, or to be moved, as soon as there is room?
    fn is_without_room(&self, vm: &Vm) -> bool {
        let is_drained = || vm.node.is_some_and(|node| self.draining.contains(&node)) && vm.may_move();
        vm.actual == Actual::Waiting || is_drained()
    }

    /// Does it still wait for whom this room is kept?
    pub(crate) fn is_waited_for(&self, kept: &KeptRoom) -> bool {
        match kept.who {
            Waits::Job(job) => self.jobs.queue.is_waiting(job.0),
            Waits::Vm(vm) => self.vm(vm).is_some_and(|vm| self.is_without_room(vm)),
        }
    }

    /// Can it still come to what it is kept for?
    fn is_of_use(&self, kept: &KeptRoom) -> bool {
        let Some(node) = self.nodes.get(&kept.node) else { return false };
        let gone = || all_of(&self.ends_on(node));
        match kept.who {
            Waits::Vm(vm) => self.vm(vm).filter(|vm| self.may_come_to(node, vm)).is_some_and(|vm| {
                self.obstacle(node, vm).is_none()
                    || self.lacks_room(node, vm) && self.shortage(node, vm, gone()).is_none()
            }),
            Waits::Job(job) => self.job(job).is_some_and(|job| match self.job_obstacle(node, &job.spec) {
                // All is there: if its queue is at its limits, others may have it.
                None => self.queue_obstacle(job).is_none(),
                Some(Obstacle::Cpus { .. } | Obstacle::MemoryAndFolder { .. }) => {
                    self.job_shortage(node, kept.wants, gone()).is_none()
                }
                Some(_) => false,
            }),
        }
    }
}

impl Work<'_> {
    /// Keeps room for the first of these VMs for which there will be some.
    pub(super) fn keep_room_for_vms(&mut self, without: &[Arc<Vm>]) {
        if without.is_empty() {
            return;
        }
        let ends = self.state.ends();
        let kept = without.iter().find_map(|vm| self.state.room_for_vm(vm, &ends));
        self.state.look.for_room_ms = self.state.now.millis().saturating_add(LOOK_EVERY_MS);
        if kept.is_some() {
            self.state.jobs.kept = kept;
        }
    }

    /// Keeps room for the first of these for which there is some.
    pub(crate) fn keep_room(&mut self, passed: &[Arc<Job>]) {
        if !passed.is_empty() {
            let ends = self.state.ends();
            let mut wait = passed.iter().filter(|job| self.state.jobs.queue.is_waiting(job.id.0));
            self.state.jobs.kept = wait.find_map(|job| self.state.room_for_job(job, &ends));
            self.look_for_room_later();
        }
    }

    fn look_for_room_later(&mut self) {
        self.state.jobs.look_for_room_ms = self.state.now.millis().saturating_add(LOOK_EVERY_MS);
    }

    /// Gives the room back if nobody waits for it any more, or can have it.
    pub(crate) fn look_after_room(&mut self) {
        let Some(kept) = &self.state.jobs.kept else { return };
        let (state, now_ms) = (&*self.state, self.state.now.millis());
        let is_paused = match kept.who {
            Waits::Job(job) => state.job(job).is_some_and(|job| state.jobs.queue.settings(&job.spec.queue).paused),
            Waits::Vm(_) => false,
        };
        let is_time = now_ms >= state.jobs.look_for_room_ms;
        let is_over = is_paused || kept.until_ms <= now_ms || !state.is_waited_for(kept);
        if is_over || (is_time && !state.is_of_use(kept)) {
            self.give_room_back();
        }
        if is_time {
            self.look_for_room_later();
        }
    }

    /// This one begins there: was the room kept for it, or for one that wants the same?
    pub(crate) fn room_is_taken(&mut self, job: &Job, node: NodeId) {
        let is_for = |kept: &KeptRoom| kept.who == Waits::Job(job.id) || (kept.node == node && kept.is_for(&job.spec));
        if self.state.jobs.kept.as_ref().is_some_and(is_for) {
            self.give_room_back();
        }
    }

    fn give_room_back(&mut self) {
        self.state.jobs.kept = None;
        self.job_room_grew();
    }
}
