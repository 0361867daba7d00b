//! Jobs: the transition table, dependencies, timers, ordering, capacity and input.

use super::cluster::{Cluster, NODE, image, node_up, node_verb, user};
use super::table::{Cells, columns, job_sections, rows};
use super::transitions::errno;
use crate::reschedule::{join, submit_from};
use blixard::engine::state::queue::dispatch::QUEUES_MAX;
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    Command, Conditions, DependencyCondition, ExitKind, InputMode, Isolation, Job, JobExit, JobId, JobLimit, JobReport,
    JobRequest, JobSpec, JobState, JobVerb, NodeChanges, NodeId, NodeVerb, OnLost, Principal, QueueChanges, QueueVerb,
    Reply, Role, State, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::{Code, Refusal};

const HOUR_MS: u64 = 3_600_000;

pub fn job_spec() -> JobSpec {
    JobSpec { argv: JobSpec::shell("true"), memory_bytes: 64 << 20, ..JobSpec::default() }
}

pub fn job_verb(job: u64, verb: JobVerb) -> Command {
    Command::Job { job: JobId(job), verb, conditions: Conditions::default() }
}

pub fn exit(how: ExitKind) -> JobExit {
    let out_of_memory = false;
    JobExit {
        how,
        out_of_memory,
        cpu_ms: 1,
        memory_peak_bytes: 2,
        started_ms: 3,
        ended_ms: 4,
        out_bytes: 5,
        err_bytes: 6,
        files_lost: None,
        leftover_processes: 0,
        oom_kills: 0,
        limit: None,
    }
}

pub fn ended(how: ExitKind) -> JobReport {
    JobReport::Ended { exit: exit(how) }
}

/// One node with four CPUs and the process adapter.
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.submit_ok(
        Principal::Agent,
        Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() },
    );
    cluster
}

