//! Job placement: chooses a job's node, or explains why there is none. It is a pure function of the state, so all nodes
//! agree.

use super::backfill::{release_timeline, total_allocation};
use super::capacity::free_capacity_given;
use super::filter_reason::{FilterReason, ReservationHolder};
use crate::node::platform::Feature;
use crate::queue::dispatch::{QueueKey, SchedulingClass};
use crate::{
    AccessTarget, ActualState, Allocation, JOBS_PER_VM_MAX, Job, JobSpec, Node, NodeId, Permission, State, Vm, VmId,
};
use blixard_text::size;
use sha2::{Digest, Sha256};
use std::cmp::Reverse;

/// The first line of `why` for a job that waiting will not help.
const TOO_LARGE: &str =
    "no node that may run it is large enough, even when idle; submit a smaller job, or add a node\n";

/// The node memory that a job uses, including its working directory, which is in memory.
fn node_memory_bytes(spec: &JobSpec) -> u64 {
    spec.memory_bytes.saturating_add(spec.disk_bytes)
}

impl JobSpec {
    /// The resources that the job allocates on its node. A job inside an existing VM uses the VM's and allocates none.
    pub(crate) fn resources(&self) -> Allocation {
        match self.vm {
            Some(_) => Allocation::default(),
            None => Allocation { memory_bytes: node_memory_bytes(self), cpus: self.cpus.into(), disk_bytes: 0 },
        }
    }

    /// The job's scheduling class: a hash of every field that [`job_filter_reason`] reads.
    pub(super) fn scheduling_class(&self) -> SchedulingClass {
        let texts = [&self.node, &self.image, &self.adapter].map(|text| text.as_deref().unwrap_or_default());
        let lists = [&self.nodes, &self.need].into_iter().flat_map(|list| list.iter().map(String::as_str).chain([""]));
        let mut hash = Sha256::new();
        for text in texts.into_iter().chain(lists) {
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text);
        }
        for number in [self.isolation as u64, self.cpus.into(), node_memory_bytes(self), self.vm.map_or(0, |vm| vm.0)] {
            hash.update(number.to_le_bytes());
        }
        if !self.extras.egress.is_empty() {
            hash.update("egress");
        }
        hash.finalize()
            .iter()
            .take(size_of::<SchedulingClass>())
            .fold(0, |sum, byte| (sum << 8) | SchedulingClass::from(*byte))
    }
}

/// The scheduler's decision about the job at the head of a queue.
pub(super) enum JobPlacement {
    /// Start it on this node.
    Start(NodeId),
    /// It can never start on any node, for this reason.
    Unplaceable(String),
}

impl Job {
    /// Where the job is queued while it is ready.
    pub(crate) fn queue_key(&self) -> QueueKey<'_> {
        QueueKey { queue: &self.spec.queue, user: &self.owner, class: self.spec.scheduling_class() }
    }

    /// The node and resources allocated to an active job.
    pub(crate) fn allocation(&self) -> Option<(NodeId, Allocation)> {
        self.node.filter(|_| self.is_active()).map(|node| (node, self.spec.resources()))
    }
}

impl Vm {
    /// True if the VM is running and its guest is ready, so that jobs can start in it.
    pub(super) fn accepts_jobs(&self) -> bool {
        self.power.run.guest_ready
            && !self.power.is_preparing_service()
            && self.power.actual == ActualState::Running
            && self.operations.migration().is_none()
    }
}

/// True if a ready job must wait for its owner's quota. A job that must fail does not wait for that.
pub(super) fn is_over_quota(state: &State, job: &Job) -> bool {
    state.must_wait_for_quota(&job.owner, &job.spec) && unplaceable_reason(state, job).is_none()
}

/// Decides a ready job's placement. None means that it keeps waiting.
pub(super) fn place_job(state: &State, job: &Job) -> Option<JobPlacement> {
    match unplaceable_reason(state, job) {
        Some(reason) => Some(JobPlacement::Unplaceable(reason)),
        None => choose_job_node(state, job).map(JobPlacement::Start),
    }
}

