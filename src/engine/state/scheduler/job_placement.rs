//! Which node a job goes to, and why it has none. Pure: the same state gives the same answer on every node.

use super::filter_reason::FilterReason;
use super::reservation::ReservationHolder;
use crate::engine::state::apply::Transaction;
use crate::engine::state::job::spec::VM_JOB_MEMORY_BYTES_MIN;
use crate::engine::state::queue::dispatch::{QueueKey, SchedulingClass};
use crate::engine::state::{
    AccessTarget, ActualState, Allocation, Isolation, Job, JobSpec, Node, NodeId, Operation, State, Vm, VmId,
};
use crate::text::{Refusal, size};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;

/// So many jobs run in a VM at a time: each has a channel to its guest.
pub const JOBS_PER_VM_MAX: usize = 4;

/// The memory that a job takes of its node, in bytes: its folder lies there, too.
fn node_memory_bytes(spec: &JobSpec) -> u64 {
    spec.memory_bytes.saturating_add(spec.disk_bytes)
}

impl JobSpec {
    /// What it takes of its node: nothing in a VM, which has it.
    pub(crate) fn resources(&self) -> Allocation {
        match self.vm {
            Some(_) => Allocation::default(),
            None => Allocation { memory_bytes: node_memory_bytes(self), cpus: self.cpus.into(), disk_bytes: 0 },
        }
    }

    /// All that [`State::job_filter_reason`] looks at, as a number.
    pub(crate) fn scheduling_class(&self) -> SchedulingClass {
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
        hash.finalize()
            .iter()
            .take(size_of::<SchedulingClass>())
            .fold(0, |sum, byte| (sum << 8) | SchedulingClass::from(*byte))
    }
}

/// What becomes of a job whose turn it is.
pub(crate) enum JobPlacement {
    /// It begins on this node.
    Start(NodeId),
    /// It can't begin any more, anywhere: a sentence.
    Unplaceable(String),
}

impl Job {
    /// Where it waits when it is ready.
    pub(crate) fn queue_key(&self) -> QueueKey<'_> {
        QueueKey { queue: &self.spec.queue, user: &self.owner, class: self.spec.scheduling_class() }
    }

    /// What it holds of its node.
    pub(crate) fn allocation(&self) -> Option<(NodeId, Allocation)> {
        self.node.filter(|_| self.is_active()).map(|node| (node, self.spec.resources()))
    }
}

impl Vm {
    /// Does its guest answer, and can jobs begin in it?
    pub(crate) fn accepts_jobs(&self) -> bool {
        self.guest_ready && self.actual == ActualState::Running
    }
}

impl State {
    /// Why a ready job has no node: what its queue and each node has against it, a line each; for people.
    pub fn explain_job(&self, job: &Job) -> String {
        let describe = |node: &Node| match self.job_filter_reason(node, &job.spec) {
            Some(filter_reason) => format!("{}\n", filter_reason.describe(&node.name)),
            None => format!("{} will do\n", node.name),
        };
        let queue =
            self.queue_limit_reason(job).or_else(|| self.queue_rate_reason(job)).map(|reason| format!("{reason}\n"));
        let reservation = self
            .reserved_node(ReservationHolder::Job(job.id))
            .map(|node| format!("{} keeps what becomes free for it\n", node.name));
        queue.into_iter().chain(reservation).chain(self.nodes.values().map(describe)).collect()
    }

    pub(super) fn queue_limit_reason(&self, job: &Job) -> Option<String> {
        let (queues, queue) = (&self.jobs.queue, &job.spec.queue);
        let (settings, running) = (queues.settings(queue), queues.counts(queue).1);
        if settings.paused {
            return Some(format!("its queue '{queue}' is paused"));
        }
        if let Some(limit) = settings.running_max.filter(|limit| running >= *limit) {
            return Some(format!("its queue '{queue}' runs {running} jobs, and {limit} are the most at once"));
        }
        let (user_running, owner) = (queues.running_of(queue, &job.owner), &job.owner);
        let limit = settings.per_user_max.filter(|limit| user_running >= *limit)?;
        Some(format!(
            "its queue '{queue}' runs {user_running} jobs of {owner}, and {limit} are the most at once of a user"
        ))
    }