impl Cluster {
    pub fn create_job(&mut self, spec: JobSpec) -> u64 {
        match self.submit_ok(user("ann"), Command::JobNew { request: Box::new(spec.into()), key: None }) {
            Reply::Created(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub fn expect_job(&self, job: u64) -> &Job {
        self.state.jobs.get(JobId(job)).unwrap()
    }

    pub fn job_state(&self, job: u64) -> JobState {
        self.state.jobs.state_of(JobId(job)).unwrap()
    }

    pub fn job_report(&mut self, job: u64, report: JobReport) -> Result<Reply, Refusal> {
        let attempt = self.state.jobs.get(JobId(job)).map_or(0, |job| job.attempt);
        self.submit(Principal::Agent, Command::JobReport { job: JobId(job), attempt, report })
    }

    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        self.submit_ok(Principal::Agent, Command::JobsDue);
    }

    fn first_node_verb(&mut self, verb: NodeVerb) {
        self.submit_ok(user("root"), node_verb(1, verb));
    }
}

pub fn started() -> JobReport {
    JobReport::Started { pid: 7, adapter: "process".to_owned() }
}

fn row_of(job: &Job) -> String {
    format!("{}{}", job.state, if job.is_active() && job.stop_reason.is_some() { "!" } else { "" })
}

/// Performs the action of a table column. Returns `None` if the action is not a command on the job.
fn apply_column(cluster: &mut Cluster, job: u64, column: &str) -> Option<Result<Reply, Refusal>> {
    let refused = |may_retry| JobReport::Refused { message: "no such program".to_owned(), may_retry };
    let lost = JobReport::Lost { message: "nothing of it is there".to_owned() };
    Some(match column {
        "go" => cluster.submit(user("ann"), job_verb(job, JobVerb::Go)),
        "cancel" => cluster.submit(user("ann"), job_verb(job, JobVerb::Cancel)),
        "retry" => cluster.submit(user("ann"), job_verb(job, JobVerb::Retry)),
        "delete" => cluster.submit(user("ann"), job_verb(job, JobVerb::Delete)),
        "started" => cluster.job_report(job, started()),
        "code-0" => cluster.job_report(job, ended(ExitKind::Code(0))),
        "code-1" => cluster.job_report(job, ended(ExitKind::Code(1))),
        "timed-out" => cluster.job_report(job, ended(ExitKind::TimedOut)),
        "ended" => cluster.job_report(job, ended(ExitKind::Ended)),
        "refused" => cluster.job_report(job, refused(true)),
        "refused-for-good" => cluster.job_report(job, refused(false)),
        "returned" => cluster.job_report(job, JobReport::Returned { message: "no room on the disk".to_owned() }),
        "lost" => cluster.job_report(job, lost),
        "pause" => {
            cluster.advance(10_000);
            return None;
        }
        "deadline" => {
            cluster.advance(HOUR_MS);
            return None;
        }
        "keep" => {
            cluster.advance(25 * HOUR_MS);
            return None;
        }
        "cordon" => {
            cluster.first_node_verb(NodeVerb::Cordon);
            return None;
        }
        other => panic!("unknown column {other}"),
    })
}

fn path_to(row: &str) -> &'static [&'static str] {
    match row {
        "pending" => &["code-1"],
        "ready" => &["code-1", "cordon", "pause"],
        "assigned" => &[],
        "assigned!" => &["cancel"],
        "running" => &["started"],
        "running!" => &["started", "cancel"],
        "succeeded" => &["started", "code-0"],
        "failed" => &["refused-for-good"],
        "cancelled" => &["cancel", "ended"],
        "timed-out" => &["timed-out", "pause", "timed-out"],
        "dead" => &["code-1", "pause", "code-1"],
        other => panic!("no path to row {other}"),
    }
}

fn job_in_row(row: &str, spec: JobSpec) -> (Cluster, u64) {
    let mut cluster = cluster();
    let job = cluster.create_job(spec);
    for column in path_to(row) {
        if let Some(Err(refusal)) = apply_column(&mut cluster, job, column) {
            panic!("on the way to {row}: {column}: {refusal}");
        }
    }
    assert_eq!(row_of(cluster.expect_job(job)), row);
    (cluster, job)
}

/// Performs a column's action and returns the result in the table's notation.
fn observe(cluster: &mut Cluster, job: u64, column: &str) -> String {
    let version = cluster.expect_job(job).version;
    // Cordon the node, or a job that becomes ready would be assigned immediately.
    cluster.first_node_verb(NodeVerb::Cordon);
    let outcome = apply_column(cluster, job, column);
    match (outcome, cluster.state.jobs.get(JobId(job))) {
        (Some(Err(refusal)), _) => errno(refusal.code).to_owned(),
        (Some(Ok(Reply::Done)) | None, None) => "gone".to_owned(),
        (Some(Ok(Reply::Unchanged)) | None, Some(job)) if job.version == version => "=".to_owned(),
        (Some(Ok(Reply::Done)) | None, Some(job)) if job.version > version => row_of(job),
        (outcome, job) => panic!("{column}: {outcome:?} {job:?}"),
    }
}

fn spec_for(retries: u32, on_lost: OnLost, column: &str) -> JobSpec {
    let deadline_ms = (column == "deadline").then_some(super::cluster::START_MS + HOUR_MS);
    // `go` closes the input, so it needs an open one.
    JobSpec {
        retries,
        on_lost,
        deadline_ms,
        input: if column == "go" { InputMode::Open } else { InputMode::None },
        ..job_spec()
    }
}

fn check_cells(cells: &Cells, retries: u32, on_lost: OnLost, path: &[&str]) {
    for ((row, column), cell) in cells.iter().filter(|((_, column), _)| column != "settled") {
        let (mut cluster, job) = job_in_row(row, spec_for(retries, on_lost, column));
        for step in path {
            apply_column(&mut cluster, job, step);
        }
        let observed = observe(&mut cluster, job, column);
        // A retried job without dependencies becomes ready immediately.
        let observed = if column == "retry" && observed == "ready" { "pending" } else { &observed };
        assert_eq!(observed, *cell, "{column} on {row}");
    }
}

#[test]
fn job_transitions_match_the_table() {
    let sections = job_sections();
    for section in ["verbs", "reports", "time"] {
        check_cells(&sections[section], 1, OnLost::Retry, &[]);
    }
}

#[test]
fn last_attempt_and_at_most_once_match_the_table() {
    let sections = job_sections();
    for ((row, column), cell) in &sections["last"] {
        let mut cluster = cluster();
        let job = cluster.create_job(spec_for(1, OnLost::Retry, column));
        for step in ["code-1", "pause"] {
            apply_column(&mut cluster, job, step);
        }
        if row == "running" {
            apply_column(&mut cluster, job, "started");
        }
        assert_eq!(cluster.expect_job(job).attempt, 2);
        assert_eq!(observe(&mut cluster, job, column), *cell, "{column} on {row}, the last try");
    }
    check_cells(&sections["once"], 0, OnLost::Fail, &[]);
}

#[test]
fn job_table_is_complete() {
    let sections = job_sections();
    let names: Vec<_> = sections.keys().map(String::as_str).collect();
    assert_eq!(names, ["last", "once", "reports", "time", "verbs"]);
    for (name, cells) in &sections {
        assert_eq!(cells.len(), rows(cells).len() * columns(cells).len(), "{name} has a cell for each pair");
    }
    for section in ["reports", "time"] {
        assert_eq!(rows(&sections[section]), rows(&sections["verbs"]));
    }
    // The table covers every state, verb and report: a new variant breaks these matches.
    let states = |state: JobState| match state {
        JobState::Pending | JobState::Ready | JobState::Assigned | JobState::Running | JobState::Succeeded => {}
        JobState::Failed | JobState::Cancelled | JobState::TimedOut | JobState::Dead => {}
    };
    JobState::ALL.iter().copied().for_each(states);
    assert_eq!(rows(&sections["verbs"]).len(), JobState::ALL.len() + 2);
    let verbs = |verb: JobVerb| match verb {
        JobVerb::Go | JobVerb::Cancel | JobVerb::Retry | JobVerb::Delete => {}
        // These depend on other jobs and on nodes, and have tests of their own.
        JobVerb::RetryWithDependents | JobVerb::RetryLost => {}
    };
    verbs(JobVerb::Go);
    let reports = |report: &JobReport| match report {
        JobReport::Started { .. } | JobReport::Ended { .. } | JobReport::Refused { .. } => {}
        JobReport::Returned { .. } | JobReport::Lost { .. } => {}
    };
    reports(&started());
    for row in rows(&sections["verbs"]) {
        let settled = row.trim_end_matches('!').parse::<JobState>().unwrap().is_final();
        assert_eq!(
            if settled { "yes" } else { "no" },
            sections["verbs"][&(row.clone(), "settled".to_owned())],
            "{row}"
        );
    }
}

#[test]
fn job_starts_after_all_dependencies_succeed() {
    let mut cluster = cluster();
    let first = [cluster.create_job(job_spec()), cluster.create_job(job_spec())];
    let last = cluster.create_job(JobSpec { after: first.map(JobId).into(), ..job_spec() });
    assert_eq!(cluster.job_state(last), JobState::Pending);
    cluster.job_report(first[1], ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.job_state(last), JobState::Pending);
    cluster.job_report(first[0], ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.job_state(last), JobState::Assigned);
    // The dependency has already ended.
    let after = cluster.create_job(JobSpec { after: [JobId(first[0])].into(), ..job_spec() });
    assert_eq!(cluster.job_state(after), JobState::Assigned);
}

#[test]
fn failed_dependency_cancels_the_job_with_a_reason() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    let spec_with = |when| JobSpec { after: [JobId(first)].into(), when, ..job_spec() };
    let (strict, lenient) = (
        cluster.create_job(spec_with(DependencyCondition::AllOk)),
        cluster.create_job(spec_with(DependencyCondition::AnyEnd)),
    );
    let third = cluster.create_job(JobSpec { after: [JobId(strict)].into(), ..job_spec() });
    cluster.job_report(first, ended(ExitKind::Code(1))).unwrap();
    assert_eq!(cluster.job_state(strict), JobState::Cancelled);
    assert!(cluster.expect_job(strict).error.as_deref().unwrap().starts_with("its dependency, job 1, did not succeed"));
    assert_eq!(cluster.job_state(lenient), JobState::Assigned);
    assert_eq!(cluster.job_state(third), JobState::Cancelled, "cancellation propagates along the chain immediately");
    // The dependency has already ended.
    let (strict, lenient) = (
        cluster.create_job(spec_with(DependencyCondition::AllOk)),
        cluster.create_job(spec_with(DependencyCondition::AnyEnd)),
    );
    assert_eq!((cluster.job_state(strict), cluster.job_state(lenient)), (JobState::Cancelled, JobState::Assigned));
}

#[test]
fn dependency_must_exist_which_rules_out_cycles() {
    let mut cluster = cluster();
    let own = JobSpec { after: [JobId(1)].into(), ..job_spec() };
    let (code, message) = cluster.submit_err(user("ann"), Command::JobNew { request: Box::new(own.into()), key: None });
    assert_eq!((code, &*message), (Code::NotFound, "job 1 was not found, so it cannot be used in after="));
    assert!(!cluster.state.jobs.ever_existed(JobId(1)));
}