/// Why the job must fail, whatever the nodes offer.
pub(super) fn unplaceable_reason(state: &State, job: &Job) -> Option<String> {
    // The owner's rights may have changed while the job was queued.
    if !state.may(&job.owner, AccessTarget::Cluster, Permission::Create) {
        return Some(format!("its owner '{}' is no longer allowed to start jobs", job.owner));
    }
    let vm = job.spec.vm?;
    // VM IDs are never reused.
    if state.vms.get(vm).is_none() {
        return Some(format!("its target vm {vm} has been deleted"));
    }
    (!state.may(&job.owner, AccessTarget::Vm(vm), Permission::Control))
        .then(|| format!("user '{}' is no longer allowed to use its target vm {vm}", job.owner))
}

/// Picks the eligible node with the most free CPUs, then the most free memory, then the lowest ID. After one lost
/// or returned attempt, that attempt's node is the last choice. After more, nodes are tried round-robin by ID so
/// that each gets a turn.
fn choose_job_node(state: &State, job: &Job) -> Option<NodeId> {
    let eligible = state.nodes.iter().filter(|node| job_filter_reason(state, node, &job.spec).is_none());
    let last = job.node.filter(|_| job.losses > 0);
    if let Some(last) = last.filter(|_| job.losses > 1) {
        return eligible.map(|node| node.id).min_by_key(|id| (*id <= last, *id));
    }
    let rank = |node: &&Node| {
        (
            last != Some(node.id),
            state.scheduler.free_cpus(node, 0),
            state.scheduler.free_capacity(node).0,
            Reverse(node.id),
        )
    };
    eligible.max_by_key(rank).map(|node| node.id)
}

pub(super) fn job_filter_reason<'s>(state: &State, node: &Node, spec: &'s JobSpec) -> Option<FilterReason<'s>> {
    if let Err(closed) = node.check_schedulable() {
        return Some(FilterReason::Unschedulable(closed));
    }
    if let Some(reason) = node_mismatch(node, spec) {
        return Some(reason);
    }
    if !state.adapters.has_usable(node, spec) {
        return Some(FilterReason::AdapterUnavailable(spec.isolation));
    }
    if let Some(reason) = missing_image_or_label(state, node, spec) {
        return Some(reason);
    }
    if let Some(vm) = spec.vm {
        // The job uses the VM's resources.
        return (!vm_has_job_slot(state, vm, node.id)).then_some(FilterReason::Guest(vm));
    }
    let shortage = job_shortage(state, node, spec.resources(), Allocation::default());
    shortage.or_else(|| blocking_reservation(state, node, spec).map(FilterReason::Reserved))
}

/// True if the job could run on the node once that is up, open and idle.
pub(super) fn suits(state: &State, node: &Node, spec: &JobSpec) -> bool {
    node_mismatch(node, spec).is_none()
        && is_large_enough(node, spec)
        && missing_image_or_label(state, node, spec).is_none()
}

fn is_large_enough(node: &Node, spec: &JobSpec) -> bool {
    let (requested, idle) = (spec.resources(), idle_capacity(node));
    requested.cpus <= idle.cpus && requested.memory_bytes <= idle.memory_bytes
}

/// What the node can give to a job when it has no other guests.
fn idle_capacity(node: &Node) -> Allocation {
    let (memory_bytes, cpus, disk_bytes) = free_capacity_given(node, Allocation::default());
    Allocation { memory_bytes, cpus: cpus.min(node.cpus_for_jobs()), disk_bytes }
}

/// None if the job would fit on the idle node.
fn describe_small_node(node: &Node, spec: &JobSpec) -> Option<String> {
    let (requested, idle) = (spec.resources(), idle_capacity(node));
    let (needs, has) = if requested.cpus > idle.cpus {
        (format!("cpus={}", requested.cpus), idle.cpus.to_string())
    } else if requested.memory_bytes > idle.memory_bytes {
        let [needs, has] = size::compared(requested.memory_bytes, idle.memory_bytes);
        (format!("{needs} for memory= and disk="), has)
    } else {
        return None;
    };
    Some(format!("{} is too small: the job needs {needs}, and the node has {has} in all\n", node.name))
}

