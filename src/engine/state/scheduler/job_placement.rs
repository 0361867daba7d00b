//! Which node a job goes to, and why it has none. Pure: the same state gives the same answer on every node.

use super::filter_reason::Obstacle;
use super::reservation::Waits;
use crate::engine::state::apply::Work;
use crate::engine::state::job::spec::MACHINE_MEMORY_BYTES_MIN;
use crate::engine::state::queue::dispatch::{Place, Wishes};
use crate::engine::state::{
    About, Actual, Isolation, Job, JobSpec, Node, NodeId, Operation, Promised, State, Vm, VmId,
};
use crate::text::{Refusal, size};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;

/// So many jobs run in a VM at a time: each has a channel to its guest.
pub const JOBS_OF_VM_MAX: usize = 4;

/// The memory that a job takes of its node, in bytes: its folder lies there, too.
fn bytes_of(spec: &JobSpec) -> u64 {
    spec.memory_bytes.saturating_add(spec.disk_bytes)
}

impl JobSpec {
    /// What it takes of its node: nothing in a VM, which has it.
    pub(crate) fn takes(&self) -> Promised {
        match self.vm {
            Some(_) => Promised::default(),
            None => Promised { bytes: bytes_of(self), cpus: self.cpus.into(), disk_bytes: 0 },
        }
    }

    /// All that [`State::job_obstacle`] looks at, as a number.
    pub(crate) fn wishes(&self) -> Wishes {
        let texts = [&self.node, &self.image, &self.adapter].map(|text| text.as_deref().unwrap_or_default());
        let lists = [&self.nodes, &self.need].into_iter().flat_map(|list| list.iter().map(String::as_str).chain([""]));
        let mut hash = Sha256::new();
        for text in texts.into_iter().chain(lists) {
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text);
        }
        for number in [self.isolation as u64, self.cpus.into(), bytes_of(self), self.vm.map_or(0, |vm| vm.0)] {
            hash.update(number.to_le_bytes());
        }
        hash.finalize().iter().take(size_of::<Wishes>()).fold(0, |sum, byte| (sum << 8) | Wishes::from(*byte))
    }
}

/// What becomes of a job whose turn it is.
pub(crate) enum Turn {
    /// It begins on this node.
    Begins(NodeId),
    /// It can't begin any more, anywhere: a sentence.
    Never(String),
}

impl Job {
    /// Where it waits when it is ready.
    pub(crate) fn place(&self) -> Place<'_> {
        Place { queue: &self.spec.queue, user: &self.owner, wishes: self.spec.wishes() }
    }

    /// What it holds of its node.
    pub(crate) fn holds(&self) -> Option<(NodeId, Promised)> {
        self.node.filter(|_| self.active()).map(|node| (node, self.spec.takes()))
    }
}

impl Vm {
    /// Does its guest answer, and can jobs begin in it?
    pub(crate) fn takes_jobs(&self) -> bool {
        self.guest_ready && self.actual == Actual::Running
    }
}

impl State {
    /// Why a ready job has no node: what its queue and each node has against it, a line each; for people.
    pub fn explain_job(&self, job: &Job) -> String {
        let says = |node: &Node| match self.job_obstacle(node, &job.spec) {
            Some(obstacle) => format!("{}\n", obstacle.of(&node.name)),
            None => format!("{} will do\n", node.name),
        };
        let queue = self.queue_obstacle(job).or_else(|| self.queue_rate(job)).map(|why| format!("{why}\n"));
        let kept =
            self.room_kept(Waits::Job(job.id)).map(|node| format!("{} keeps what becomes free for it\n", node.name));
        queue.into_iter().chain(kept).chain(self.nodes.values().map(says)).collect()
    }

    pub(super) fn queue_obstacle(&self, job: &Job) -> Option<String> {
        let (queues, queue) = (&self.jobs.queue, &job.spec.queue);
        let (settings, running) = (queues.settings(queue), queues.counts(queue).1);
        if settings.paused {
            return Some(format!("its queue '{queue}' is paused"));
        }
        if let Some(most) = settings.running_max.filter(|most| running >= *most) {
            return Some(format!("its queue '{queue}' runs {running} jobs, and {most} are the most at once"));
        }
        let (of_user, owner) = (queues.running_of(queue, &job.owner), &job.owner);
        let most = settings.per_user_max.filter(|most| of_user >= *most)?;
        Some(format!("its queue '{queue}' runs {of_user} jobs of {owner}, and {most} are the most at once of a user"))
    }

    /// What makes it wait for a moment, whatever becomes free.
    fn queue_rate(&self, job: &Job) -> Option<String> {
        let queue = &job.spec.queue;
        let per_second = self.jobs.queue.settings(queue).per_second?;
        Some(format!("its queue '{queue}' begins {per_second} jobs a second at the most"))
    }

    /// CPUs of a node that jobs don't have, once they have given so many back.
    fn free_cpus(&self, node: &Node, back: u64) -> u64 {
        let taken = self.jobs.cpus.get(&node.id).copied().unwrap_or_default();
        node.cpus_for_jobs().saturating_sub(taken.saturating_sub(back))
    }

    /// Is the VM there, and can a job begin in it?
    fn receives(&self, vm: VmId, node: NodeId) -> bool {
        let jobs = || self.jobs_on(node).filter(|job| job.spec.vm == Some(vm)).count();
        self.vm(vm).is_some_and(|vm| vm.node == Some(node) && vm.takes_jobs()) && jobs() < JOBS_OF_VM_MAX
    }