#[test]
fn scheduled_run_waits_while_the_queue_is_full() {
    let mut cluster = cluster();
    let changes = QueueChanges { waiting_max: Some(1), ..QueueChanges::default() };
    cluster.submit_ok(user("root"), queue_verb("night", QueueVerb::Set(changes)));
    cluster.submit_ok(user("root"), queue_verb("night", QueueVerb::Pause));
    let spec = JobSpec { queue: "night".into(), ..job_spec() };
    let every =
        JobSchedule::parse(None, Some("1h"), MissedPolicy::Once, OverlapPolicy::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.create_job(JobSpec { schedule: Some(Box::new(every)), ..spec.clone() });
    let waits = cluster.create_job(spec);
    let create_due_runs = |cluster: &mut Cluster| {
        let (version, due) = cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap();
        let DueRuns { runs_ms, done_ms, next_ms } = due;
        cluster.submit_ok(Principal::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms });
        (
            cluster.state.jobs.iter().filter(|job| job.run_of.is_some()).count(),
            cluster.state.jobs.scheduled().next().unwrap().0,
        )
    };
    cluster.advance(HOUR_MS);
    let now_ms = cluster.now_ms;
    assert_eq!(create_due_runs(&mut cluster), (0, now_ms + 30_000));
    assert!(cluster.expect_job(of).error.as_deref().unwrap().starts_with("it can't make a job yet: no capacity"));
    cluster.submit_ok(user("ann"), job_verb(waits, JobVerb::Cancel));
    cluster.advance(30_000);
    assert_eq!(create_due_runs(&mut cluster), (1, now_ms + HOUR_MS));
    assert_eq!(cluster.expect_job(of).error, None);
}

#[test]
fn schedule_uses_cluster_time_and_stops_with_its_user() {
    let mut cluster = cluster();
    let every =
        JobSchedule::parse(None, Some("1m"), MissedPolicy::Once, OverlapPolicy::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.create_job(JobSpec { schedule: Some(Box::new(every)), ..job_spec() });
    let create_due_runs = |cluster: &mut Cluster, ahead_ms: u64| {
        let (version, due) = cluster.state.runs_due(JobId(of), cluster.now_ms + ahead_ms).unwrap();
        let DueRuns { runs_ms, done_ms, next_ms } = due;
        cluster.submit_ok(Principal::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms })
    };
    let jobs = |cluster: &Cluster| cluster.state.jobs.iter().count();
    assert_eq!(
        (create_due_runs(&mut cluster, HOUR_MS), jobs(&cluster)),
        (Reply::Unchanged, 1),
        "one clock is an hour ahead"
    );
    cluster.advance(60_000);
    assert_eq!((create_due_runs(&mut cluster, 0), jobs(&cluster)), (Reply::Done, 2));
    // Each run is routed by the rules in force when it is created.
    let rules = |text: &str| Command::Routes { text: text.to_owned(), add: false };
    for (rule, job_count) in [("user=ann -> reject='not now'", 2), ("user=ann -> queue=night", 3), ("", 4)] {
        cluster.submit_ok(user("root"), rules(rule));
        cluster.advance(60_000);
        assert_eq!((create_due_runs(&mut cluster, 0), jobs(&cluster)), (Reply::Done, job_count), "{rule}");
    }
    let queues: Vec<_> = cluster.state.jobs.iter().map(|job| job.spec.queue.to_string()).collect();
    assert_eq!(queues, ["default", "default", "night", "default"]);
    assert!(cluster.expect_job(of).events().any(|event| event.to_string().contains("not now")));
    cluster.submit_ok(user("root"), Command::UserDelete { name: "ann".to_owned() });
    cluster.advance(60_000);
    assert_eq!((create_due_runs(&mut cluster, 0), jobs(&cluster)), (Reply::Done, 4), "the owner no longer exists");
    assert!(
        cluster
            .expect_job(of)
            .events()
            .last()
            .unwrap()
            .to_string()
            .contains("no permission: the schedule's owner 'ann'")
    );
}

#[test]
fn job_fails_when_its_vm_is_deleted() {
    let mut cluster = cluster();
    cluster
        .submit_ok(Principal::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.create_vm(VmSpec::default());
    let spec = JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() };
    let ask = Command::JobNew { request: Box::new(spec.into()), key: None };
    let Reply::Created(job) = cluster.submit_ok(user("root"), ask) else { panic!() };
    assert_eq!(cluster.job_state(job), JobState::Ready);
    cluster.verb(vm, VmVerb::Delete).unwrap();
    assert_eq!(cluster.job_state(job), JobState::Failed);
    assert!(cluster.expect_job(job).error.as_deref().unwrap().contains("has been deleted"));
}

#[test]
fn job_fails_if_its_owner_loses_access_to_the_vm() {
    let mut cluster = cluster();
    cluster
        .submit_ok(Principal::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.running_vm(super::cluster::spec());
    let set_role = |role| Command::UserSet { name: "ann".to_owned(), role, uid: Some(1) };
    cluster.submit_ok(user("root"), set_role(Role::Admin));
    let job = cluster.create_job(JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() });
    assert_eq!(cluster.job_state(job), JobState::Ready, "the guest is not ready yet");
    cluster.submit_ok(user("root"), set_role(Role::Operator));
    cluster.report(vm, VmReport::GuestReady).unwrap();
    assert_eq!(cluster.job_state(job), JobState::Failed);
    assert!(
        cluster.expect_job(job).error.as_deref().unwrap().contains("'ann' is no longer allowed to use its target vm 1")
    );
}

#[test]
fn jobs_of_a_deleted_user_do_not_start() {
    let mut cluster = cluster();
    cluster.submit_ok(user("root"), queue_verb("default", QueueVerb::Pause));
    let job = cluster.create_job(job_spec());
    cluster.submit_ok(user("root"), Command::UserDelete { name: "ann".to_owned() });
    assert_eq!(cluster.job_state(job), JobState::Ready);
    cluster.submit_ok(user("root"), queue_verb("default", QueueVerb::Resume));
    assert_eq!(cluster.job_state(job), JobState::Failed);
    assert!(
        cluster
            .expect_job(job)
            .error
            .as_deref()
            .unwrap()
            .contains("its owner 'ann' is no longer allowed to start jobs")
    );
}

#[test]
fn job_starts_when_its_paused_vm_resumes() {
    let mut cluster = cluster();
    cluster
        .submit_ok(Principal::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.running_vm(super::cluster::spec());
    cluster.report(vm, VmReport::GuestReady).unwrap();
    cluster.verb(vm, VmVerb::Pause).unwrap();
    cluster.report(vm, VmReport::Paused).unwrap();
    let spec = JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() };
    let ask = Command::JobNew { request: Box::new(spec.into()), key: None };
    let Reply::Created(job) = cluster.submit_ok(user("root"), ask) else { panic!() };
    assert_eq!(cluster.job_state(job), JobState::Ready);
    cluster.verb(vm, VmVerb::Resume).unwrap();
    cluster.report(vm, VmReport::Resumed).unwrap();
    assert_eq!(cluster.job_state(job), JobState::Assigned);
}

