//! What must hold of jobs and of their indexes, whatever has happened: for the tests and the simulator.

use crate::engine::state::invariants::changed;
use crate::engine::state::{Job, JobId, JobState, NodeId, State};
use imbl::OrdMap;

impl State {
    /// What must hold of jobs, after a state in which it held.
    pub(crate) fn check_jobs(&self, before: &State) -> Result<(), String> {
        let jobs = &self.jobs;
        for (id, job) in changed(&jobs.all, &before.jobs.all) {
            let rules = [
                (*id == job.id && (1..=jobs.last).contains(&id.0), "its number is counted"),
                (!job.active() || job.node.is_some(), "what is assigned has a node"),
                (!job.active() || job.node.is_some_and(|node| self.nodes.contains_key(&node)), "its node exists"),
                (!job.active() || job.attempt > 0, "attempts are counted"),
                (job.ending.is_none() || job.active() || job.state.is_final(), "only what may run is told to end"),
                (
                    job.state != JobState::Ready || (job.unmet == 0 && job.not_before_ms.is_none()),
                    "nothing holds what is ready",
                ),
                (
                    job.not_before_ms.is_none() || job.state == JobState::Pending,
                    "only what is pending waits for its time",
                ),
                (job.unmet == 0 || job.state == JobState::Pending, "only what is pending waits for others"),
                (
                    job.array.is_none() || job.state.is_final() || (job.state == JobState::Pending && job.unmet > 0),
                    "what stands for others waits for them",
                ),
                (
                    job.array.is_none_or(|members| job.unmet + members.failed + members.cancelled <= members.count),
                    "its jobs are counted",
                ),
                (job.failures <= job.spec.retries + 1, "it is tried as often as it may"),
                (job.spec.check().is_ok(), "its spec is within bounds"),
                (
                    job.changed_seq <= self.seq && job.changed <= self.now && job.created <= job.changed,
                    "its times are past",
                ),
            ];
            if let Some((_, rule)) = rules.iter().find(|(holds, _)| !holds) {
                return Err(format!("broken: {rule}: job {job:?}"));
            }
        }
        Ok(())
    }

    /// Are the jobs where they are looked for?
    pub(crate) fn check_job_indexes(&self) -> Result<(), String> {
        let jobs = &self.jobs;
        let each = || jobs.all.values();
        let mut cpus: OrdMap<NodeId, u64> = OrdMap::new();
        for (node, held) in each().filter_map(|job| job.holds()).filter(|(_, held)| held.cpus > 0) {
            *cpus.entry(node).or_default() += held.cpus;
        }
        let mut of_queue: OrdMap<u64, (&str, u64)> = OrdMap::new();
        for job in each() {
            let number = jobs.queue_numbers.get(&*job.spec.queue).copied().unwrap_or_default();
            of_queue.entry(number).or_insert((&job.spec.queue, 0)).1 += 1;
        }
        let waits = |(by, id): &(JobId, JobId)| {
            let awaits = |job: &Job| job.spec.after.contains(by) || job.members().any(|id| id == *by);
            self.job(*id).is_none_or(|job| job.state != JobState::Pending || awaits(job))
        };
        let rules = [
            (
                each().all(|job| jobs.queue.is_waiting(job.id.0) == (job.state == JobState::Ready)),
                "those that are ready wait in their queues",
            ),
            (each().all(|job| jobs.queue.is_running(job.id.0) == job.active()), "those that have a node are counted"),
            (
                (jobs.queue.waiting(), jobs.queue.running())
                    == (
                        each().filter(|job| job.state == JobState::Ready).count(),
                        each().filter(|job| job.active()).count(),
                    ),
                "nobody else waits or is counted",
            ),
            (
                each().all(|job| jobs.dead.contains(&(job.spec.queue.as_ref().into(), job.id)) == job.is_dead_letter()),
                "the dead are known",
            ),
            (
                jobs.queues
                    .values()
                    .filter(|mark| mark.jobs > 0)
                    .map(|mark| (&*mark.name, mark.jobs))
                    .eq(of_queue.values().copied()),
                "jobs are counted in their queues",
            ),
            (jobs.due == each().filter_map(|job| Some((job.due_ms()?, job.id))).collect(), "what time brings is known"),
            (
                jobs.placed == each().filter_map(|job| Some((job.holds()?.0, job.id))).collect(),
                "those of each node are known",
            ),
            (
                jobs.scheduled == each().filter_map(|job| Some((job.scheduled_ms()?, job.id))).collect(),
                "schedules are known",
            ),
            (jobs.cpus == cpus, "CPUs are those that jobs have"),
            (jobs.awaited.iter().all(waits), "who is waited for is waited for"),
            (
                jobs.telling.iter().all(|id| self.job(*id).is_some_and(|job| job.state.is_final())),
                "only of ends is told",
            ),
            (
                jobs.inputs.iter().all(|(id, input)| jobs.all.contains_key(id) && input.is_counted()),
                "inputs are of jobs",
            ),
            (jobs.kept.as_ref().is_none_or(|kept| self.is_waited_for(kept)), "room is kept for one that waits"),
            (
                jobs.counted_shares() == (jobs.shares.clone(), jobs.all_shares, jobs.kept_inputs.clone()),
                "what the jobs of each user have is counted",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(format!("broken: {rule}")),
            None => jobs.queue.check(self.now.millis()),
        }
    }
}
