//! The times that a job shows: its next run and its end.

use crate::cluster::{START_MS, user};
use crate::jobs::{cluster, ended, job_spec, job_verb};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{Command, ExitKind, JobId, JobSpec, JobVerb, Principal, State};

const HOUR_MS: u64 = 3_600_000;

fn restored(state: &State, now_ms: u64) -> State {
    let state = state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms }).unwrap();
    state.check().unwrap();
    state
}

#[test]
fn the_next_run_is_known_before_the_schedule_is_checked() {
    let mut cluster = cluster();
    let every = JobSchedule::parse(None, Some("1h"), MissedPolicy::Once, OverlapPolicy::No, START_MS).unwrap();
    let id = cluster.create_job(JobSpec { schedule: every.map(Box::new), ..job_spec() });
    let next_run = |state: &State| state.jobs.get(JobId(id)).unwrap().next_run_ms().map(|ms| ms - START_MS);
    assert_eq!(next_run(&cluster.state), Some(HOUR_MS), "after its creation");

    cluster.advance(HOUR_MS);
    let (version, DueRuns { runs_ms, done_ms, next_ms }) = cluster.state.runs_due(JobId(id), cluster.now_ms).unwrap();
    cluster.submit_ok(Principal::Agent, Command::JobRuns { job: JobId(id), version, runs_ms, done_ms, next_ms });
    cluster.job_report(id + 1, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(next_run(&cluster.state), Some(2 * HOUR_MS), "after a run");

    cluster.submit_ok(user("ann"), job_verb(id, JobVerb::Cancel));
    assert_eq!(next_run(&cluster.state), None);
    cluster.advance(HOUR_MS + 1);
    cluster.submit_ok(user("ann"), job_verb(id, JobVerb::Retry));
    assert_eq!(next_run(&cluster.state), Some(3 * HOUR_MS), "after a retry");
    assert_eq!(next_run(&restored(&cluster.state, START_MS + 5 * HOUR_MS + 1)), Some(6 * HOUR_MS), "after a restore");
}

#[test]
fn a_restore_keeps_the_time_at_which_a_dead_job_ended() {
    for how in [ExitKind::Code(1), ExitKind::TimedOut] {
        let mut cluster = cluster();
        let id = cluster.create_job(JobSpec { retries: 1, ..job_spec() });
        cluster.job_report(id, ended(how)).unwrap();
        cluster.advance(HOUR_MS);
        cluster.job_report(id, ended(how)).unwrap();
        for state in [restored(&cluster.state, START_MS + 2 * HOUR_MS), cluster.state] {
            let ends: Vec<u64> = state.jobs.dead_letters("default").map(|job| job.ended().millis()).collect();
            assert_eq!(ends, [START_MS + HOUR_MS]);
            assert_eq!(state.jobs.count_dead_letters("default"), 1);
        }
    }
}