/// Filters by the node's name, its features and its adapters.
fn node_mismatch<'s>(node: &Node, spec: &'s JobSpec) -> Option<FilterReason<'s>> {
    if let Some(wanted) = spec.node.as_ref().filter(|name| **name != node.name) {
        return Some(FilterReason::OtherNode(wanted));
    }
    if !spec.nodes.is_empty() && !spec.nodes.contains(&node.name) {
        return Some(FilterReason::Route);
    }
    if !spec.extras.egress.is_empty() && node.platform.lacks.contains(&Feature::Gateway) {
        return Some(FilterReason::Feature(Feature::Gateway));
    }
    (!node.offers.has_one_for(spec)).then_some(FilterReason::Isolation(spec.isolation))
}

fn missing_image_or_label<'s>(state: &State, node: &Node, spec: &'s JobSpec) -> Option<FilterReason<'s>> {
    let image = state.kernel_of(spec);
    let has_image = |image: &&str| {
        state.images.named(image).is_some_and(|known| known.import.is_none() && known.nodes.contains(&node.id))
    };
    if let Some(image) = image.filter(|image| !has_image(image)) {
        return Some(FilterReason::Image(image));
    }
    spec.need.iter().find(|label| !node.labels.contains(label)).map(|label| FilterReason::Label(label))
}

/// The resource that the node would lack for `jobs`, assuming that `released` is freed.
pub(super) fn job_shortage<'s>(
    state: &State,
    node: &Node,
    jobs: Allocation,
    released: Allocation,
) -> Option<FilterReason<'s>> {
    let (bytes, cpus, _) = free_capacity_given(node, state.scheduler.allocated(node.id).minus(released));
    let (requested, remaining) = (jobs.cpus, state.scheduler.free_cpus(node, released.cpus).min(cpus));
    if requested > remaining {
        return Some(FilterReason::Cpus { requested, remaining });
    }
    let requested = jobs.memory_bytes;
    (requested > bytes).then_some(FilterReason::MemoryWithWorkDir { requested, remaining: bytes })
}

/// The holder of a reservation on this node that keeps the job from starting there.
fn blocking_reservation(state: &State, node: &Node, spec: &JobSpec) -> Option<ReservationHolder> {
    let reservation = state
        .scheduler
        .reservation
        .as_ref()
        .filter(|reservation| reservation.node == node.id && !reservation.is_for(spec))?;
    // Jobs may backfill only around another job. A VM must not be made to wait until the reservation's deadline.
    if let ReservationHolder::Job(_) = reservation.holder {
        let released = total_allocation(
            release_timeline(state, node).iter().take_while(|(released_ms, _)| *released_ms <= reservation.until_ms),
        );
        job_shortage(state, node, spec.resources().plus(reservation.requested), released)?;
    }
    Some(reservation.holder)
}

/// True if the VM is on this node and can accept another job.
fn vm_has_job_slot(state: &State, vm: VmId, node: NodeId) -> bool {
    let jobs = || state.jobs.on_node(node).filter(|job| job.spec.vm == Some(vm)).count();
    state.vms.get(vm).is_some_and(|vm| vm.power.node == Some(node) && vm.accepts_jobs()) && jobs() < JOBS_PER_VM_MAX
}

