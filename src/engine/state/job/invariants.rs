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
                (!job.is_active() || job.node.is_some(), "what is assigned has a node"),
                (!job.is_active() || job.node.is_some_and(|node| self.nodes.contains_key(&node)), "its node exists"),
                (!job.is_active() || job.attempt > 0, "attempts are counted"),
                (
                    job.stop_reason.is_none() || job.is_active() || job.state.is_final(),
                    "only what may run is told to end",
                ),
                (
                    job.state != JobState::Ready || (job.unmet_deps == 0 && job.not_before_ms.is_none()),
                    "nothing holds what is ready",
                ),
                (
                    job.not_before_ms.is_none() || job.state == JobState::Pending,
                    "only what is pending waits for its time",
                ),
                (job.unmet_deps == 0 || job.state == JobState::Pending, "only what is pending waits for others"),
                (
                    job.array.is_none()
                        || job.state.is_final()
                        || (job.state == JobState::Pending && job.unmet_deps > 0),
                    "what stands for others waits for them",
                ),
                (
                    job.array
                        .is_none_or(|members| job.unmet_deps + members.failed + members.cancelled <= members.count),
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
        let all_jobs = || jobs.all.values();
        let mut cpus: OrdMap<NodeId, u64> = OrdMap::new();
        for (node, held) in all_jobs().filter_map(|job| job.allocation()).filter(|(_, held)| held.cpus > 0) {
            *cpus.entry(node).or_default() += held.cpus;
        }
        let mut per_queue: OrdMap<u64, (&str, u64)> = OrdMap::new();
        for job in all_jobs() {
            let number = jobs.queue_numbers.get(&*job.spec.queue).copied().unwrap_or_default();
            per_queue.entry(number).or_insert((&job.spec.queue, 0)).1 += 1;
        }
        let is_valid_dependency = |(dependency, id): &(JobId, JobId)| {
            let awaits = |job: &Job| job.spec.after.contains(dependency) || job.members().any(|id| id == *dependency);
            self.job(*id).is_none_or(|job| job.state != JobState::Pending || awaits(job))
        };
        let rules = [
            (
                all_jobs().all(|job| jobs.queue.is_waiting(job.id.0) == (job.state == JobState::Ready)),
                "those that are ready wait in their queues",
            ),
            (
                all_jobs().all(|job| jobs.queue.is_running(job.id.0) == job.is_active()),
                "those that have a node are counted",
            ),
            (
                (jobs.queue.waiting(), jobs.queue.running())
                    == (
                        all_jobs().filter(|job| job.state == JobState::Ready).count(),
                        all_jobs().filter(|job| job.is_active()).count(),
                    ),
                "nobody else waits or is counted",
            ),
            (
                all_jobs()
                    .all(|job| jobs.dead.contains(&(job.spec.queue.as_ref().into(), job.id)) == job.is_dead_letter()),
                "the dead are known",
            ),
            (
                jobs.queues
                    .values()
                    .filter(|record| record.jobs > 0)
                    .map(|record| (&*record.name, record.jobs))
                    .eq(per_queue.values().copied()),
                "jobs are counted in their queues",
            ),
            (
                jobs.due == all_jobs().filter_map(|job| Some((job.due_ms()?, job.id))).collect(),
                "what time brings is known",
            ),
            (
                jobs.placed == all_jobs().filter_map(|job| Some((job.allocation()?.0, job.id))).collect(),
                "those of each node are known",
            ),
            (
                jobs.scheduled == all_jobs().filter_map(|job| Some((job.scheduled_ms()?, job.id))).collect(),
                "schedules are known",
            ),
            (jobs.cpus == cpus, "CPUs are those that jobs have"),
            (jobs.dependents.iter().all(is_valid_dependency), "who is waited for is waited for"),
            (
                jobs.notifying.iter().all(|id| self.job(*id).is_some_and(|job| job.state.is_final())),
                "only of ends is told",
            ),
            (
                jobs.inputs.iter().all(|(id, input)| jobs.all.contains_key(id) && input.is_length_consistent()),
                "inputs are of jobs",
            ),
            (
                jobs.reservation.as_ref().is_none_or(|reservation| self.is_holder_waiting(reservation)),
                "room is kept for one that waits",
            ),
            (
                jobs.recompute_usage() == (jobs.usage_by_user.clone(), jobs.total_usage, jobs.retained_inputs.clone()),
                "what the jobs of each user have is counted",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(format!("broken: {rule}")),
            None => jobs.queue.check(self.now.millis()),
        }
    }
}