    /// What makes it wait for a moment, whatever becomes free.
    fn queue_rate_reason(&self, job: &Job) -> Option<String> {
        let queue = &job.spec.queue;
        let per_second = self.jobs.queue.settings(queue).per_second?;
        Some(format!("its queue '{queue}' begins {per_second} jobs a second at the most"))
    }

    /// CPUs of a node that jobs don't have, once they have given so many back.
    fn free_cpus(&self, node: &Node, released: u64) -> u64 {
        let allocated = self.jobs.cpus.get(&node.id).copied().unwrap_or_default();
        node.cpus_for_jobs().saturating_sub(allocated.saturating_sub(released))
    }

    /// Is the VM there, and can a job begin in it?
    fn vm_has_job_slot(&self, vm: VmId, node: NodeId) -> bool {
        let jobs = || self.jobs_on(node).filter(|job| job.spec.vm == Some(vm)).count();
        self.vm(vm).is_some_and(|vm| vm.node == Some(node) && vm.accepts_jobs()) && jobs() < JOBS_PER_VM_MAX
    }

    pub(super) fn job_filter_reason<'s>(&self, node: &Node, spec: &'s JobSpec) -> Option<FilterReason<'s>> {
        if let Err(closed) = node.check_schedulable() {
            return Some(FilterReason::Unschedulable(closed));
        }
        if let Some(wanted) = spec.node.as_ref().filter(|name| **name != node.name) {
            return Some(FilterReason::OtherNode(wanted));
        }
        if !spec.nodes.is_empty() && !spec.nodes.contains(&node.name) {
            return Some(FilterReason::Route);
        }
        if !State::has_adapter(node, spec) {
            return Some(FilterReason::Isolation(spec.isolation));
        }
        if !self.has_usable_adapter(node, spec) {
            return Some(FilterReason::AdapterUnavailable(spec.isolation));
        }
        // A process sees its node's own files, and boots nothing.
        let image = spec.image.as_deref().filter(|_| spec.isolation != Isolation::Process);
        let has_image = |image: &&str| {
            self.images.get(*image).is_some_and(|known| known.import.is_none() && known.nodes.contains(&node.id))
        };
        if let Some(image) = image.filter(|image| !has_image(image)) {
            return Some(FilterReason::Image(image));
        }
        if let Some(label) = spec.need.iter().find(|label| !node.labels.contains(label)) {
            return Some(FilterReason::Label(label));
        }
        if let Some(vm) = spec.vm {
            // What it takes is the VM's.
            return (!self.vm_has_job_slot(vm, node.id)).then_some(FilterReason::Guest(vm));
        }
        let shortage = self.job_shortage(node, spec.resources(), Allocation::default());
        shortage.or_else(|| self.blocking_reservation(node, spec).map(FilterReason::Reserved))
    }

    /// What there would be too little of for jobs that want so much, once this is given back.
    pub(super) fn job_shortage<'s>(
        &self,
        node: &Node,
        jobs: Allocation,
        released: Allocation,
    ) -> Option<FilterReason<'s>> {
        let (bytes, cpus, _) = self.free_capacity_given(node, self.allocated(node.id).minus(released));
        let (requested, remaining) = (jobs.cpus, self.free_cpus(node, released.cpus).min(cpus));
        if requested > remaining {
            return Some(FilterReason::Cpus { requested, remaining });
        }
        let requested = jobs.memory_bytes;
        (requested > bytes).then_some(FilterReason::MemoryWithWorkDir { requested, remaining: bytes })
    }

    /// None: it waits on.
    pub(crate) fn place_job(&self, job: &Job) -> Option<JobPlacement> {
        // It may have waited for long.
        if !self.may(&job.owner, AccessTarget::Cluster, Operation::Create) {
            let reason = format!("user '{}', whose job it is, may begin none any more", job.owner);
            return Some(JobPlacement::Unplaceable(reason));
        }
        match job.spec.vm {
            // No other ever gets its number.
            Some(vm) if self.vm(vm).is_none() => {
                Some(JobPlacement::Unplaceable(format!("vm {vm}, in which it was to run, is gone")))
            }
            Some(vm) if !self.may(&job.owner, AccessTarget::Vm(vm), Operation::Control) => {
                let reason = format!("user '{}' may not use vm {vm} any more, in which it was to run", job.owner);
                Some(JobPlacement::Unplaceable(reason))
            }
            _ => self.choose_job_node(job).map(JobPlacement::Start),
        }
    }

    /// The node for a job: the one with the most free CPUs, then memory; the lowest number among equals. One that could not begin it, or was lost with
    /// it, only if no other will do; and when that has happened again, the next one by number, so that it comes to each of them.
    fn choose_job_node(&self, job: &Job) -> Option<NodeId> {
        let eligible = self.nodes.values().filter(|node| self.job_filter_reason(node, &job.spec).is_none());
        let last = job.node.filter(|_| job.losses > 0);
        if let Some(last) = last.filter(|_| job.losses > 1) {
            return eligible.map(|node| node.id).min_by_key(|id| (*id <= last, *id));
        }
        let rank = |node: &&Node| {
            (last != Some(node.id), self.free_cpus(node, 0), self.free_capacity(node).0, Reverse(node.id))
        };
        eligible.max_by_key(rank).map(|node| node.id)
    }
}