pub(super) fn queue_limit_reason(state: &State, job: &Job) -> Option<String> {
    let (queues, queue) = (state.queues.ready(), &job.spec.queue);
    let (settings, running) = (queues.settings(queue), queues.counts(queue).1);
    if settings.paused {
        return Some(format!("its queue '{queue}' is paused"));
    }
    if let Some(limit) = settings.running_max.filter(|limit| running >= *limit) {
        return Some(format!("its queue '{queue}' is at running-max={limit}, with {running} running"));
    }
    if let Err(refusal) = state.check_user_quota(&job.owner, job.spec.running_usage()) {
        return Some(refusal.message);
    }
    if queues.is_held(queue, &job.owner) {
        return Some(format!("an earlier job of user '{}' in its queue '{queue}' waits for quota", job.owner));
    }
    let (user_running, owner) = (queues.running_of(queue, &job.owner), &job.owner);
    let limit = settings.per_user_max.filter(|limit| user_running >= *limit)?;
    Some(format!("its queue '{queue}' is at per-user-max={limit}, with {user_running} running for {owner}"))
}

/// Describes the queue's rate limit, which delays a job regardless of capacity.
fn queue_rate_reason(state: &State, job: &Job) -> Option<String> {
    let queue = &job.spec.queue;
    let per_second = state.queues.ready().settings(queue).per_second?;
    Some(format!("its queue '{queue}' starts at most {per_second} jobs per second"))
}

impl State {
    /// Explains why a ready job has no node: one line if it is too large for all, one for its queue's limits or its
    /// owner's quota, and one for each node.
    pub fn explain_job(&self, job: &Job) -> String {
        let describe = |node: &Node| match job_filter_reason(self, node, &job.spec) {
            Some(FilterReason::Cpus { .. } | FilterReason::MemoryWithWorkDir { .. })
                if let Some(line) = describe_small_node(node, &job.spec) =>
            {
                line
            }
            Some(filter_reason) => format!("{}\n", filter_reason.describe(&node.name)),
            None => blixard_text::why::eligible_line(&node.name),
        };
        let queue =
            queue_limit_reason(self, job).or_else(|| queue_rate_reason(self, job)).map(|reason| format!("{reason}\n"));
        let reservation = self
            .scheduler
            .reserved_node(ReservationHolder::Job(job.id))
            .and_then(|id| self.nodes.get(id))
            .map(|node| format!("{} reserves freed capacity for it\n", node.name));
        let mut candidates = self.nodes.iter().filter(|node| node_mismatch(node, &job.spec).is_none()).peekable();
        let is_too_large = candidates.peek().is_some() && !candidates.any(|node| is_large_enough(node, &job.spec));
        let too_large = is_too_large.then(|| TOO_LARGE.to_owned());
        too_large.into_iter().chain(queue).chain(reservation).chain(self.nodes.iter().map(describe)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exactly the fields that affect placement change the scheduling class.
    #[test]
    fn scheduling_class_depends_only_on_placement_fields() {
        let text = || Some("x".to_owned());
        let same = |spec: JobSpec| spec.scheduling_class() == JobSpec::default().scheduling_class();
        assert!(same(JobSpec { priority: 9, argv: JobSpec::shell("true"), queue: "x".into(), ..JobSpec::default() }));
        let others = [
            JobSpec { node: Some("x".into()), ..JobSpec::default() },
            JobSpec { image: Some("x".into()), ..JobSpec::default() },
            JobSpec { adapter: Some("x".into()), ..JobSpec::default() },
            JobSpec { nodes: text().into_iter().collect(), ..JobSpec::default() },
            JobSpec { need: text().into_iter().collect(), ..JobSpec::default() },
            JobSpec { isolation: crate::Isolation::Shared, ..JobSpec::default() },
            JobSpec { vm: Some(VmId(1)), ..JobSpec::default() },
            JobSpec { cpus: JobSpec::default().cpus + 1, ..JobSpec::default() },
            JobSpec { memory_bytes: JobSpec::default().memory_bytes + 1, ..JobSpec::default() },
            // Memory and disk are summed, so use a different increment.
            JobSpec { disk_bytes: JobSpec::default().disk_bytes + 2, ..JobSpec::default() },
        ];
        let classes: std::collections::BTreeSet<SchedulingClass> =
            others.iter().map(JobSpec::scheduling_class).collect();
        assert_eq!(classes.len(), others.len());
        assert!(!others.into_iter().any(same));
    }
}
