//! Invariants of jobs and their indexes, checked by the tests and the simulator.

use super::table::JobCounts;
use crate::support::check::check_all;
use crate::support::index::changed;
use crate::{Job, JobId, JobState, State};

/// Checks the jobs that changed since `before`, which is assumed to be valid.
pub(crate) fn check_jobs(state: &State, before: &State) -> Result<(), String> {
    let jobs = &state.jobs;
    for (id, job) in changed(&jobs.all, &before.jobs.all) {
        let rules = [
            (*id == job.id && (1..=jobs.last_id).contains(&id.0), "a job's ID matches its key and has been allocated"),
            (!job.is_active() || job.node.is_some(), "an active job has a node"),
            (
                !job.is_active() || job.node.is_some_and(|node| state.nodes.contains(node)),
                "an active job's node exists",
            ),
            (!job.is_active() || job.attempt > 0, "an active job has an attempt number"),
            (
                job.stop_reason.is_none() || job.is_active() || job.state.is_final(),
                "only an active or finished job has a stop reason",
            ),
            (job.state != JobState::Ready || !job.waits_for_others(), "a ready job is not blocked"),
            (!job.awaits_files || job.state == JobState::Pending, "only a pending job awaits its files"),
            (job.not_before_ms.is_none() || job.state == JobState::Pending, "only a pending job has a start time"),
            (job.unmet_deps == 0 || job.state == JobState::Pending, "only a pending job has unfinished dependencies"),
            (
                job.array.is_none() || job.state.is_final() || (job.state == JobState::Pending && job.unmet_deps > 0),
                "an unfinished array parent waits for a member",
            ),
            (
                job.array.is_none_or(|members| job.unmet_deps + members.failed + members.cancelled <= members.count),
                "an array's counts do not exceed its size",
            ),
            (job.failures <= job.spec.retries + 1, "a job's failures do not exceed its retries"),
            (job.spec.check().is_ok(), "its spec is within bounds"),
            (
                job.changed_seq <= state.seq && job.changed <= state.now && job.created <= job.changed,
                "its timestamps are not in the future",
            ),
        ];
        check_all(&rules, || format!("job {job:?}"))?;
    }
    Ok(())
}

/// Checks that every index agrees with the jobs.
pub(crate) fn check_job_indexes(state: &State) -> Result<(), String> {
    let jobs = &state.jobs;
    let all_jobs = || jobs.all.values();
    let is_valid_dependency = |(dependency, id): &(JobId, JobId)| {
        let awaits = |job: &Job| job.spec.after.contains(dependency) || job.members().any(|id| id == *dependency);
        state.jobs.get(*id).is_none_or(|job| job.state != JobState::Pending || awaits(job))
    };
    let is_within_limit = |array: &Job| {
        let members = array.members().filter_map(|id| jobs.get(id));
        let taken = members.filter(|job| job.state == JobState::Ready || job.is_active());
        array.spec.extras.running_max.is_none_or(|limit| taken.count() as u64 <= u64::from(limit))
    };
    let rules = [
        (all_jobs().all(|job| is_within_limit(job)), "an array's ready and active members are within running-max="),
        (
            all_jobs().all(|job| jobs.dead.contains(&(job.spec.queue.as_str().into(), job.id)) == job.is_dead_letter()),
            "the dead-letter index matches the jobs",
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
        (jobs.counts == JobCounts::of(jobs), "the counts by node, adapter, queue and owner match the jobs"),
        (jobs.evictable == jobs.find_evictable(), "the index of evictable jobs matches the jobs"),
        (jobs.evicted.is_consistent(), "the indexes of evicted jobs match their stubs"),
        (
            jobs.evicted_after(JobId(0)).all(|(id, job)| {
                let is_unreferenced = jobs.get(id).is_none() && jobs.dependents_of(id).next().is_none();
                job.state.is_final() && jobs.ever_existed(id) && is_unreferenced
            }),
            "an evicted job has ended, is not resident and has no dependents",
        ),
        (
            all_jobs().filter(|job| job.expires_with_array).all(|job| jobs.state_of(job.input_holder()).is_some()),
            "a member without an expiry has its array",
        ),
        (jobs.dependents.iter().all(is_valid_dependency), "the dependency index matches the jobs"),
        (
            jobs.notifying.iter().all(|id| state.jobs.get(*id).is_some_and(|job| job.state.is_final())),
            "only finished jobs have dependents left to notify",
        ),
        (
            jobs.inputs.iter().all(|(id, input)| jobs.state_of(*id).is_some() && input.is_length_consistent()),
            "every input belongs to a job and has the recorded length",
        ),
        (
            jobs.stored_inputs().all(|(id, stored)| jobs.inputs.contains_key(&id) && stored.is_contiguous()),
            "every stored input has a tail and no gaps",
        ),
        (
            jobs.recompute_usage() == (jobs.usage_by_user.clone(), jobs.total_usage, jobs.retained_inputs.clone()),
            "the per-user quota usage matches the jobs",
        ),
    ];
    check_all(&rules, || "jobs".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Entry, EntryId, JobSpec, NodeId, Principal};
    use blixard_util::clock::HybridTime;
    use std::sync::Arc;

    #[test]
    fn a_violated_invariant_is_detected() {
        let (text, mut valid) = (str::to_owned, State::new());
        let request = Box::new(JobSpec { argv: JobSpec::shell("true"), ..JobSpec::default() }.into());
        for (n, (by, command)) in (1..).zip([
            (
                Principal::Agent,
                Command::Init {
                    cluster: text("c"),
                    node: text("n"),
                    admin: text("root"),
                    admin_uid: 0,
                    rules: Some(crate::ENTRY_FORMAT),
                },
            ),
            (Principal::Agent, Command::NodeAdapters { adapters: vec![text("process")], broken: Vec::new() }),
            (Principal::User(text("root")), Command::JobNew { request, key: None }),
        ]) {
            let (id, at) = (EntryId { node: NodeId(1), boot: 1, n }, HybridTime::from_millis(n));
            let (next, outcome, _) = valid.apply(n, &Entry { id, at, by, commands: vec![command] });
            outcome.unwrap();
            valid = next;
        }
        valid.check().unwrap();
        let mut broken = valid.clone();
        Arc::make_mut(broken.jobs.all.get_mut(&JobId(1)).unwrap()).failures = 7;
        for found in [broken.check(), broken.check_since(&valid)] {
            assert!(found.unwrap_err().contains("a job's failures do not exceed its retries"));
        }
    }
}