impl Transaction<'_> {
    /// A job in a machine needs one to boot, and room for its kernel.
    fn check_job_image(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let boots_vm = matches!(spec.isolation, Isolation::Vm | Isolation::Pool);
        if boots_vm && spec.memory_bytes < VM_JOB_MEMORY_BYTES_MIN {
            let (given, minimum) = (size::print(spec.memory_bytes), size::print(VM_JOB_MEMORY_BYTES_MIN));
            return Err(Refusal::invalid(format!(
                "invalid memory={given}: a job with isolation={} has at least {minimum}: a kernel is in it, too",
                spec.isolation
            )));
        }
        match &spec.image {
            Some(image) => self.check_image(image),
            None if boots_vm => Err(Refusal::invalid(format!(
                "invalid job: image= is missing, which isolation={} boots; images/list shows them",
                spec.isolation
            ))),
            None => Ok(()),
        }
    }

    /// Does its queue take a job that runs so?
    pub(crate) fn check_isolation(&self, spec: &JobSpec) -> Result<(), Refusal> {
        self.state.jobs.queue.settings(&spec.queue).check_isolation(&spec.queue, spec.isolation)
    }

    /// Is there what it asks to run in, and may it?
    pub(crate) fn check_job_environment(&self, spec: &JobSpec) -> Result<(), Refusal> {
        self.check_isolation(spec)?;
        spec.image
            .as_deref()
            .and_then(|name| self.state.image_named(name))
            .map_or(Ok(()), crate::engine::state::Image::check_for_job)?;
        self.state.check_adapter_offered(spec)?;
        self.check_job_image(spec)?;
        match (spec.vm, spec.isolation == Isolation::Shared) {
            (None, false) => Ok(()),
            (None, true) => Err(Refusal::invalid("invalid job: vm= is missing, which isolation=shared runs in")),
            (Some(_), false) => Err(Refusal::invalid(format!(
                "invalid job: vm= is for isolation=shared, and it has {}",
                spec.isolation
            ))),
            (Some(vm), true) if self.state.vm(vm).is_none() => {
                Err(Refusal::not_found(format!("vm {vm} was not found")))
            }
            (Some(_), true) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a node is looked at for makes another kind of job, and nothing else does.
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
            JobSpec { isolation: Isolation::Shared, ..JobSpec::default() },
            JobSpec { vm: Some(VmId(1)), ..JobSpec::default() },
            JobSpec { cpus: JobSpec::default().cpus + 1, ..JobSpec::default() },
            JobSpec { memory_bytes: JobSpec::default().memory_bytes + 1, ..JobSpec::default() },
            // Both are memory of its node.
            JobSpec { disk_bytes: JobSpec::default().disk_bytes + 2, ..JobSpec::default() },
        ];
        let classes: std::collections::BTreeSet<SchedulingClass> =
            others.iter().map(JobSpec::scheduling_class).collect();
        assert_eq!(classes.len(), others.len());
        assert!(!others.into_iter().any(same));
    }
}