    pub(super) fn job_obstacle<'s>(&self, node: &Node, spec: &'s JobSpec) -> Option<Obstacle<'s>> {
        if let Err(closed) = node.is_open() {
            return Some(Obstacle::Closed(closed));
        }
        if let Some(wanted) = spec.node.as_ref().filter(|name| **name != node.name) {
            return Some(Obstacle::OtherNode(wanted));
        }
        if !spec.nodes.is_empty() && !spec.nodes.contains(&node.name) {
            return Some(Obstacle::Route);
        }
        if !State::has_adapter(node, spec) {
            return Some(Obstacle::Isolation(spec.isolation));
        }
        if !self.offers(node, spec) {
            return Some(Obstacle::Resting(spec.isolation));
        }
        // A process sees its node's own files, and boots nothing.
        let image = spec.image.as_deref().filter(|_| spec.isolation != Isolation::Process);
        let is_there = |image: &&str| {
            self.images.get(*image).is_some_and(|known| known.import.is_none() && known.nodes.contains(&node.id))
        };
        if let Some(image) = image.filter(|image| !is_there(image)) {
            return Some(Obstacle::Image(image));
        }
        if let Some(label) = spec.need.iter().find(|label| !node.labels.contains(label)) {
            return Some(Obstacle::Label(label));
        }
        if let Some(vm) = spec.vm {
            // What it takes is the VM's.
            return (!self.receives(vm, node.id)).then_some(Obstacle::Guest(vm));
        }
        let shortage = self.job_shortage(node, spec.takes(), Promised::default());
        shortage.or_else(|| self.keeps_room_for(node, spec).map(Obstacle::Kept))
    }

    /// What there would be too little of for jobs that want so much, once this is given back.
    pub(super) fn job_shortage<'s>(&self, node: &Node, jobs: Promised, back: Promised) -> Option<Obstacle<'s>> {
        let (bytes, cpus, _) = self.room_beside(node, self.promised(node.id).less(back));
        let (wants, left) = (jobs.cpus, self.free_cpus(node, back.cpus).min(cpus));
        if wants > left {
            return Some(Obstacle::Cpus { wants, left });
        }
        let wants = jobs.bytes;
        (wants > bytes).then_some(Obstacle::MemoryAndFolder { wants, left: bytes })
    }

    /// None: it waits on.
    pub(crate) fn turn_of(&self, job: &Job) -> Option<Turn> {
        // It may have waited for long.
        if !self.may(&job.owner, About::Cluster, Operation::Create) {
            let why = format!("user '{}', whose job it is, may begin none any more", job.owner);
            return Some(Turn::Never(why));
        }
        match job.spec.vm {
            // No other ever gets its number.
            Some(vm) if self.vm(vm).is_none() => Some(Turn::Never(format!("vm {vm}, in which it was to run, is gone"))),
            Some(vm) if !self.may(&job.owner, About::Vm(vm), Operation::Control) => {
                let why = format!("user '{}' may not use vm {vm} any more, in which it was to run", job.owner);
                Some(Turn::Never(why))
            }
            _ => self.node_for(job).map(Turn::Begins),
        }
    }

    /// The node for a job: the one with the most free CPUs, then memory; the lowest number among equals. One that could not begin it, or was lost with
    /// it, only if no other will do; and when that has happened again, the next one by number, so that it comes to each of them.
    fn node_for(&self, job: &Job) -> Option<NodeId> {
        let will_do = self.nodes.values().filter(|node| self.job_obstacle(node, &job.spec).is_none());
        let last = job.node.filter(|_| job.losses > 0);
        if let Some(last) = last.filter(|_| job.losses > 1) {
            return will_do.map(|node| node.id).min_by_key(|id| (*id <= last, *id));
        }
        let room =
            |node: &&Node| (last != Some(node.id), self.free_cpus(node, 0), self.room_of(node).0, Reverse(node.id));
        will_do.max_by_key(room).map(|node| node.id)
    }
}

impl Work<'_> {
    /// A job in a machine needs one to boot, and room for its kernel.
    fn check_job_image(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let has_machine = matches!(spec.isolation, Isolation::Vm | Isolation::Pool);
        if has_machine && spec.memory_bytes < MACHINE_MEMORY_BYTES_MIN {
            let (given, least) = (size::print(spec.memory_bytes), size::print(MACHINE_MEMORY_BYTES_MIN));
            return Err(Refusal::invalid(format!(
                "invalid memory={given}: a job with isolation={} has at least {least}: a kernel is in it, too",
                spec.isolation
            )));
        }
        match &spec.image {
            Some(image) => self.check_image(image),
            None if has_machine => Err(Refusal::invalid(format!(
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
    pub(crate) fn check_place(&self, spec: &JobSpec) -> Result<(), Refusal> {
        self.check_isolation(spec)?;
        spec.image
            .as_deref()
            .and_then(|name| self.state.image_named(name))
            .map_or(Ok(()), crate::engine::state::Image::check_for_job)?;
        self.state.check_offered(spec)?;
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
    fn jobs_of_a_kind_want_the_same_of_a_node() {
        let text = || Some("x".to_owned());
        let same = |spec: JobSpec| spec.wishes() == JobSpec::default().wishes();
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
        let kinds: std::collections::BTreeSet<Wishes> = others.iter().map(JobSpec::wishes).collect();
        assert_eq!(kinds.len(), others.len());
        assert!(!others.into_iter().any(same));
    }
}