#[test]
fn many_dependents_are_updated_in_batches() {
    let mut cluster = cluster();
    cluster.first_node_verb(NodeVerb::Cordon);
    let first = cluster.create_job(job_spec());
    let waits = JobSpec { after: [JobId(first)].into(), ..job_spec() };
    let many = (0..1_000).map(|_| Command::JobNew { request: Box::new(waits.clone().into()), key: None }).collect();
    cluster.submit_all(user("ann"), many).unwrap();
    cluster.submit_ok(user("ann"), job_verb(first, JobVerb::Cancel));
    let (code, _) = cluster.submit_err(user("ann"), job_verb(first, JobVerb::Delete));
    assert_eq!(code, Code::Busy, "not before all dependents are updated");
    let pending = |state: &State| state.jobs.iter().filter(|job| job.state == JobState::Pending).count();
    assert!((1..1_000).contains(&pending(&cluster.state)));
    while cluster.state.next_due_ms().is_some_and(|due| due <= cluster.now_ms) {
        cluster.submit_ok(Principal::Agent, Command::JobsDue);
    }
    assert_eq!(pending(&cluster.state), 0);
    cluster.submit_ok(user("ann"), job_verb(first, JobVerb::Delete));
}

#[test]
fn retry_backoff_doubles_with_jitter() {
    let mut cluster = cluster();
    let job = cluster.create_job(JobSpec { retries: 20, backoff_ms: 1_000, ..job_spec() });
    let mut pauses = Vec::new();
    for index in 0..12 {
        cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
        let until = cluster.expect_job(job).not_before_ms.unwrap();
        let (pause, min) = (until - cluster.now_ms, (1_000_u64 << index).min(600_000));
        assert!((min..=min + min / 4).contains(&pause), "{index}: {pause}");
        pauses.push(pause - min);
        cluster.advance(pause - 1);
        assert_eq!(cluster.job_state(job), JobState::Pending);
        cluster.advance(1);
        assert_eq!(cluster.job_state(job), JobState::Assigned);
    }
    pauses.sort_unstable();
    pauses.dedup();
    assert!(pauses.len() > 6, "{pauses:?}");
}

#[test]
fn retried_job_waits_for_start_time_and_open_dependencies() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    let at_ms = Some(super::cluster::START_MS + HOUR_MS);
    let early = cluster.create_job(JobSpec { at_ms, ..job_spec() });
    let after = cluster.create_job(JobSpec { after: [JobId(first)].into(), ..job_spec() });
    for job in [early, after] {
        cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Cancel));
        cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Retry));
        assert_eq!(cluster.job_state(job), JobState::Pending);
    }
    cluster.advance(HOUR_MS);
    assert_eq!((cluster.job_state(early), cluster.job_state(after)), (JobState::Assigned, JobState::Pending));
    cluster.job_report(first, ended(ExitKind::Code(1))).unwrap();
    assert_eq!(cluster.job_state(after), JobState::Cancelled, "its dependency failed");
    // The dependency has ended, and a user retry ignores how.
    cluster.submit_ok(user("ann"), job_verb(after, JobVerb::Retry));
    assert_eq!(cluster.job_state(after), JobState::Assigned);
}

#[test]
fn dependency_chain_is_retried_from_its_start() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    let second = cluster.create_job(JobSpec { after: [JobId(first)].into(), ..job_spec() });
    let third = cluster.create_job(JobSpec { after: [JobId(second)].into(), ..job_spec() });
    cluster.job_report(first, ended(ExitKind::Code(1))).unwrap();
    assert_eq!(cluster.job_state(third), JobState::Cancelled);
    let (code, message) = cluster.submit_err(user("ann"), job_verb(third, JobVerb::Retry));
    assert_eq!(code, Code::Busy);
    assert!(message.contains(&format!("its dependency, job {second}, was cancelled before it started")));
    for job in [first, second, third] {
        cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Retry));
    }
    assert_eq!(cluster.job_state(third), JobState::Pending);
    for job in [first, second, third] {
        cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    }
    assert_eq!(cluster.job_state(third), JobState::Succeeded);
}

#[test]
fn scheduled_run_records_its_time_and_holds_back_the_next() {
    let mut cluster = cluster();
    let every =
        JobSchedule::parse(None, Some("1h"), MissedPolicy::All, OverlapPolicy::No, cluster.now_ms).unwrap().unwrap();
    let of = cluster.create_job(JobSpec { schedule: Some(Box::new(every)), ..job_spec() });
    let start_ms = cluster.now_ms;
    cluster.advance(3 * HOUR_MS);
    for index in 1..=3 {
        let (version, DueRuns { runs_ms, done_ms, next_ms }) =
            cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap();
        cluster.submit_ok(Principal::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms });
        let run = cluster.expect_job(of + index).clone();
        assert_eq!((run.run_of, run.run_for_ms), (Some(JobId(of)), Some(start_ms + index * HOUR_MS)));
        let is_due = index < 3;
        assert_eq!(cluster.state.blocking_run(cluster.expect_job(of)), is_due.then_some(run.id));
        cluster.job_report(run.id.0, ended(ExitKind::Code(0))).unwrap();
        assert_eq!(cluster.state.blocking_run(cluster.expect_job(of)), None);
    }
}

#[test]
fn key_of_a_deleted_schedule_creates_a_new_one() {
    let mut cluster = cluster();
    let every =
        JobSchedule::parse(None, Some("1h"), MissedPolicy::All, OverlapPolicy::No, cluster.now_ms).unwrap().unwrap();
    let nightly = JobSpec { schedule: Some(Box::new(every)), ..job_spec() };
    let ask = |spec: &JobSpec| Command::JobNew { request: Box::new(spec.clone().into()), key: Some("k".to_owned()) };
    let first = cluster.submit_ok(user("ann"), ask(&nightly));
    assert_eq!(cluster.submit_ok(user("ann"), ask(&nightly)), first);
    let Reply::Created(id) = first else { panic!("{first:?}") };
    cluster.submit_ok(user("ann"), job_verb(id, JobVerb::Cancel));
    assert_eq!(cluster.submit_ok(user("ann"), ask(&nightly)), first, "the cancelled schedule can still be retried");
    cluster.submit_ok(user("ann"), job_verb(id, JobVerb::Delete));
    let second = cluster.submit_ok(user("ann"), ask(&nightly));
    assert_ne!(second, first);
    assert_eq!(cluster.submit_ok(user("ann"), ask(&nightly)), second);
}

