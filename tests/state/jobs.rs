//! Jobs: the whole table, dependencies, times, turns, room, input.

use super::cluster::{Cluster, NODE, image, node_up, node_verb, user};
use super::moves::{by, join};
use super::table::{Cells, columns, job_sections, rows};
use super::transitions::errno;
use blixard::engine::state::job::schedule::{Due, Missed, Overlap, Schedule};
use blixard::engine::state::queue::dispatch::QUEUES_MAX;
use blixard::engine::state::{
    By, Command, Conditions, ExitHow, Input, Isolation, Job, JobAsk, JobExit, JobId, JobReport, JobSpec, JobState,
    JobVerb, NodeChanges, NodeId, NodeVerb, OnLost, QueueChanges, QueueVerb, Reply, Role, State, VmId, VmReport,
    VmSpec, VmVerb, When,
};
use blixard::text::{Code, Refusal};

const HOUR_MS: u64 = 3_600_000;

pub fn job_spec() -> JobSpec {
    JobSpec { argv: JobSpec::shell("true"), memory_bytes: 64 << 20, ..JobSpec::default() }
}

pub fn job_verb(job: u64, verb: JobVerb) -> Command {
    Command::Job { job: JobId(job), verb, conditions: Conditions::default() }
}

pub fn exit(how: ExitHow) -> JobExit {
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
    }
}

pub fn ended(how: ExitHow) -> JobReport {
    JobReport::Ended { exit: exit(how) }
}

/// One node of four CPUs that can run processes.
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.done(By::Agent, Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() });
    cluster
}

impl Cluster {
    pub fn job(&mut self, spec: JobSpec) -> u64 {
        match self.done(user("ann"), Command::JobNew { ask: Box::new(spec.into()), key: None }) {
            Reply::Created(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub fn job_is(&self, job: u64) -> &Job {
        self.state.job(JobId(job)).unwrap()
    }

    pub fn in_state(&self, job: u64) -> JobState {
        self.job_is(job).state
    }

    pub fn job_report(&mut self, job: u64, report: JobReport) -> Result<Reply, Refusal> {
        let attempt = self.state.job(JobId(job)).map_or(0, |job| job.attempt);
        self.one(By::Agent, Command::JobReport { job: JobId(job), attempt, report })
    }

    pub fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.done(By::Agent, Command::JobsDue);
    }

    fn schedule(&mut self, verb: NodeVerb) {
        self.done(user("root"), node_verb(1, verb));
    }
}

pub fn started() -> JobReport {
    JobReport::Started { pid: 7, adapter: "process".to_owned() }
}

fn row_of(job: &Job) -> String {
    format!("{}{}", job.state, if job.active() && job.ending.is_some() { "!" } else { "" })
}

/// What a column does; None: it is no command about the job.
fn act(cluster: &mut Cluster, job: u64, column: &str) -> Option<Result<Reply, Refusal>> {
    let refused = |may_retry| JobReport::Refused { sentence: "no such program".to_owned(), may_retry };
    let lost = JobReport::Lost { sentence: "nothing of it is there".to_owned() };
    Some(match column {
        "go" => cluster.one(user("ann"), job_verb(job, JobVerb::Go)),
        "cancel" => cluster.one(user("ann"), job_verb(job, JobVerb::Cancel)),
        "retry" => cluster.one(user("ann"), job_verb(job, JobVerb::Retry)),
        "delete" => cluster.one(user("ann"), job_verb(job, JobVerb::Delete)),
        "started" => cluster.job_report(job, started()),
        "code-0" => cluster.job_report(job, ended(ExitHow::Code(0))),
        "code-1" => cluster.job_report(job, ended(ExitHow::Code(1))),
        "timed-out" => cluster.job_report(job, ended(ExitHow::TimedOut)),
        "ended" => cluster.job_report(job, ended(ExitHow::Ended)),
        "refused" => cluster.job_report(job, refused(true)),
        "refused-for-good" => cluster.job_report(job, refused(false)),
        "returned" => cluster.job_report(job, JobReport::Returned { sentence: "no room on the disk".to_owned() }),
        "lost" => cluster.job_report(job, lost),
        "pause" => {
            cluster.pass(10_000);
            return None;
        }
        "deadline" => {
            cluster.pass(HOUR_MS);
            return None;
        }
        "keep" => {
            cluster.pass(25 * HOUR_MS);
            return None;
        }
        "cordon" => {
            cluster.schedule(NodeVerb::Cordon);
            return None;
        }
        other => panic!("what is {other}?"),
    })
}

fn way(row: &str) -> &'static [&'static str] {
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
        other => panic!("how does one get to {other}?"),
    }
}

fn at(row: &str, spec: JobSpec) -> (Cluster, u64) {
    let mut cluster = cluster();
    let job = cluster.job(spec);
    for column in way(row) {
        if let Some(Err(refusal)) = act(&mut cluster, job, column) {
            panic!("on the way to {row}: {column}: {refusal}");
        }
    }
    assert_eq!(row_of(cluster.job_is(job)), row);
    (cluster, job)
}

/// What a column leads to, as the table has it.
fn seen(cluster: &mut Cluster, job: u64, column: &str) -> String {
    let version = cluster.job_is(job).version;
    // So that one that becomes ready is seen to be: a node that takes it would make it assigned at once.
    cluster.schedule(NodeVerb::Cordon);
    let outcome = act(cluster, job, column);
    match (outcome, cluster.state.job(JobId(job))) {
        (Some(Err(refusal)), _) => errno(refusal.code).to_owned(),
        (Some(Ok(Reply::Done)) | None, None) => "gone".to_owned(),
        (Some(Ok(Reply::Unchanged)) | None, Some(job)) if job.version == version => "=".to_owned(),
        (Some(Ok(Reply::Done)) | None, Some(job)) if job.version > version => row_of(job),
        (outcome, job) => panic!("{column}: {outcome:?} {job:?}"),
    }
}

fn with(retries: u32, on_lost: OnLost, column: &str) -> JobSpec {
    let deadline_ms = (column == "deadline").then_some(super::cluster::BEGIN_MS + HOUR_MS);
    // `go` is about what it reads.
    JobSpec {
        retries,
        on_lost,
        deadline_ms,
        input: if column == "go" { Input::Open } else { Input::None },
        ..job_spec()
    }
}

