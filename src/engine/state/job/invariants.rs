//! Invariants of jobs and their indexes, checked by the tests and the simulator.

use crate::engine::state::invariants::changed;
use crate::engine::state::{Job, JobId, JobState, NodeId, State};
use imbl::OrdMap;

impl State {
    /// Checks the jobs that changed since `before`, which is assumed to be valid.
    pub(crate) fn check_jobs(&self, before: &State) -> Result<(), String> {
        let jobs = &self.jobs;
        for (id, job) in changed(&jobs.all, &before.jobs.all) {
            let rules = [
                (*id == job.id && (1..=jobs.last).contains(&id.0), "a job's ID matches its key and has been allocated"),
                (!job.is_active() || job.node.is_some(), "an active job has a node"),
                (
                    !job.is_active() || job.node.is_some_and(|node| self.nodes.contains_key(&node)),
                    "an active job's node exists",
                ),
                (!job.is_active() || job.attempt > 0, "an active job has an attempt number"),
                (
                    job.stop_reason.is_none() || job.is_active() || job.state.is_final(),
                    "only an active or finished job has a stop reason",
                ),
                (
                    job.state != JobState::Ready || (job.unmet_deps == 0 && job.not_before_ms.is_none()),
                    "a ready job is not blocked",
                ),
                (job.not_before_ms.is_none() || job.state == JobState::Pending, "only a pending job has a start time"),
                (
                    job.unmet_deps == 0 || job.state == JobState::Pending,
                    "only a pending job has unfinished dependencies",
                ),
                (
                    job.array.is_none()
                        || job.state.is_final()
                        || (job.state == JobState::Pending && job.unmet_deps > 0),
                    "an unfinished array parent waits for a member",
                ),
                (
                    job.array
                        .is_none_or(|members| job.unmet_deps + members.failed + members.cancelled <= members.count),
                    "an array's counts do not exceed its size",
                ),
                (job.failures <= job.spec.retries + 1, "it is tried as often as it may"),
                (job.spec.check().is_ok(), "its spec is within bounds"),
                (
                    job.changed_seq <= self.seq && job.changed <= self.now && job.created <= job.changed,
                    "its timestamps are not in the future",
                ),
            ];
            if let Some((_, rule)) = rules.iter().find(|(holds, _)| !holds) {
                return Err(format!("broken: {rule}: job {job:?}"));
            }
        }
        Ok(())
    }

    /// Checks that every index agrees with the jobs.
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
                "exactly the ready jobs are queued",
            ),
            (
                all_jobs().all(|job| jobs.queue.is_running(job.id.0) == job.is_active()),
                "exactly the active jobs are counted as running",
            ),
            (
                (jobs.queue.waiting(), jobs.queue.running())
                    == (
                        all_jobs().filter(|job| job.state == JobState::Ready).count(),
                        all_jobs().filter(|job| job.is_active()).count(),
                    ),
                "the queues hold no other jobs",
            ),
            (
                all_jobs()
                    .all(|job| jobs.dead.contains(&(job.spec.queue.as_ref().into(), job.id)) == job.is_dead_letter()),
                "the dead-letter index matches the jobs",
            ),
            (
                jobs.queues
                    .values()
                    .filter(|record| record.jobs > 0)
                    .map(|record| (&*record.name, record.jobs))
                    .eq(per_queue.values().copied()),
                "the per-queue job counts match the jobs",
            ),
            (
                jobs.due == all_jobs().filter_map(|job| Some((job.due_ms()?, job.id))).collect(),
                "the timer index matches the jobs",
            ),
            (
                jobs.placed == all_jobs().filter_map(|job| Some((job.allocation()?.0, job.id))).collect(),
                "the per-node index matches the jobs",
            ),
            (
                jobs.scheduled == all_jobs().filter_map(|job| Some((job.scheduled_ms()?, job.id))).collect(),
                "the schedule index matches the jobs",
            ),
            (jobs.cpus == cpus, "the allocated CPUs match the jobs"),
            (jobs.dependents.iter().all(is_valid_dependency), "the dependency index matches the jobs"),
            (
                jobs.notifying.iter().all(|id| self.job(*id).is_some_and(|job| job.state.is_final())),
                "only finished jobs have dependents left to notify",
            ),
            (
                jobs.inputs.iter().all(|(id, input)| jobs.all.contains_key(id) && input.is_length_consistent()),
                "every input belongs to a job and has the recorded length",
            ),
            (
                jobs.reservation.as_ref().is_none_or(|reservation| self.is_holder_waiting(reservation)),
                "the reservation belongs to a waiting job",
            ),
            (
                jobs.recompute_usage() == (jobs.usage_by_user.clone(), jobs.total_usage, jobs.retained_inputs.clone()),
                "the per-user quota usage matches the jobs",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(format!("broken: {rule}")),
            None => jobs.queue.check(self.now.millis()),
        }
    }
}