#[test]
fn jobs_start_by_priority_then_by_id() {
    let mut cluster = cluster();
    cluster.first_node_verb(NodeVerb::Cordon);
    let spec_with = |priority, cpus| JobSpec { priority, cpus, ..job_spec() };
    let jobs: Vec<u64> = [(5, 1), (5, 1), (9, 4), (5, 1), (0, 1)]
        .map(|(priority, cpus)| cluster.create_job(spec_with(priority, cpus)))
        .into();
    cluster.first_node_verb(NodeVerb::Undrain);
    let assigned = |cluster: &Cluster| -> Vec<u64> {
        jobs.iter().copied().filter(|job| cluster.job_state(*job) == JobState::Assigned).collect()
    };
    assert_eq!(assigned(&cluster), [jobs[2]], "it takes all four CPUs");
    cluster.job_report(jobs[2], ended(ExitKind::Code(0))).unwrap();
    assert_eq!(assigned(&cluster), [jobs[0], jobs[1], jobs[3], jobs[4]]);
}

#[test]
fn cpu_ratio_scales_job_capacity() {
    let mut cluster = cluster();
    let jobs: Vec<u64> = (0..9).map(|_| cluster.create_job(JobSpec { cpus: 1, ..job_spec() })).collect();
    let assigned = |cluster: &Cluster| jobs.iter().filter(|job| cluster.job_state(**job) == JobState::Assigned).count();
    assert_eq!(assigned(&cluster), 4, "the node has four CPUs");
    let changes = NodeChanges { cpus_percent: Some(200), ..NodeChanges::default() };
    cluster.submit_ok(user("root"), Command::NodeSet { node: NodeId(1), changes, conditions: Conditions::default() });
    assert_eq!(assigned(&cluster), 8);
}

#[test]
fn job_behind_hundreds_of_unplaceable_jobs_starts() {
    let mut cluster = cluster();
    let spec_with = JobSpec { need: ["gpu".to_owned()].into(), priority: 9, ..job_spec() };
    let many = (0..600).map(|_| Command::JobNew { request: Box::new(spec_with.clone().into()), key: None }).collect();
    cluster.submit_all(user("ann"), many).unwrap();
    let last = cluster.create_job(job_spec());
    for _ in 0..4 {
        cluster.submit_ok(Principal::Agent, Command::JobsDue);
    }
    assert_eq!(cluster.job_state(last), JobState::Assigned);
}

#[test]
fn jobs_share_memory_with_vms_and_release_it() {
    let mut cluster = cluster();
    let half = JobSpec { memory_bytes: (2 << 30) - (64 << 20), ..job_spec() };
    let (first, second) = (cluster.create_job(half.clone()), cluster.create_job(half.clone()));
    let third = cluster.create_job(half);
    assert_eq!(cluster.job_state(third), JobState::Ready);
    let reason = cluster.state.explain_job(cluster.expect_job(third));
    assert_eq!(reason, "it needs 2G of memory including its working directory, and alpha has 32M left\n");
    let vm = cluster.create_vm(super::cluster::spec());
    assert_eq!(cluster.verb(vm, blixard::engine::state::VmVerb::Start).unwrap_err().code, Code::NoSpace);
    cluster.job_report(first, ended(ExitKind::Code(0))).unwrap();
    cluster.job_report(second, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.job_state(third), JobState::Assigned);
    cluster.verb(vm, blixard::engine::state::VmVerb::Start).unwrap();
}

#[test]
fn lost_jobs_retry_or_fail_and_late_reports_have_no_effect() {
    let mut cluster = cluster();
    let (again, once) =
        (cluster.create_job(job_spec()), cluster.create_job(JobSpec { on_lost: OnLost::Fail, ..job_spec() }));
    cluster.submit_ok(Principal::Agent, node_up("boot-2"));
    assert_eq!((cluster.job_state(again), cluster.job_state(once)), (JobState::Pending, JobState::Failed));
    assert_eq!(cluster.job_report(once, ended(ExitKind::Code(0))), Ok(Reply::Unchanged));
    assert_eq!(cluster.job_state(once), JobState::Failed);
    cluster.advance(10_000);
    let stale = Command::JobReport { job: JobId(again), attempt: 1, report: ended(ExitKind::Code(0)) };
    assert_eq!(cluster.submit_err(Principal::Agent, stale).0, Code::Stale);
    assert_eq!((cluster.job_state(again), cluster.expect_job(again).attempt), (JobState::Assigned, 2));
    for loss in 0..=10 {
        cluster.job_report(again, JobReport::Lost { message: format!("loss {loss}") }).unwrap();
        cluster.advance(HOUR_MS);
    }
    assert_eq!(cluster.job_state(again), JobState::Dead, "retries are bounded");
}

#[test]
fn a_node_is_drained_when_its_jobs_have_ended() {
    let mut cluster = cluster();
    let job = cluster.create_job(job_spec());
    crate::reschedule::join(&mut cluster, "beta");
    cluster.first_node_verb(NodeVerb::Drain);
    let schedule = |cluster: &Cluster| cluster.state.nodes.get(NODE).unwrap().schedule.to_string();
    assert_eq!(schedule(&cluster), "draining");
    let next = cluster.create_job(job_spec());
    assert_eq!(cluster.job_state(next), JobState::Ready, "a draining node takes no new jobs");
    cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(schedule(&cluster), "drained");
}