fn walk(cells: &Cells, retries: u32, on_lost: OnLost, way: &[&str]) {
    for ((row, column), cell) in cells.iter().filter(|((_, column), _)| column != "settled") {
        let (mut cluster, job) = at(row, with(retries, on_lost, column));
        for step in way {
            act(&mut cluster, job, step);
        }
        let seen = seen(&mut cluster, job, column);
        // A retry of what waits for nothing goes on at once.
        let seen = if column == "retry" && seen == "ready" { "pending" } else { &seen };
        assert_eq!(seen, *cell, "{column} on {row}");
    }
}

#[test]
fn every_state_of_a_job_and_verb_report_and_time_is_as_in_the_table() {
    let sections = job_sections();
    for section in ["verbs", "reports", "time"] {
        walk(&sections[section], 1, OnLost::Retry, &[]);
    }
}

#[test]
fn the_last_try_and_at_most_once_are_as_in_the_table() {
    let sections = job_sections();
    for ((row, column), cell) in &sections["last"] {
        let mut cluster = cluster();
        let job = cluster.job(with(1, OnLost::Retry, column));
        for step in ["code-1", "pause"] {
            act(&mut cluster, job, step);
        }
        if row == "running" {
            act(&mut cluster, job, "started");
        }
        assert_eq!(cluster.job_is(job).attempt, 2);
        assert_eq!(seen(&mut cluster, job, column), *cell, "{column} on {row}, the last try");
    }
    walk(&sections["once"], 0, OnLost::Fail, &[]);
}

