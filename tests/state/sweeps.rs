//! What keeps a sweep's results safe: its expiry as a whole, waiting for its files, and `retry lost=yes`.

use super::arrays::limited;
use super::cluster::{Cluster, START_MS, user};
use super::jobs::{cluster, ended, job_spec, job_verb};
use crate::reschedule::{join, submit_from};
use blixard::engine::state::rules::RULES_SWEEPS;
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{Command, ExitKind, InputMode, JobId, JobSpec, JobState, JobVerb, NodeId, Principal};
use blixard::text::Code;

fn array_of(count: u32) -> JobSpec {
    JobSpec { count: Some(count), keep_ms: 60_000, ..job_spec() }
}

fn with_files(spec: JobSpec) -> JobSpec {
    JobSpec { input: InputMode::Files, ..spec }
}

fn input(job: u64, end: bool) -> Command {
    Command::JobInput { job: JobId(job), bytes: b"data".to_vec(), end }
}

fn schedule_with_files() -> JobSpec {
    let schedule = JobSchedule::parse(None, Some("1m"), MissedPolicy::All, OverlapPolicy::No, START_MS).unwrap();
    with_files(JobSpec { schedule: schedule.map(Box::new), ..job_spec() })
}

fn succeed(cluster: &mut Cluster, job: u64) {
    let (node, attempt) = (cluster.expect_job(job).node.unwrap(), cluster.expect_job(job).attempt);
    let report = Command::JobReport { job: JobId(job), attempt, report: ended(ExitKind::Code(0)) };
    match node {
        NodeId(1) => cluster.submit_all(Principal::Agent, vec![report]).unwrap(),
        other => submit_from(cluster, other.0, report).unwrap(),
    };
}

#[test]
fn members_are_kept_from_the_end_of_their_array() {
    let mut cluster = cluster();
    let array = cluster.create_job(array_of(2));
    succeed(&mut cluster, array + 1);
    cluster.advance(100_000);
    succeed(&mut cluster, array + 2);
    cluster.advance(59_000);
    assert_eq!([0, 1, 2].map(|index| cluster.job_state(array + index)), [JobState::Succeeded; 3]);
    cluster.advance(2_000);
    assert_eq!(cluster.state.jobs.count(), 0);
}

#[test]
fn a_job_waits_for_its_files_without_a_node() {
    use JobState::{Assigned, Pending};
    let mut cluster = cluster();
    let single = cluster.create_job(with_files(job_spec()));
    let array = cluster.create_job(with_files(limited(2, 1)));
    let states = |cluster: &Cluster| [single, array + 1, array + 2].map(|job| cluster.job_state(job));
    for job in [single, array] {
        cluster.submit_ok(user("ann"), input(job, false));
        cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Cancel));
        cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Retry));
    }
    assert_eq!(states(&cluster), [Pending; 3]);
    cluster.submit_ok(user("ann"), job_verb(single, JobVerb::Go));
    cluster.submit_ok(user("ann"), input(array, true));
    assert_eq!(states(&cluster), [Assigned, Assigned, Pending]);
}

#[test]
fn an_abandoned_upload_times_out() {
    let mut cluster = cluster();
    let job = cluster.create_job(with_files(JobSpec { timeout_ms: Some(5_000), ..job_spec() }));
    cluster.advance(3_600_000);
    assert_eq!(cluster.job_state(job), JobState::Pending);
    cluster.advance(6_000);
    assert_eq!(cluster.job_state(job), JobState::TimedOut);
}

#[test]
fn every_run_of_a_schedule_reads_its_files() {
    let mut cluster = cluster();
    let schedule = cluster.create_job(schedule_with_files());
    assert_eq!(cluster.state.jobs.scheduled().count(), 0, "no run is created before the files are whole");
    cluster.submit_ok(user("ann"), input(schedule, true));
    for run in [schedule + 1, schedule + 2] {
        cluster.advance(60_000);
        let job = JobId(schedule);
        let (version, DueRuns { runs_ms, done_ms, next_ms }) = cluster.state.runs_due(job, cluster.now_ms).unwrap();
        cluster.submit_ok(Principal::Agent, Command::JobRuns { job, version, runs_ms, done_ms, next_ms });
        assert_eq!(cluster.state.jobs.input_bytes(cluster.expect_job(run).input_holder()), 4);
        assert!(cluster.submit_err(user("ann"), input(run, true)).1.contains("the input of its schedule"));
        succeed(&mut cluster, run);
    }
}

#[test]
fn only_the_members_on_a_lost_node_run_again() {
    let mut cluster = cluster();
    let beta = join(&mut cluster, "beta");
    let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
    submit_from(&mut cluster, beta, adapters).unwrap();
    let array = cluster.create_job(with_files(array_of(6)));
    cluster.submit_ok(user("ann"), input(array, true));
    let members = array + 1..=array + 6;
    let lost = Vec::from_iter(members.clone().filter(|id| cluster.expect_job(*id).node == Some(NodeId(beta))));
    assert!((2..=4).contains(&lost.len()), "{lost:?}");
    members.clone().for_each(|id| succeed(&mut cluster, id));
    assert_eq!(cluster.submit_err(user("ann"), job_verb(array, JobVerb::RetryLost)).0, Code::Busy);
    assert_eq!(Vec::from_iter(cluster.state.jobs.with_results_on(NodeId(beta))), [JobId(array)]);

    let counter = cluster.state.nodes.get(NodeId(beta)).unwrap().lease.counter;
    cluster.submit_ok(Principal::Agent, Command::LeaseExpire { node: NodeId(beta), counter });
    assert!(cluster.submit_err(user("ann"), job_verb(lost[0], JobVerb::RetryLost)).1.contains("retry the array"));
    assert_eq!(cluster.submit_err(user("bob"), job_verb(array, JobVerb::RetryLost)).0, Code::Denied);
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::RetryLost));
    assert_eq!(Vec::from_iter(members.filter(|id| cluster.job_state(*id) == JobState::Assigned)), lost);
    assert_eq!((cluster.job_state(array), cluster.state.jobs.input_bytes(JobId(array))), (JobState::Pending, 4));
    lost.iter().for_each(|id| succeed(&mut cluster, *id));
    assert_eq!(cluster.job_state(array), JobState::Succeeded);
}

#[test]
fn older_rules_keep_their_decisions() {
    let mut cluster = Cluster::under_rules(RULES_SWEEPS);
    let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
    cluster.submit_ok(Principal::Agent, adapters);
    let new_schedule = Command::JobNew { request: Box::new(schedule_with_files().into()), key: None };
    assert_eq!(cluster.submit_err(user("ann"), new_schedule).0, Code::Invalid);
    let array = cluster.create_job(with_files(array_of(2)));
    assert_eq!(cluster.submit_err(user("ann"), job_verb(array, JobVerb::RetryLost)).0, Code::Again);
    succeed(&mut cluster, array + 1);
    cluster.advance(100_000);
    assert_eq!(cluster.state.jobs.state_of(JobId(array + 1)), None);
    succeed(&mut cluster, array + 2);
    assert_eq!(cluster.state.jobs.input(JobId(array)), None);
}