#[test]
fn schedule_never_succeeds_and_resumes_from_its_retry() {
    let mut cluster = cluster();
    let every =
        JobSchedule::parse(None, Some("1m"), MissedPolicy::All, OverlapPolicy::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.create_job(JobSpec { schedule: Some(Box::new(every)), keep_ms: 100 * HOUR_MS, ..job_spec() });
    let after = |when| JobSpec { after: [JobId(of)].into_iter().collect(), when, ..job_spec() };
    let ask = |spec: JobSpec| Command::JobNew { request: Box::new(spec.into()), key: None };
    let (code, message) = cluster.submit_err(user("ann"), ask(after(DependencyCondition::AllOk)));
    assert_eq!((code, message.contains("never succeeds")), (Code::Invalid, true), "{message}");
    let last = cluster.create_job(after(DependencyCondition::AnyEnd));
    cluster.submit_ok(user("ann"), job_verb(of, JobVerb::Cancel));
    cluster.advance(HOUR_MS);
    assert_eq!(cluster.job_state(last), JobState::Assigned);
    cluster.submit_ok(user("ann"), job_verb(of, JobVerb::Retry));
    let due = |cluster: &Cluster| cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap().1.runs_ms.len();
    assert_eq!(due(&cluster), 0, "runs missed while cancelled are not made up");
    cluster.advance(120_000);
    assert_eq!(due(&cluster), 2);
}

#[test]
fn retried_input_counts_towards_the_owners_quota() {
    let mut cluster = cluster();
    let at_ms = Some(cluster.now_ms + HOUR_MS);
    let job_with_input = |cluster: &mut Cluster| {
        let job = cluster.create_job(JobSpec { input: InputMode::Open, at_ms, ..job_spec() });
        cluster.submit_ok(user("ann"), Command::JobInput { job: JobId(job), bytes: vec![0; 1 << 20], end: true });
        job
    };
    let first: Vec<u64> = (0..128).map(|_| job_with_input(&mut cluster)).collect();
    for job in &first {
        cluster.submit_ok(user("ann"), job_verb(*job, JobVerb::Cancel));
    }
    for _ in 0..127 {
        job_with_input(&mut cluster);
    }
    cluster.submit_ok(user("ann"), job_verb(first[127], JobVerb::Retry));
    let (code, message) = cluster.submit_err(user("ann"), job_verb(first[126], JobVerb::Retry));
    assert_eq!((code, message.contains("128.0 MiB to read")), (Code::NoSpace, true), "{message}");
}

#[test]
fn input_is_kept_in_order_until_success_within_bounds() {
    let mut cluster = cluster();
    let job = cluster.create_job(JobSpec { input: InputMode::Open, retries: 1, ..job_spec() });
    let write = |bytes: &[u8], end| Command::JobInput { job: JobId(job), bytes: bytes.to_vec(), end };
    cluster.submit_ok(user("ann"), write(b"one ", false));
    assert_eq!(cluster.submit_err(user("bob"), write(b"mine", false)).0, Code::Denied);
    cluster.submit_ok(user("ann"), write(b"two", true));
    let read = |cluster: &Cluster| {
        cluster.state.jobs.input(JobId(job)).map(|input| input.chunks_from(2).collect::<Vec<_>>().concat())
    };
    assert_eq!(read(&cluster).as_deref(), Some(&b"e two"[..]));
    assert_eq!(cluster.submit_err(user("ann"), write(b"three", false)).0, Code::Busy);
    assert_eq!(cluster.submit_ok(user("ann"), write(b"", true)), Reply::Unchanged);
    cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
    assert!(read(&cluster).is_some(), "the input is kept for the next attempt");
    cluster.advance(10_000);
    cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(read(&cluster), None);
    assert_eq!(cluster.submit_err(user("ann"), write(b"late", false)).0, Code::Busy);
    let none = cluster.create_job(job_spec());
    let (code, message) =
        cluster.submit_err(user("ann"), Command::JobInput { job: JobId(none), bytes: vec![1], end: false });
    assert_eq!((code, message.contains("in=open")), (Code::Invalid, true));
    let open = cluster.create_job(JobSpec { input: InputMode::Open, ..job_spec() });
    let input_of = |size| Command::JobInput { job: JobId(open), bytes: vec![0; size], end: false };
    cluster.submit_ok(user("ann"), input_of(1 << 20));
    assert_eq!(cluster.submit_err(user("ann"), input_of(1)).0, Code::NoSpace);
}

#[test]
fn only_its_owner_and_admins_change_a_job() {
    let mut cluster = cluster();
    let job = cluster.create_job(job_spec());
    let (code, message) = cluster.submit_err(user("bob"), job_verb(job, JobVerb::Cancel));
    assert_eq!((code, message.contains("which belongs to user 'ann'")), (Code::Denied, true), "{message}");
    cluster.submit_ok(user("root"), job_verb(job, JobVerb::Cancel));
    assert_eq!(
        cluster.submit_err(user("eve"), Command::JobNew { request: Box::new(job_spec().into()), key: None }).0,
        Code::Denied
    );
    let other = Command::JobReport { job: JobId(job), attempt: 1, report: started() };
    crate::reschedule::join(&mut cluster, "beta");
    let mut entry = cluster.entry(Principal::Agent, vec![other]);
    entry.id = blixard::engine::state::EntryId { node: NodeId(2), boot: 9, n: 1 };
    assert_eq!(cluster.apply(entry).unwrap_err().code, Code::Denied, "the job is not on the reporting node");
}

#[test]
fn job_key_lasts_a_day_and_while_the_job_is_unfinished() {
    let mut cluster = cluster();
    let keyed_job = |cluster: &Cluster, times: &str| {
        let at_ms = Some(cluster.now_ms + 40 * HOUR_MS);
        let request = JobRequest { times: times.to_owned(), ..JobSpec { at_ms, ..job_spec() }.into() };
        Command::JobNew { request: Box::new(request), key: Some("backup".to_owned()) }
    };
    let first = keyed_job(&cluster, "at=40h");
    let Reply::Created(id) = cluster.submit_ok(user("ann"), first) else { panic!() };
    for _ in 0..39 {
        cluster.advance(HOUR_MS);
        let again = keyed_job(&cluster, "at=40h");
        assert_eq!(cluster.submit_ok(user("ann"), again), Reply::Created(id), "the same attribute text");
    }
    // A client that reads the id back submits the same line with a different default input.
    let Command::JobNew { mut request, key } = keyed_job(&cluster, "at=40h") else { panic!() };
    request.spec.input = InputMode::Open;
    let explicit = Command::JobNew { request: request.clone(), key: key.clone() };
    assert_eq!(
        cluster.submit_err(user("ann"), explicit).0,
        Code::Exists,
        "an explicit in=open makes it a different command"
    );
    request.input_given = false;
    assert_eq!(cluster.submit_ok(user("ann"), Command::JobNew { request, key }), Reply::Created(id));
    let other = keyed_job(&cluster, "at=41h");
    assert_eq!(cluster.submit_err(user("ann"), other).0, Code::Exists);
    cluster.advance(HOUR_MS);
    cluster.job_report(id, ended(ExitKind::Code(0))).unwrap();
    cluster.advance(25 * HOUR_MS);
    let later = keyed_job(&cluster, "at=40h");
    assert_eq!(cluster.submit_ok(user("ann"), later), Reply::Created(id + 1));
}

fn queue_verb(name: &str, verb: QueueVerb) -> Command {
    Command::Queue { name: name.to_owned(), verb }
}

#[test]
fn queue_limits_pause_purge_and_dead_letter_retry() {
    let mut cluster = cluster();
    let of = |queue: &str| JobSpec { queue: queue.into(), ..job_spec() };
    let limits = QueueChanges { running_max: Some(Some(1)), waiting_max: Some(2), ..QueueChanges::default() };
    assert_eq!(cluster.submit_ok(user("root"), queue_verb("slow", QueueVerb::Set(limits))), Reply::Created(1));
    let jobs = [cluster.create_job(of("slow")), cluster.create_job(of("slow")), cluster.create_job(of("slow"))];
    let states = |cluster: &Cluster| jobs.map(|job| cluster.job_state(job));
    assert_eq!(states(&cluster), [JobState::Assigned, JobState::Ready, JobState::Ready], "one at a time");
    let reason = |cluster: &Cluster| cluster.state.explain_job(cluster.expect_job(jobs[1]));
    assert!(
        reason(&cluster).starts_with("its queue 'slow' is at running-max=1, with 1 running\n"),
        "{}",
        reason(&cluster)
    );
    let full = Command::JobNew { request: Box::new(of("slow").into()), key: None };
    let (code, message) = cluster.submit_err(user("ann"), full);
    assert_eq!((code, message.contains("'slow'")), (Code::NoSpace, true), "{message}");
    let other = cluster.create_job(of("fast"));
    assert_eq!(cluster.job_state(other), JobState::Assigned);
    cluster.submit_ok(user("root"), queue_verb("slow", QueueVerb::Pause));
    cluster.job_report(jobs[0], ended(ExitKind::Code(0))).unwrap();
    assert_eq!(states(&cluster), [JobState::Succeeded, JobState::Ready, JobState::Ready], "the queue is paused");
    assert!(reason(&cluster).starts_with("its queue 'slow' is paused\n"), "{}", reason(&cluster));
    assert_eq!(cluster.submit_err(user("ann"), queue_verb("slow", QueueVerb::Resume)).0, Code::Denied);
    cluster.submit_ok(user("root"), queue_verb("slow", QueueVerb::Resume));
    assert_eq!(states(&cluster)[1..], [JobState::Assigned, JobState::Ready]);
    cluster.submit_ok(user("root"), queue_verb("slow", QueueVerb::Purge));
    assert_eq!(states(&cluster)[1..], [JobState::Assigned, JobState::Cancelled], "active jobs are not purged");
    let dead = cluster.create_job(JobSpec { retries: 1, backoff_ms: 0, ..of("fast") });
    for _ in 0..2 {
        cluster.job_report(dead, ended(ExitKind::Code(1))).unwrap();
        cluster.advance(1);
    }
    assert_eq!(cluster.job_state(dead), JobState::Dead);
    let slow = cluster.create_job(JobSpec { retries: 1, backoff_ms: 0, ..of("fast") });
    for _ in 0..2 {
        cluster.job_report(slow, ended(ExitKind::TimedOut)).unwrap();
        cluster.advance(1);
    }
    assert_eq!(cluster.state.jobs.count_dead_letters("fast"), 2, "a job that always times out is a dead letter too");
    cluster.submit_ok(user("root"), queue_verb("fast", QueueVerb::Retry));
    assert_eq!((cluster.job_state(dead), cluster.job_state(slow)), (JobState::Assigned, JobState::Assigned));
    assert_eq!(cluster.state.jobs.count_dead_letters("fast"), 0);
}

#[test]
fn unused_queue_is_evicted_for_a_new_one() {
    let mut cluster = cluster();
    let of = |queue: String| JobSpec { queue: queue.into(), keep_ms: 0, ..job_spec() };
    cluster.submit_ok(
        user("root"),
        queue_verb("set", QueueVerb::Set(QueueChanges { weight: Some(2), ..Default::default() })),
    );
    for n in 0..QUEUES_MAX + 10 {
        let job = cluster.create_job(of(format!("branch-{n}")));
        cluster.job_report(job, ended(ExitKind::Code(0))).unwrap();
        cluster.advance(1);
    }
    let exists = |name: &str| cluster.state.queues.id_of(name).is_some();
    assert!(exists("set") && !exists("branch-0") && exists(&format!("branch-{QUEUES_MAX}")));
}

mod slow {
    use super::*;

    /// The queue has more jobs than one entry may change. The purge continues on its own, starts none of them
    /// meanwhile, and spares jobs submitted later.
    #[test]
    fn purge_of_a_large_queue_runs_to_completion() {
        const ARRAYS: u64 = 20;
        let mut cluster = cluster();
        cluster.submit_ok(user("root"), queue_verb("crowd", QueueVerb::Pause));
        let of_crowd = |count| JobSpec { queue: "crowd".into(), count, ..job_spec() };
        let arrays: Vec<u64> = (0..ARRAYS).map(|_| cluster.create_job(of_crowd(Some(1_000)))).collect();
        assert_eq!(cluster.state.queues.counts("crowd").0, 1_000 * ARRAYS);
        cluster.submit_ok(user("root"), queue_verb("crowd", QueueVerb::Purge));
        let left = cluster.state.queues.counts("crowd").0;
        assert!((1..1_000 * ARRAYS).contains(&left), "{left}");
        cluster.submit_ok(user("root"), queue_verb("crowd", QueueVerb::Resume));
        let later = cluster.create_job(of_crowd(None));
        for _ in 0..5 {
            assert_eq!(
                cluster.state.queues.counts("crowd").1,
                u64::from(cluster.job_state(later) == JobState::Assigned)
            );
            let due = cluster.state.next_due_ms().unwrap_or(cluster.now_ms);
            cluster.advance(due.saturating_sub(cluster.now_ms));
        }
        assert_eq!(cluster.state.queues.counts("crowd"), (0, 1));
        assert_eq!(cluster.job_state(later), JobState::Assigned);
        assert!(arrays.iter().all(|array| cluster.job_state(*array + 1_000) == JobState::Cancelled));
    }
}

#[test]
fn only_an_empty_queue_is_deleted_and_its_id_is_not_reused() {
    let mut cluster = cluster();
    let paused = queue_verb("night", QueueVerb::Pause);
    assert_eq!(cluster.submit_ok(user("root"), paused.clone()), Reply::Created(1));
    let job = cluster.create_job(JobSpec { queue: "night".into(), ..job_spec() });
    let delete = || queue_verb("night", QueueVerb::Delete);
    assert_eq!(cluster.submit_err(user("ann"), delete()).0, Code::Denied);
    let (code, message) = cluster.submit_err(user("root"), delete());
    assert_eq!((code, message.contains("it still has jobs (1,")), (Code::Busy, true), "{message}");
    cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Cancel));
    assert_eq!(cluster.submit_err(user("root"), delete()).0, Code::Busy, "its result is kept");
    cluster.submit_ok(user("ann"), job_verb(job, JobVerb::Delete));
    cluster.submit_ok(user("root"), delete());
    assert_eq!(cluster.state.queues.id_of("night"), None);
    assert_eq!(cluster.submit_err(user("root"), delete()).0, Code::NotFound);
    let job = cluster.create_job(JobSpec { queue: "night".into(), ..job_spec() });
    assert_eq!(cluster.job_state(job), JobState::Assigned, "the old settings are gone");
    assert_eq!(cluster.state.queues.id_of("night"), Some(2));
}