#[test]
fn the_jobs_table_is_whole() {
    let sections = job_sections();
    let names: Vec<_> = sections.keys().map(String::as_str).collect();
    assert_eq!(names, ["last", "once", "reports", "time", "verbs"]);
    for (name, cells) in &sections {
        assert_eq!(cells.len(), rows(cells).len() * columns(cells).len(), "{name} has a cell for each pair");
    }
    for section in ["reports", "time"] {
        assert_eq!(rows(&sections[section]), rows(&sections["verbs"]));
    }
    // Every state, verb and report is in it: a new one does not compile here.
    let states = |state: JobState| match state {
        JobState::Pending | JobState::Ready | JobState::Assigned | JobState::Running | JobState::Succeeded => {}
        JobState::Failed | JobState::Cancelled | JobState::TimedOut | JobState::Dead => {}
    };
    JobState::ALL.iter().copied().for_each(states);
    assert_eq!(rows(&sections["verbs"]).len(), JobState::ALL.len() + 2);
    let verbs = |verb: JobVerb| match verb {
        JobVerb::Go | JobVerb::Cancel | JobVerb::Retry | JobVerb::Delete => {}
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
fn one_that_waits_begins_when_the_last_of_those_has_succeeded() {
    let mut cluster = cluster();
    let first = [cluster.job(job_spec()), cluster.job(job_spec())];
    let last = cluster.job(JobSpec { after: first.map(JobId).into(), ..job_spec() });
    assert_eq!(cluster.in_state(last), JobState::Pending);
    cluster.job_report(first[1], ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.in_state(last), JobState::Pending);
    cluster.job_report(first[0], ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.in_state(last), JobState::Assigned);
    // All have ended already.
    let after = cluster.job(JobSpec { after: [JobId(first[0])].into(), ..job_spec() });
    assert_eq!(cluster.in_state(after), JobState::Assigned);
}

#[test]
fn one_that_waits_for_success_in_vain_is_cancelled_and_says_why() {
    let mut cluster = cluster();
    let first = cluster.job(job_spec());
    let wants = |when| JobSpec { after: [JobId(first)].into(), when, ..job_spec() };
    let (strict, lenient) = (cluster.job(wants(When::AllOk)), cluster.job(wants(When::AnyEnd)));
    let third = cluster.job(JobSpec { after: [JobId(strict)].into(), ..job_spec() });
    cluster.job_report(first, ended(ExitHow::Code(1))).unwrap();
    assert_eq!(cluster.in_state(strict), JobState::Cancelled);
    assert!(
        cluster.job_is(strict).error.as_deref().unwrap().starts_with("job 1, for which it waited, did not succeed")
    );
    assert_eq!(cluster.in_state(lenient), JobState::Assigned);
    assert_eq!(cluster.in_state(third), JobState::Cancelled, "and so on along the chain, at once");
    // The first has ended already.
    let (strict, lenient) = (cluster.job(wants(When::AllOk)), cluster.job(wants(When::AnyEnd)));
    assert_eq!((cluster.in_state(strict), cluster.in_state(lenient)), (JobState::Cancelled, JobState::Assigned));
}

#[test]
fn one_that_is_not_there_can_t_be_waited_for_so_that_there_are_no_circles() {
    let mut cluster = cluster();
    let own = JobSpec { after: [JobId(1)].into(), ..job_spec() };
    let (code, sentence) = cluster.refused(user("ann"), Command::JobNew { ask: Box::new(own.into()), key: None });
    assert_eq!((code, &*sentence), (Code::NotFound, "job 1 was not found, so that none can be after it"));
    assert!(!cluster.state.job_was_there(JobId(1)));
}

#[test]
fn what_a_schedule_finds_no_room_for_is_made_when_there_is_some() {
    let mut cluster = cluster();
    let changes = QueueChanges { waiting_max: Some(1), ..QueueChanges::default() };
    cluster.done(user("root"), queue_verb("night", QueueVerb::Set(changes)));
    cluster.done(user("root"), queue_verb("night", QueueVerb::Pause));
    let spec = JobSpec { queue: "night".into(), ..job_spec() };
    let every = Schedule::parse(None, Some("1h"), Missed::Once, Overlap::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.job(JobSpec { schedule: Some(Box::new(every)), ..spec.clone() });
    let waits = cluster.job(spec);
    let says = |cluster: &mut Cluster| {
        let (version, due) = cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap();
        let Due { runs_ms, done_ms, next_ms } = due;
        cluster.done(By::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms });
        (cluster.state.jobs().filter(|job| job.run_of.is_some()).count(), cluster.state.scheduled().next().unwrap().0)
    };
    cluster.pass(HOUR_MS);
    let now_ms = cluster.now_ms;
    assert_eq!(says(&mut cluster), (0, now_ms + 30_000));
    assert!(cluster.job_is(of).error.as_deref().unwrap().starts_with("it can't make a job yet: no capacity"));
    cluster.done(user("ann"), job_verb(waits, JobVerb::Cancel));
    cluster.pass(30_000);
    assert_eq!(says(&mut cluster), (1, now_ms + HOUR_MS));
    assert_eq!(cluster.job_is(of).error, None);
}

#[test]
fn a_schedule_goes_by_the_clusters_time_and_stops_with_its_user() {
    let mut cluster = cluster();
    let every = Schedule::parse(None, Some("1m"), Missed::Once, Overlap::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.job(JobSpec { schedule: Some(Box::new(every)), ..job_spec() });
    let says = |cluster: &mut Cluster, ahead_ms: u64| {
        let (version, due) = cluster.state.runs_due(JobId(of), cluster.now_ms + ahead_ms).unwrap();
        let Due { runs_ms, done_ms, next_ms } = due;
        cluster.done(By::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms })
    };
    let jobs = |cluster: &Cluster| cluster.state.jobs().count();
    assert_eq!((says(&mut cluster, HOUR_MS), jobs(&cluster)), (Reply::Unchanged, 1), "one clock is an hour ahead");
    cluster.pass(60_000);
    assert_eq!((says(&mut cluster, 0), jobs(&cluster)), (Reply::Done, 2));
    // Each goes by the rules that hold when it is made.
    let rules = |text: &str| Command::Routes { text: text.to_owned(), add: false };
    for (rule, made) in [("user=ann -> reject='not now'", 2), ("user=ann -> queue=night", 3), ("", 4)] {
        cluster.done(user("root"), rules(rule));
        cluster.pass(60_000);
        assert_eq!((says(&mut cluster, 0), jobs(&cluster)), (Reply::Done, made), "{rule}");
    }
    let queues: Vec<_> = cluster.state.jobs().map(|job| job.spec.queue.to_string()).collect();
    assert_eq!(queues, ["default", "default", "night", "default"]);
    assert!(cluster.job_is(of).events().any(|event| event.to_string().contains("not now")));
    cluster.done(user("root"), Command::UserDelete { name: "ann".to_owned() });
    cluster.pass(60_000);
    assert_eq!((says(&mut cluster, 0), jobs(&cluster)), (Reply::Done, 4), "nobody may do it any more");
    assert!(cluster.job_is(of).events().last().unwrap().to_string().contains("no permission: user 'ann'"));
}

#[test]
fn one_whose_vm_is_gone_has_failed() {
    let mut cluster = cluster();
    cluster.done(By::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.vm(VmSpec::default());
    let spec = JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() };
    let ask = Command::JobNew { ask: Box::new(spec.into()), key: None };
    let Reply::Created(job) = cluster.done(user("root"), ask) else { panic!() };
    assert_eq!(cluster.in_state(job), JobState::Ready);
    cluster.verb(vm, VmVerb::Delete).unwrap();
    assert_eq!(cluster.in_state(job), JobState::Failed);
    assert!(cluster.job_is(job).error.as_deref().unwrap().contains("is gone"));
}

#[test]
fn who_may_not_use_the_vm_any_more_runs_nothing_there() {
    let mut cluster = cluster();
    cluster.done(By::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.running(super::cluster::spec());
    let is = |role| Command::UserSet { name: "ann".to_owned(), role, uid: Some(1) };
    cluster.done(user("root"), is(Role::Admin));
    let job = cluster.job(JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() });
    assert_eq!(cluster.in_state(job), JobState::Ready, "the guest does not answer yet");
    cluster.done(user("root"), is(Role::Operator));
    cluster.report(vm, VmReport::GuestReady).unwrap();
    assert_eq!(cluster.in_state(job), JobState::Failed);
    assert!(cluster.job_is(job).error.as_deref().unwrap().contains("'ann' may not use vm 1 any more"));
}

#[test]
fn of_who_is_no_user_any_more_nothing_begins() {
    let mut cluster = cluster();
    cluster.done(user("root"), queue_verb("default", QueueVerb::Pause));
    let job = cluster.job(job_spec());
    cluster.done(user("root"), Command::UserDelete { name: "ann".to_owned() });
    assert_eq!(cluster.in_state(job), JobState::Ready);
    cluster.done(user("root"), queue_verb("default", QueueVerb::Resume));
    assert_eq!(cluster.in_state(job), JobState::Failed);
    assert!(cluster.job_is(job).error.as_deref().unwrap().contains("user 'ann', whose job it is"));
}

#[test]
fn one_whose_vm_is_paused_begins_when_that_goes_on() {
    let mut cluster = cluster();
    cluster.done(By::Agent, Command::NodeAdapters { adapters: vec!["shared".to_owned()], broken: Vec::new() });
    let vm = cluster.running(super::cluster::spec());
    cluster.report(vm, VmReport::GuestReady).unwrap();
    cluster.verb(vm, VmVerb::Pause).unwrap();
    cluster.report(vm, VmReport::Paused).unwrap();
    let spec = JobSpec { vm: Some(VmId(vm)), isolation: Isolation::Shared, ..job_spec() };
    let ask = Command::JobNew { ask: Box::new(spec.into()), key: None };
    let Reply::Created(job) = cluster.done(user("root"), ask) else { panic!() };
    assert_eq!(cluster.in_state(job), JobState::Ready);
    cluster.verb(vm, VmVerb::Resume).unwrap();
    cluster.report(vm, VmReport::Resumed).unwrap();
    assert_eq!(cluster.in_state(job), JobState::Assigned);
}

#[test]
fn a_thousand_that_wait_for_one_are_told_in_portions() {
    let mut cluster = cluster();
    cluster.schedule(NodeVerb::Cordon);
    let first = cluster.job(job_spec());
    let waits = JobSpec { after: [JobId(first)].into(), ..job_spec() };
    let many = (0..1_000).map(|_| Command::JobNew { ask: Box::new(waits.clone().into()), key: None }).collect();
    cluster.all(user("ann"), many).unwrap();
    cluster.done(user("ann"), job_verb(first, JobVerb::Cancel));
    let (code, _) = cluster.refused(user("ann"), job_verb(first, JobVerb::Delete));
    assert_eq!(code, Code::Busy, "not before all know how it has ended");
    let pending = |state: &State| state.jobs().filter(|job| job.state == JobState::Pending).count();
    assert!((1..1_000).contains(&pending(&cluster.state)));
    while cluster.state.next_due_ms().is_some_and(|due| due <= cluster.now_ms) {
        cluster.done(By::Agent, Command::JobsDue);
    }
    assert_eq!(pending(&cluster.state), 0);
    cluster.done(user("ann"), job_verb(first, JobVerb::Delete));
}

#[test]
fn the_pause_before_a_retry_doubles_and_is_not_the_same_for_all() {
    let mut cluster = cluster();
    let job = cluster.job(JobSpec { retries: 20, backoff_ms: 1_000, ..job_spec() });
    let mut pauses = Vec::new();
    for nth in 0..12 {
        cluster.job_report(job, ended(ExitHow::Code(1))).unwrap();
        let until = cluster.job_is(job).not_before_ms.unwrap();
        let (pause, least) = (until - cluster.now_ms, (1_000_u64 << nth).min(600_000));
        assert!((least..=least + least / 4).contains(&pause), "{nth}: {pause}");
        pauses.push(pause - least);
        cluster.pass(pause - 1);
        assert_eq!(cluster.in_state(job), JobState::Pending);
        cluster.pass(1);
        assert_eq!(cluster.in_state(job), JobState::Assigned);
    }
    pauses.sort_unstable();
    pauses.dedup();
    assert!(pauses.len() > 6, "{pauses:?}");
}

#[test]
fn one_that_is_tried_again_waits_for_its_time_and_for_those_that_have_not_ended() {
    let mut cluster = cluster();
    let first = cluster.job(job_spec());
    let at_ms = Some(super::cluster::BEGIN_MS + HOUR_MS);
    let early = cluster.job(JobSpec { at_ms, ..job_spec() });
    let after = cluster.job(JobSpec { after: [JobId(first)].into(), ..job_spec() });
    for job in [early, after] {
        cluster.done(user("ann"), job_verb(job, JobVerb::Cancel));
        cluster.done(user("ann"), job_verb(job, JobVerb::Retry));
        assert_eq!(cluster.in_state(job), JobState::Pending);
    }
    cluster.pass(HOUR_MS);
    assert_eq!((cluster.in_state(early), cluster.in_state(after)), (JobState::Assigned, JobState::Pending));
    cluster.job_report(first, ended(ExitHow::Code(1))).unwrap();
    assert_eq!(cluster.in_state(after), JobState::Cancelled, "the other one did not succeed");
    // That is over, and whoever tries it again knows.
    cluster.done(user("ann"), job_verb(after, JobVerb::Retry));
    assert_eq!(cluster.in_state(after), JobState::Assigned);
}

#[test]
fn a_chain_is_tried_again_from_its_beginning() {
    let mut cluster = cluster();
    let first = cluster.job(job_spec());
    let second = cluster.job(JobSpec { after: [JobId(first)].into(), ..job_spec() });
    let third = cluster.job(JobSpec { after: [JobId(second)].into(), ..job_spec() });
    cluster.job_report(first, ended(ExitHow::Code(1))).unwrap();
    assert_eq!(cluster.in_state(third), JobState::Cancelled);
    let (code, sentence) = cluster.refused(user("ann"), job_verb(third, JobVerb::Retry));
    assert_eq!(code, Code::Busy);
    assert!(sentence.contains(&format!("job {second}, which it comes after, was cancelled before it began")));
    for job in [first, second, third] {
        cluster.done(user("ann"), job_verb(job, JobVerb::Retry));
    }
    assert_eq!(cluster.in_state(third), JobState::Pending);
    for job in [first, second, third] {
        cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
    }
    assert_eq!(cluster.in_state(third), JobState::Succeeded);
}

#[test]
fn each_run_of_a_schedule_knows_for_when_it_is_and_holds_back_the_next() {
    let mut cluster = cluster();
    let every = Schedule::parse(None, Some("1h"), Missed::All, Overlap::No, cluster.now_ms).unwrap().unwrap();
    let of = cluster.job(JobSpec { schedule: Some(Box::new(every)), ..job_spec() });
    let begin_ms = cluster.now_ms;
    cluster.pass(3 * HOUR_MS);
    for nth in 1..=3 {
        let (version, Due { runs_ms, done_ms, next_ms }) = cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap();
        cluster.done(By::Agent, Command::JobRuns { job: JobId(of), version, runs_ms, done_ms, next_ms });
        let run = cluster.job_is(of + nth).clone();
        assert_eq!((run.run_of, run.run_for_ms), (Some(JobId(of)), Some(begin_ms + nth * HOUR_MS)));
        let is_due = nth < 3;
        assert_eq!(cluster.state.held_by(cluster.job_is(of)), is_due.then_some(run.id));
        cluster.job_report(run.id.0, ended(ExitHow::Code(0))).unwrap();
        assert_eq!(cluster.state.held_by(cluster.job_is(of)), None);
    }
}

#[test]
fn the_key_of_a_schedule_that_was_removed_makes_another_one() {
    let mut cluster = cluster();
    let every = Schedule::parse(None, Some("1h"), Missed::All, Overlap::No, cluster.now_ms).unwrap().unwrap();
    let nightly = JobSpec { schedule: Some(Box::new(every)), ..job_spec() };
    let ask = |spec: &JobSpec| Command::JobNew { ask: Box::new(spec.clone().into()), key: Some("k".to_owned()) };
    let first = cluster.done(user("ann"), ask(&nightly));
    assert_eq!(cluster.done(user("ann"), ask(&nightly)), first);
    let Reply::Created(id) = first else { panic!("{first:?}") };
    cluster.done(user("ann"), job_verb(id, JobVerb::Cancel));
    assert_eq!(cluster.done(user("ann"), ask(&nightly)), first, "it can be tried again");
    cluster.done(user("ann"), job_verb(id, JobVerb::Delete));
    let second = cluster.done(user("ann"), ask(&nightly));
    assert_ne!(second, first);
    assert_eq!(cluster.done(user("ann"), ask(&nightly)), second);
}

#[test]
fn the_higher_priority_goes_first_and_then_the_lower_number() {
    let mut cluster = cluster();
    cluster.schedule(NodeVerb::Cordon);
    let wants = |priority, cpus| JobSpec { priority, cpus, ..job_spec() };
    let jobs: Vec<u64> =
        [(5, 1), (5, 1), (9, 4), (5, 1), (0, 1)].map(|(priority, cpus)| cluster.job(wants(priority, cpus))).into();
    cluster.schedule(NodeVerb::Undrain);
    let assigned = |cluster: &Cluster| -> Vec<u64> {
        jobs.iter().copied().filter(|job| cluster.in_state(*job) == JobState::Assigned).collect()
    };
    assert_eq!(assigned(&cluster), [jobs[2]], "its four CPUs are all");
    cluster.job_report(jobs[2], ended(ExitHow::Code(0))).unwrap();
    assert_eq!(assigned(&cluster), [jobs[0], jobs[1], jobs[3], jobs[4]]);
}

#[test]
fn a_node_has_as_many_cpus_for_jobs_as_its_ratio_makes_of_them() {
    let mut cluster = cluster();
    let jobs: Vec<u64> = (0..9).map(|_| cluster.job(JobSpec { cpus: 1, ..job_spec() })).collect();
    let assigned = |cluster: &Cluster| jobs.iter().filter(|job| cluster.in_state(**job) == JobState::Assigned).count();
    assert_eq!(assigned(&cluster), 4, "there are four");
    let changes = NodeChanges { cpus_percent: Some(200), ..NodeChanges::default() };
    cluster.done(user("root"), Command::NodeSet { node: NodeId(1), changes, conditions: Conditions::default() });
    assert_eq!(assigned(&cluster), 8);
}

#[test]
fn those_behind_hundreds_for_which_there_is_no_room_are_reached() {
    let mut cluster = cluster();
    let wants = JobSpec { need: ["gpu".to_owned()].into(), priority: 9, ..job_spec() };
    let many = (0..600).map(|_| Command::JobNew { ask: Box::new(wants.clone().into()), key: None }).collect();
    cluster.all(user("ann"), many).unwrap();
    let last = cluster.job(job_spec());
    for _ in 0..4 {
        cluster.done(By::Agent, Command::JobsDue);
    }
    assert_eq!(cluster.in_state(last), JobState::Assigned);
}

#[test]
fn jobs_take_memory_as_machines_do_and_give_it_back() {
    let mut cluster = cluster();
    let half = JobSpec { memory_bytes: (2 << 30) - (64 << 20), ..job_spec() };
    let (first, second) = (cluster.job(half.clone()), cluster.job(half.clone()));
    let third = cluster.job(half);
    assert_eq!(cluster.in_state(third), JobState::Ready);
    let why = cluster.state.explain_job(cluster.job_is(third));
    assert_eq!(why, "it wants 2G of memory for itself and its folder, and alpha has 32M left\n");
    let vm = cluster.vm(super::cluster::spec());
    assert_eq!(cluster.verb(vm, blixard::engine::state::VmVerb::Start).unwrap_err().code, Code::NoSpace);
    cluster.job_report(first, ended(ExitHow::Code(0))).unwrap();
    cluster.job_report(second, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.in_state(third), JobState::Assigned);
    cluster.verb(vm, blixard::engine::state::VmVerb::Start).unwrap();
}

#[test]
fn a_lost_node_s_jobs_begin_elsewhere_or_have_failed_and_it_can_say_no_more() {
    let mut cluster = cluster();
    let (again, once) = (cluster.job(job_spec()), cluster.job(JobSpec { on_lost: OnLost::Fail, ..job_spec() }));
    cluster.done(By::Agent, node_up("boot-2"));
    assert_eq!((cluster.in_state(again), cluster.in_state(once)), (JobState::Pending, JobState::Failed));
    assert_eq!(cluster.job_report(once, ended(ExitHow::Code(0))), Ok(Reply::Unchanged));
    assert_eq!(cluster.in_state(once), JobState::Failed);
    cluster.pass(10_000);
    let stale = Command::JobReport { job: JobId(again), attempt: 1, report: ended(ExitHow::Code(0)) };
    assert_eq!(cluster.refused(By::Agent, stale).0, Code::Stale);
    assert_eq!((cluster.in_state(again), cluster.job_is(again).attempt), (JobState::Assigned, 2));
    for loss in 0..=10 {
        cluster.job_report(again, JobReport::Lost { sentence: format!("loss {loss}") }).unwrap();
        cluster.pass(HOUR_MS);
    }
    assert_eq!(cluster.in_state(again), JobState::Dead, "not for ever");
}

#[test]
fn a_node_is_drained_when_its_jobs_have_ended() {
    let mut cluster = cluster();
    let job = cluster.job(job_spec());
    super::moves::join(&mut cluster, "beta");
    cluster.schedule(NodeVerb::Drain);
    let schedule = |cluster: &Cluster| cluster.state.node(NODE).unwrap().schedule.to_string();
    assert_eq!(schedule(&cluster), "draining");
    let next = cluster.job(job_spec());
    assert_eq!(cluster.in_state(next), JobState::Ready, "it takes no more");
    cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(schedule(&cluster), "drained");
}

#[test]
fn a_schedule_that_is_begun_again_goes_on_from_then_and_none_waits_for_its_success() {
    let mut cluster = cluster();
    let every = Schedule::parse(None, Some("1m"), Missed::All, Overlap::Yes, cluster.now_ms).unwrap().unwrap();
    let of = cluster.job(JobSpec { schedule: Some(Box::new(every)), keep_ms: 100 * HOUR_MS, ..job_spec() });
    let after = |when| JobSpec { after: [JobId(of)].into_iter().collect(), when, ..job_spec() };
    let ask = |spec: JobSpec| Command::JobNew { ask: Box::new(spec.into()), key: None };
    let (code, sentence) = cluster.refused(user("ann"), ask(after(When::AllOk)));
    assert_eq!((code, sentence.contains("never succeeds")), (Code::Invalid, true), "{sentence}");
    let last = cluster.job(after(When::AnyEnd));
    cluster.done(user("ann"), job_verb(of, JobVerb::Cancel));
    cluster.pass(HOUR_MS);
    assert_eq!(cluster.in_state(last), JobState::Assigned);
    cluster.done(user("ann"), job_verb(of, JobVerb::Retry));
    let due = |cluster: &Cluster| cluster.state.runs_due(JobId(of), cluster.now_ms).unwrap().1.runs_ms.len();
    assert_eq!(due(&cluster), 0, "nothing of that hour is made up for");
    cluster.pass(120_000);
    assert_eq!(due(&cluster), 2);
}

#[test]
fn what_is_tried_again_has_its_input_in_its_owners_share() {
    let mut cluster = cluster();
    let at_ms = Some(cluster.now_ms + HOUR_MS);
    let give = |cluster: &mut Cluster| {
        let job = cluster.job(JobSpec { input: Input::Open, at_ms, ..job_spec() });
        cluster.done(user("ann"), Command::JobInput { job: JobId(job), bytes: vec![0; 1 << 20], end: true });
        job
    };
    let first: Vec<u64> = (0..128).map(|_| give(&mut cluster)).collect();
    for job in &first {
        cluster.done(user("ann"), job_verb(*job, JobVerb::Cancel));
    }
    for _ in 0..127 {
        give(&mut cluster);
    }
    cluster.done(user("ann"), job_verb(first[127], JobVerb::Retry));
    let (code, sentence) = cluster.refused(user("ann"), job_verb(first[126], JobVerb::Retry));
    assert_eq!((code, sentence.contains("128.0 MiB to read")), (Code::NoSpace, true), "{sentence}");
}

#[test]
fn input_is_kept_in_order_until_success_within_bounds() {
    let mut cluster = cluster();
    let job = cluster.job(JobSpec { input: Input::Open, retries: 1, ..job_spec() });
    let write = |bytes: &[u8], end| Command::JobInput { job: JobId(job), bytes: bytes.to_vec(), end };
    cluster.done(user("ann"), write(b"one ", false));
    assert_eq!(cluster.refused(user("bob"), write(b"mine", false)).0, Code::Denied);
    cluster.done(user("ann"), write(b"two", true));
    let read = |cluster: &Cluster| {
        cluster.state.job_input(JobId(job)).map(|input| input.after(2).collect::<Vec<_>>().concat())
    };
    assert_eq!(read(&cluster).as_deref(), Some(&b"e two"[..]));
    assert_eq!(cluster.refused(user("ann"), write(b"three", false)).0, Code::Busy);
    assert_eq!(cluster.done(user("ann"), write(b"", true)), Reply::Unchanged);
    cluster.job_report(job, ended(ExitHow::Code(1))).unwrap();
    assert!(read(&cluster).is_some(), "the next try reads it, too");
    cluster.pass(10_000);
    cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(read(&cluster), None);
    assert_eq!(cluster.refused(user("ann"), write(b"late", false)).0, Code::Busy);
    let none = cluster.job(job_spec());
    let (code, sentence) =
        cluster.refused(user("ann"), Command::JobInput { job: JobId(none), bytes: vec![1], end: false });
    assert_eq!((code, sentence.contains("in=open")), (Code::Invalid, true));
    let open = cluster.job(JobSpec { input: Input::Open, ..job_spec() });
    let much = |size| Command::JobInput { job: JobId(open), bytes: vec![0; size], end: false };
    cluster.done(user("ann"), much(1 << 20));
    assert_eq!(cluster.refused(user("ann"), much(1)).0, Code::NoSpace);
}

#[test]
fn only_its_owner_and_admins_change_a_job() {
    let mut cluster = cluster();
    let job = cluster.job(job_spec());
    let (code, sentence) = cluster.refused(user("bob"), job_verb(job, JobVerb::Cancel));
    assert_eq!((code, sentence.contains("which is user 'ann's")), (Code::Denied, true), "{sentence}");
    cluster.done(user("root"), job_verb(job, JobVerb::Cancel));
    assert_eq!(
        cluster.refused(user("eve"), Command::JobNew { ask: Box::new(job_spec().into()), key: None }).0,
        Code::Denied
    );
    let other = Command::JobReport { job: JobId(job), attempt: 1, report: started() };
    super::moves::join(&mut cluster, "beta");
    let mut entry = cluster.entry(By::Agent, vec![other]);
    entry.id = blixard::engine::state::EntryId { node: NodeId(2), boot: 9, n: 1 };
    assert_eq!(cluster.apply(entry).unwrap_err().code, Code::Denied, "it is not on that node");
}

#[test]
fn a_key_gives_the_same_job_for_a_day_and_as_long_as_that_has_not_ended() {
    let mut cluster = cluster();
    let words = |cluster: &Cluster, times: &str| {
        let at_ms = Some(cluster.now_ms + 40 * HOUR_MS);
        let ask = JobAsk { times: times.to_owned(), ..JobSpec { at_ms, ..job_spec() }.into() };
        Command::JobNew { ask: Box::new(ask), key: Some("backup".to_owned()) }
    };
    let first = words(&cluster, "at=40h");
    let Reply::Created(id) = cluster.done(user("ann"), first) else { panic!() };
    for _ in 0..39 {
        cluster.pass(HOUR_MS);
        let again = words(&cluster, "at=40h");
        assert_eq!(cluster.done(user("ann"), again), Reply::Created(id), "the same words");
    }
    // Whoever reads the number back writes the same line in another way.
    let Command::JobNew { mut ask, key } = words(&cluster, "at=40h") else { panic!() };
    ask.spec.input = Input::Open;
    let said = Command::JobNew { ask: ask.clone(), key: key.clone() };
    assert_eq!(cluster.refused(user("ann"), said).0, Code::Exists, "it is to read something");
    ask.says_input = false;
    assert_eq!(cluster.done(user("ann"), Command::JobNew { ask, key }), Reply::Created(id));
    let other = words(&cluster, "at=41h");
    assert_eq!(cluster.refused(user("ann"), other).0, Code::Exists);
    cluster.pass(HOUR_MS);
    cluster.job_report(id, ended(ExitHow::Code(0))).unwrap();
    cluster.pass(25 * HOUR_MS);
    let later = words(&cluster, "at=40h");
    assert_eq!(cluster.done(user("ann"), later), Reply::Created(id + 1));
}

fn queue_verb(name: &str, verb: QueueVerb) -> Command {
    Command::Queue { name: name.to_owned(), verb }
}

#[test]
fn a_queue_has_limits_is_paused_purged_and_its_dead_are_tried_again() {
    let mut cluster = cluster();
    let of = |queue: &str| JobSpec { queue: queue.into(), ..job_spec() };
    let limits = QueueChanges { running_max: Some(Some(1)), waiting_max: Some(2), ..QueueChanges::default() };
    assert_eq!(cluster.done(user("root"), queue_verb("slow", QueueVerb::Set(limits))), Reply::Created(1));
    let jobs = [cluster.job(of("slow")), cluster.job(of("slow")), cluster.job(of("slow"))];
    let states = |cluster: &Cluster| jobs.map(|job| cluster.in_state(job));
    assert_eq!(states(&cluster), [JobState::Assigned, JobState::Ready, JobState::Ready], "one at a time");
    let why = |cluster: &Cluster| cluster.state.explain_job(cluster.job_is(jobs[1]));
    assert!(
        why(&cluster).starts_with("its queue 'slow' runs 1 jobs, and 1 are the most at once\n"),
        "{}",
        why(&cluster)
    );
    let full = Command::JobNew { ask: Box::new(of("slow").into()), key: None };
    let (code, sentence) = cluster.refused(user("ann"), full);
    assert_eq!((code, sentence.contains("'slow'")), (Code::NoSpace, true), "{sentence}");
    let other = cluster.job(of("fast"));
    assert_eq!(cluster.in_state(other), JobState::Assigned);
    cluster.done(user("root"), queue_verb("slow", QueueVerb::Pause));
    cluster.job_report(jobs[0], ended(ExitHow::Code(0))).unwrap();
    assert_eq!(states(&cluster), [JobState::Succeeded, JobState::Ready, JobState::Ready], "it is paused");
    assert!(why(&cluster).starts_with("its queue 'slow' is paused\n"), "{}", why(&cluster));
    assert_eq!(cluster.refused(user("ann"), queue_verb("slow", QueueVerb::Resume)).0, Code::Denied);
    cluster.done(user("root"), queue_verb("slow", QueueVerb::Resume));
    assert_eq!(states(&cluster)[1..], [JobState::Assigned, JobState::Ready]);
    cluster.done(user("root"), queue_verb("slow", QueueVerb::Purge));
    assert_eq!(states(&cluster)[1..], [JobState::Assigned, JobState::Cancelled], "those that run go on");
    let dead = cluster.job(JobSpec { retries: 1, backoff_ms: 0, ..of("fast") });
    for _ in 0..2 {
        cluster.job_report(dead, ended(ExitHow::Code(1))).unwrap();
        cluster.pass(1);
    }
    assert_eq!(cluster.in_state(dead), JobState::Dead);
    let slow = cluster.job(JobSpec { retries: 1, backoff_ms: 0, ..of("fast") });
    for _ in 0..2 {
        cluster.job_report(slow, ended(ExitHow::TimedOut)).unwrap();
        cluster.pass(1);
    }
    assert!(cluster.state.queue_status("fast").contains("dead 2\n"), "one that takes too long each time, too");
    cluster.done(user("root"), queue_verb("fast", QueueVerb::Retry));
    assert_eq!((cluster.in_state(dead), cluster.in_state(slow)), (JobState::Assigned, JobState::Assigned));
    assert!(cluster.state.queue_status("fast").contains("dead 0\n"));
}

#[test]
fn a_queue_that_nobody_needs_makes_room_for_another_one() {
    let mut cluster = cluster();
    let of = |queue: String| JobSpec { queue: queue.into(), keep_ms: 0, ..job_spec() };
    cluster
        .done(user("root"), queue_verb("set", QueueVerb::Set(QueueChanges { weight: Some(2), ..Default::default() })));
    for n in 0..QUEUES_MAX + 10 {
        let job = cluster.job(of(format!("branch-{n}")));
        cluster.job_report(job, ended(ExitHow::Code(0))).unwrap();
        cluster.pass(1);
    }
    let is_there = |name: &str| cluster.state.queue_named(name).is_some();
    assert!(is_there("set") && !is_there("branch-0") && is_there(&format!("branch-{QUEUES_MAX}")));
}

mod slow {
    use super::*;

    /// More than one entry may change: the rest follows by itself, none of them begins meanwhile, and what comes later is none of them.
    #[test]
    fn a_crowd_is_purged_and_tried_again_to_its_end() {
        const ARRAYS: u64 = 20;
        let mut cluster = cluster();
        cluster.done(user("root"), queue_verb("crowd", QueueVerb::Pause));
        let of_crowd = |count| JobSpec { queue: "crowd".into(), count, ..job_spec() };
        let arrays: Vec<u64> = (0..ARRAYS).map(|_| cluster.job(of_crowd(Some(1_000)))).collect();
        assert_eq!(cluster.state.queue_counts("crowd").0, 1_000 * ARRAYS);
        cluster.done(user("root"), queue_verb("crowd", QueueVerb::Purge));
        let left = cluster.state.queue_counts("crowd").0;
        assert!((1..1_000 * ARRAYS).contains(&left), "{left}");
        cluster.done(user("root"), queue_verb("crowd", QueueVerb::Resume));
        let later = cluster.job(of_crowd(None));
        for _ in 0..5 {
            assert_eq!(cluster.state.queue_counts("crowd").1, u64::from(cluster.in_state(later) == JobState::Assigned));
            let due = cluster.state.next_due_ms().unwrap_or(cluster.now_ms);
            cluster.pass(due.saturating_sub(cluster.now_ms));
        }
        assert_eq!(cluster.state.queue_counts("crowd"), (0, 1));
        assert_eq!(cluster.in_state(later), JobState::Assigned);
        assert!(arrays.iter().all(|array| cluster.in_state(*array + 1_000) == JobState::Cancelled));
    }
}

#[test]
fn a_queue_is_deleted_once_no_job_is_of_it_and_its_number_is_never_anothers() {
    let mut cluster = cluster();
    let paused = queue_verb("night", QueueVerb::Pause);
    assert_eq!(cluster.done(user("root"), paused.clone()), Reply::Created(1));
    let job = cluster.job(JobSpec { queue: "night".into(), ..job_spec() });
    let delete = || queue_verb("night", QueueVerb::Delete);
    assert_eq!(cluster.refused(user("ann"), delete()).0, Code::Denied);
    let (code, sentence) = cluster.refused(user("root"), delete());
    assert_eq!((code, sentence.contains("it still has jobs (1,")), (Code::Busy, true), "{sentence}");
    cluster.done(user("ann"), job_verb(job, JobVerb::Cancel));
    assert_eq!(cluster.refused(user("root"), delete()).0, Code::Busy, "its result is kept");
    cluster.done(user("ann"), job_verb(job, JobVerb::Delete));
    cluster.done(user("root"), delete());
    assert_eq!(cluster.state.queue_named("night"), None);
    assert_eq!(cluster.refused(user("root"), delete()).0, Code::NotFound);
    let job = cluster.job(JobSpec { queue: "night".into(), ..job_spec() });
    assert_eq!(cluster.in_state(job), JobState::Assigned, "nothing is left of what was set");
    assert_eq!(cluster.state.queue_named("night"), Some(2));
}

#[test]
fn a_queue_that_may_begin_so_many_in_a_second_goes_on_when_time_comes() {
    let mut cluster = cluster();
    let limits = QueueChanges { per_second: Some(Some(1)), ..QueueChanges::default() };
    cluster.done(user("root"), queue_verb("default", QueueVerb::Set(limits)));
    let jobs = [cluster.job(job_spec()), cluster.job(job_spec())];
    assert_eq!(jobs.map(|job| cluster.in_state(job)), [JobState::Assigned, JobState::Ready]);
    let due = cluster.state.next_due_ms().unwrap();
    assert!(due > cluster.now_ms && due <= cluster.now_ms + 1_000, "{due}");
    let why = cluster.state.explain_job(cluster.job_is(jobs[1]));
    assert!(why.starts_with("its queue 'default' begins 1 jobs a second at the most\n"), "{why}");
    let wait = due - cluster.now_ms;
    cluster.pass(wait);
    assert_eq!(cluster.in_state(jobs[1]), JobState::Assigned);
}

#[test]
fn what_keeps_a_job_waiting_is_named() {
    let mut cluster = cluster();
    let limits = QueueChanges { per_user_max: Some(Some(1)), ..QueueChanges::default() };
    cluster.done(user("root"), queue_verb("fair", QueueVerb::Set(limits)));
    let fair = || JobSpec { queue: "fair".into(), ..job_spec() };
    cluster.job(fair());
    cluster.done(user("root"), Command::Routes { text: "queue=far -> nodes=beta".to_owned(), add: false });
    let far = JobSpec { queue: "far".into(), ..job_spec() };
    cluster.done(
        By::Agent,
        Command::NodeAdapters { adapters: vec!["process".to_owned(), "vm".to_owned()], broken: Vec::new() },
    );
    let beta = join(&mut cluster, "beta");
    by(&mut cluster, beta, image("only-there")).unwrap();
    let boots =
        JobSpec { isolation: Isolation::Vm, image: Some("only-there".into()), memory_bytes: 96 << 20, ..job_spec() };
    let waits = [
        (fair(), "its queue 'fair' runs 1 jobs of ann, and 1 are the most at once of a user\n"),
        (far, "alpha is none of those to which its route leads\n"),
        (boots, "alpha does not have the image only-there\n"),
    ];
    for (spec, expected) in waits {
        let job = cluster.job(spec);
        let why = cluster.state.explain_job(cluster.job_is(job));
        assert_eq!(cluster.in_state(job), JobState::Ready);
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn a_job_in_a_shared_vm_names_one_that_there_is() {
    let mut cluster = cluster();
    let adapters = vec!["process".to_owned(), "shared".to_owned()];
    cluster.done(By::Agent, Command::NodeAdapters { adapters, broken: Vec::new() });
    let cases = [
        (Isolation::Shared, None, Code::Invalid, "vm= is missing"),
        (Isolation::Process, Some(VmId(9)), Code::Invalid, "vm= is for isolation=shared"),
        (Isolation::Shared, Some(VmId(9)), Code::NotFound, "vm 9 was not found"),
    ];
    for (isolation, vm, code, expected) in cases {
        let ask = Box::new(JobSpec { isolation, vm, ..job_spec() }.into());
        let (refused, sentence) = cluster.refused(user("ann"), Command::JobNew { ask, key: None });
        assert!(refused == code && sentence.contains(expected), "{refused:?}: {sentence}");
    }
}

#[test]
fn how_a_job_ended_is_said_in_words() {
    let mut cluster = cluster();
    let cases = [
        (ExitHow::Code(3), "code 3", "it ended with code 3"),
        (ExitHow::Signal(11), "signal 11", "it was ended by signal 11"),
        (ExitHow::TimedOut, "timed out", "it took longer than its timeout"),
        (ExitHow::Ended, "ended", "it was ended"),
    ];
    for (how, short, sentence) in cases {
        let job = cluster.job(job_spec());
        cluster.job_report(job, ended(how)).unwrap();
        assert_eq!((how.to_string().as_str(), cluster.job_is(job).error.as_deref()), (short, Some(sentence)));
    }
}

#[test]
fn jobs_share_their_owners_name_after_a_snapshot_too() {
    let mut cluster = cluster();
    cluster.job(job_spec());
    cluster.job(job_spec());
    let loaded = blixard::engine::state::State::decode(&cluster.state.encode()).unwrap();
    for state in [&cluster.state, &loaded] {
        let owners: Vec<_> = state.jobs().map(|job| &job.owner).collect();
        assert!(std::sync::Arc::ptr_eq(owners[0], owners[1]));
    }
}