#[test]
fn rate_limited_queue_resumes_on_a_timer() {
    let mut cluster = cluster();
    let limits = QueueChanges { per_second: Some(Some(1)), ..QueueChanges::default() };
    cluster.submit_ok(user("root"), queue_verb("default", QueueVerb::Set(limits)));
    let jobs = [cluster.create_job(job_spec()), cluster.create_job(job_spec())];
    assert_eq!(jobs.map(|job| cluster.job_state(job)), [JobState::Assigned, JobState::Ready]);
    let due = cluster.state.next_due_ms().unwrap();
    assert!(due > cluster.now_ms && due <= cluster.now_ms + 1_000, "{due}");
    let reason = cluster.state.explain_job(cluster.expect_job(jobs[1]));
    assert!(reason.starts_with("its queue 'default' starts at most 1 jobs per second\n"), "{reason}");
    let wait = due - cluster.now_ms;
    cluster.advance(wait);
    assert_eq!(cluster.job_state(jobs[1]), JobState::Assigned);
}

#[test]
fn explain_names_the_reason_for_waiting() {
    let mut cluster = cluster();
    let limits = QueueChanges { per_user_max: Some(Some(1)), ..QueueChanges::default() };
    cluster.submit_ok(user("root"), queue_verb("fair", QueueVerb::Set(limits)));
    let fair = || JobSpec { queue: "fair".into(), ..job_spec() };
    cluster.create_job(fair());
    cluster.submit_ok(user("root"), Command::Routes { text: "queue=far -> nodes=beta".to_owned(), add: false });
    let far = JobSpec { queue: "far".into(), ..job_spec() };
    cluster.submit_ok(
        Principal::Agent,
        Command::NodeAdapters { adapters: vec!["process".to_owned(), "vm".to_owned()], broken: Vec::new() },
    );
    let beta = join(&mut cluster, "beta");
    submit_from(&mut cluster, beta, image("only-there")).unwrap();
    let boots =
        JobSpec { isolation: Isolation::Vm, image: Some("only-there".into()), memory_bytes: 96 << 20, ..job_spec() };
    let waits = [
        (fair(), "its queue 'fair' is at per-user-max=1, with 1 running for ann\n"),
        (far, "alpha is excluded by its route\n"),
        (boots, "alpha does not have the image only-there\n"),
    ];
    for (spec, expected) in waits {
        let job = cluster.create_job(spec);
        let reason = cluster.state.explain_job(cluster.expect_job(job));
        assert_eq!(cluster.job_state(job), JobState::Ready);
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn shared_job_needs_an_existing_vm() {
    let mut cluster = cluster();
    let adapters = vec!["process".to_owned(), "shared".to_owned()];
    cluster.submit_ok(Principal::Agent, Command::NodeAdapters { adapters, broken: Vec::new() });
    let cases = [
        (Isolation::Shared, None, Code::Invalid, "isolation=shared requires vm="),
        (Isolation::Process, Some(VmId(9)), Code::Invalid, "vm= requires isolation=shared"),
        (Isolation::Shared, Some(VmId(9)), Code::NotFound, "vm 9 was not found"),
    ];
    for (isolation, vm, code, expected) in cases {
        let request = Box::new(JobSpec { isolation, vm, ..job_spec() }.into());
        let (refused, message) = cluster.submit_err(user("ann"), Command::JobNew { request, key: None });
        assert!(refused == code && message.contains(expected), "{refused:?}: {message}");
    }
}

#[test]
fn job_exit_is_described_in_its_error() {
    let mut cluster = cluster();
    let cases = [
        (ExitKind::Code(3), "code 3", "it exited with code 3"),
        (ExitKind::Signal(11), "signal 11", "it was killed by signal 11"),
        (ExitKind::TimedOut, "timed out", "it exceeded its timeout"),
        (ExitKind::Ended, "ended", "it was stopped"),
    ];
    for (how, short, message) in cases {
        let job = cluster.create_job(job_spec());
        cluster.job_report(job, ended(how)).unwrap();
        assert_eq!((how.to_string().as_str(), cluster.expect_job(job).error.as_deref()), (short, Some(message)));
    }
}

#[test]
fn a_limit_fails_a_job_its_array_and_its_dependents_despite_exit_code_0() {
    for limit in [JobLimit::Memory, JobLimit::TempDir, JobLimit::WorkDir, JobLimit::Output, JobLimit::Saving] {
        let mut cluster = cluster();
        let array = cluster.create_job(JobSpec { count: Some(1), ..job_spec() });
        let dependent = cluster.create_job(JobSpec { after: [JobId(array)].into(), ..job_spec() });
        let retried = cluster.create_job(JobSpec { retries: 1, ..job_spec() });
        let report = JobReport::Ended { exit: JobExit { limit: Some(limit), ..exit(ExitKind::Code(0)) } };
        cluster.job_report(array + 1, report.clone()).unwrap();
        cluster.job_report(retried, report).unwrap();
        let states = [array + 1, array, dependent, retried].map(|job| cluster.job_state(job));
        assert_eq!(states, [JobState::Failed, JobState::Failed, JobState::Cancelled, JobState::Pending], "{limit:?}");
        assert!(cluster.expect_job(array + 1).error.is_some());
    }
}

#[test]
fn why_tells_a_job_that_is_too_large_from_one_that_must_wait() {
    let mut cluster = cluster();
    let mut lines = |cpus, memory_bytes| {
        let job = cluster.create_job(JobSpec { cpus, memory_bytes, ..job_spec() });
        let why = cluster.state.explain_job(cluster.expect_job(job));
        (why.starts_with("no node "), why.contains("alpha is too small"))
    };
    assert_eq!([lines(64, 64 << 20), lines(1, 1 << 40)], [(true, true); 2]);
    assert_eq!([lines(4, 64 << 20), lines(4, 64 << 20)], [(false, false); 2]);
}

#[test]
fn jobs_share_their_owners_name_after_a_snapshot_too() {
    let mut cluster = cluster();
    cluster.create_job(job_spec());
    cluster.create_job(job_spec());
    let loaded = blixard::engine::state::State::decode(&cluster.state.encode()).unwrap();
    for state in [&cluster.state, &loaded] {
        let owners: Vec<_> = state.jobs.iter().map(|job| &job.owner).collect();
        assert!(std::sync::Arc::ptr_eq(owners[0], owners[1]));
    }
}
