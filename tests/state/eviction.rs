//! Eviction of ended jobs: a cluster that evicts them decides and shows the same as one that does not.

use crate::cluster::{Cluster, NODE, node_up, node_verb, user};
use crate::jobs::{cluster, ended, job_spec, job_verb, started};
use blixard::engine::log::RECORD_BYTES_MAX;
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::schedule::{DueRuns, JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    ArchiveRecord, Command, Conditions, DependencyCondition, ExitKind, InputMode, Job, JobId, JobReport, JobSpec,
    JobState, JobVerb, NodeId, NodeVerb, ObjectKind, Principal, QueueVerb, Reply, SettingsChanges, State,
};
use blixard::text::Code;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::FileFailurePersistence;
use std::collections::BTreeMap;

const QUEUES: [&str; 2] = ["default", "ci"];

fn resident_jobs(count: u64) -> Command {
    Command::SettingsSet { changes: SettingsChanges { resident_jobs: Some(count), ..SettingsChanges::default() } }
}

fn new_job(spec: JobSpec) -> Command {
    Command::JobNew { request: Box::new(spec.into()), key: None }
}

/// The jobs in an archive that has received the cluster's records.
fn archived_jobs(cluster: &Cluster) -> BTreeMap<JobId, Job> {
    let mut jobs = BTreeMap::new();
    for record in &cluster.archive {
        match record {
            ArchiveRecord::PutJob(job) => assert_eq!(jobs.insert(job.id, Job::clone(job)), None),
            ArchiveRecord::DropJob(id) => assert!(jobs.remove(id).is_some()),
            _ => {}
        }
    }
    jobs
}

/// What a submitter puts before `retry`.
fn recall(cluster: &Cluster, job: JobId) -> Option<Command> {
    let (jobs, archived) = (&cluster.state.jobs, archived_jobs(cluster));
    jobs.recall_command(job, jobs.needed_for_retry(job).iter().map(|id| archived[id].clone()).collect())
}

/// Two clusters that get the same commands, of which one evicts.
struct Twins {
    keeping: Cluster,
    evicting: Cluster,
    node: NodeId,
}

impl Twins {
    fn new() -> Twins {
        let mut twins = Twins { keeping: cluster(), evicting: cluster(), node: NODE };
        twins.set_resident_jobs(0);
        twins
    }

    fn set_resident_jobs(&mut self, count: u64) {
        self.submit_each(user("root"), vec![resident_jobs(count + 1_000_000)], vec![resident_jobs(count)]).unwrap();
    }

    fn submit(&mut self, by: Principal, command: Command) -> Result<Reply, (Code, String)> {
        let recall = match command {
            Command::Job { job, verb, .. } if verb.is_retry() => recall(&self.evicting, job),
            _ => None,
        };
        self.submit_each(by, vec![command.clone()], recall.into_iter().chain([command]).collect())
    }

    /// Returns the reply to the last command, after checking that nothing tells the clusters apart.
    fn submit_each(
        &mut self,
        by: Principal,
        keeping: Vec<Command>,
        evicting: Vec<Command>,
    ) -> Result<Reply, (Code, String)> {
        let node = self.node;
        let apply = |cluster: &mut Cluster, commands| {
            let (mut entry, records) = (cluster.entry(by.clone(), commands), cluster.archive.len());
            entry.id.node = node;
            assert!(entry.encode().len() <= RECORD_BYTES_MAX);
            let reply = cluster.apply(entry).map(|mut replies| replies.pop().unwrap());
            let mut rows = cluster.archive[records..].to_vec();
            rows.retain(|record| !matches!(record, ArchiveRecord::PutJob(_) | ArchiveRecord::DropJob(_)));
            (reply.map_err(|refusal| (refusal.code, refusal.message)), std::mem::take(&mut cluster.events), rows)
        };
        let expected = apply(&mut self.keeping, keeping);
        assert_eq!(apply(&mut self.evicting, evicting), expected);
        self.compare();
        expected.0
    }

    fn compare(&self) {
        let (keeping, evicting) = (&self.keeping.state, &self.evicting.state);
        let mut archived = archived_jobs(&self.evicting);
        assert_eq!((evicting.jobs.count(), keeping.jobs.evicted_count()), (keeping.jobs.count(), 0));
        for job in keeping.jobs.iter() {
            let whole = match evicting.jobs.evicted(job.id) {
                Some(stub) => stub.resolve(archived.remove(&job.id).unwrap()),
                None => evicting.jobs.get(job.id).map(|job| Job::clone(job)),
            };
            assert_eq!(whole.as_ref(), Some(&**job));
            assert_eq!(evicting.jobs.input(job.id), keeping.jobs.input(job.id));
        }
        assert_eq!(archived, BTreeMap::new(), "the archive has only evicted jobs");
        let summary = |state: &State| {
            let counts: Vec<_> = JobState::ALL.iter().map(|each| state.jobs.count_in(*each)).collect();
            let load = |name: &str| (state.queues.counts(name), state.jobs.count_dead_letters(name));
            let queues: Vec<_> = state.queues.after(0).map(|(_, q)| (q.clone(), load(&q.name))).collect();
            (counts, queues, state.jobs.next_due(), state.directory(ObjectKind::Job), state.usage_of("ann"))
        };
        assert_eq!(summary(evicting), summary(keeping));
    }

    fn create(&mut self, spec: JobSpec) -> u64 {
        let Ok(Reply::Created(id)) = self.submit(user("ann"), new_job(spec)) else { panic!("it was not created") };
        id
    }

    fn report(&mut self, job: u64, report: JobReport) {
        let attempt = self.keeping.state.jobs.get(JobId(job)).map_or(0, |job| job.attempt);
        let _either = self.submit(Principal::Agent, Command::JobReport { job: JobId(job), attempt, report });
    }

    /// Lets time pass, and does what the timer does.
    fn advance(&mut self, ms: u64) {
        self.keeping.now_ms += ms;
        self.evicting.now_ms += ms;
        self.submit(Principal::Agent, Command::JobsDue).unwrap();
        let state = self.keeping.state.clone();
        for (_, job) in state.jobs.scheduled() {
            let (version, DueRuns { runs_ms, done_ms, next_ms }) = state.runs_due(job, state.now().millis()).unwrap();
            self.submit(Principal::Agent, Command::JobRuns { job, version, runs_ms, done_ms, next_ms }).unwrap();
        }
    }

    fn restore(&mut self) {
        let first = FirstNode { name: "omega", address: "", release: "1", now_ms: self.keeping.now_ms };
        for cluster in [&mut self.keeping, &mut self.evicting] {
            cluster.state = cluster.state.restored(&first).unwrap();
        }
        self.node = self.keeping.state.nodes.iter().next().unwrap().id;
        self.submit(Principal::Agent, node_up("boot-2")).unwrap();
        let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
        self.submit(Principal::Agent, adapters).unwrap();
    }

    fn is_evicted(&self, job: u64) -> bool {
        self.evicting.state.jobs.evicted(JobId(job)).is_some()
    }

    /// An existing job, or one that never existed.
    fn pick(&self, index: Index) -> JobId {
        *index.get(&self.keeping.state.jobs.iter().map(|job| job.id).chain([JobId(9_999)]).collect::<Vec<_>>())
    }

    fn step(&mut self, step: Step) {
        let key = |key: Option<u8>| key.map(|key| key.to_string());
        let (by, command) = match step {
            Step::Create(by, spec, after, id) => {
                let spec = JobSpec { after: after.map(|index| self.pick(index)).into_iter().collect(), ..*spec };
                (by, Command::JobNew { request: Box::new(spec.into()), key: key(id) })
            }
            Step::Verb(by, job, verb, version, id) => {
                (by, Command::Job { job: self.pick(job), verb, conditions: Conditions { version, key: key(id) } })
            }
            Step::Input(by, job, bytes, end) => (by, Command::JobInput { job: self.pick(job), bytes, end }),
            Step::Queue(name, verb) => ("root", Command::Queue { name: name.to_owned(), verb }),
            Step::DeleteUser => ("root", Command::UserDelete { name: "bob".to_owned() }),
            Step::Report(index, report) => {
                let active: Vec<JobId> = self.keeping.state.jobs.on_node(self.node).map(|job| job.id).collect();
                return self.report(if active.is_empty() { self.pick(index).0 } else { index.get(&active).0 }, report);
            }
            Step::Advance(ms) => return self.advance(ms),
            Step::ResidentJobs(count) => return self.set_resident_jobs(count),
            Step::Restore => return self.restore(),
            Step::Restart => {
                let loaded = State::decode(&self.evicting.state.encode()).unwrap();
                return assert_eq!(std::mem::replace(&mut self.evicting.state, loaded), self.evicting.state);
            }
        };
        let _either = self.submit(user(by), command);
    }
}

/// A `u8` is an idempotency key.
#[derive(Debug, Clone)]
enum Step {
    Create(&'static str, Box<JobSpec>, Option<Index>, Option<u8>),
    Verb(&'static str, Index, JobVerb, Option<u64>, Option<u8>),
    Input(&'static str, Index, Vec<u8>, bool),
    Report(Index, JobReport),
    Queue(&'static str, QueueVerb),
    DeleteUser,
    Advance(u64),
    ResidentJobs(u64),
    Restore,
    Restart,
}

fn every_minute() -> Option<Box<JobSchedule>> {
    JobSchedule::parse(None, Some("1m"), MissedPolicy::All, OverlapPolicy::No, crate::cluster::START_MS)
        .unwrap()
        .map(Box::new)
}

fn specs() -> impl Strategy<Value = Box<JobSpec>> {
    let kinds = prop_oneof![
        3 => Just(job_spec()),
        2 => Just(JobSpec { input: InputMode::Open, ..job_spec() }),
        3 => (1_u32..4).prop_map(|count| JobSpec { count: Some(count), ..job_spec() }),
        2 => Just(JobSpec { input: InputMode::Open, ..crate::arrays::limited(3, 2) }),
        1 => Just(JobSpec { input: InputMode::Files, ..crate::arrays::limited(3, 2) }),
        1 => Just(JobSpec { schedule: every_minute(), ..job_spec() }),
        1 => Just(JobSpec { schedule: every_minute(), input: InputMode::Files, ..job_spec() }),
    ];
    let (keep_ms, when) = (select(vec![0, 60_000, 100_000, 86_400_000]), select(DependencyCondition::ALL));
    (kinds, select(vec![0_u32, 0, 0, 1]), keep_ms, when, select(QUEUES.to_vec())).prop_map(
        |(spec, retries, keep_ms, when, queue)| {
            Box::new(JobSpec { retries, keep_ms, when, queue: queue.into(), ..spec })
        },
    )
}

fn steps() -> impl Strategy<Value = Step> {
    let users = || select(vec!["ann", "ann", "root", "bob"]);
    let keys = || prop::option::weighted(0.1, 0_u8..2);
    let retries = [JobVerb::Retry, JobVerb::RetryWithDependents, JobVerb::RetryLost];
    let verbs = select([&[JobVerb::Go, JobVerb::Cancel, JobVerb::Delete], &retries[..]].concat());
    let exits = [ExitKind::Code(0), ExitKind::Code(0), ExitKind::Code(1), ExitKind::TimedOut].map(ended);
    let reports = select([exits.to_vec(), vec![started(), JobReport::Lost { message: "lost".to_owned() }]].concat());
    let queue_verbs = select(vec![QueueVerb::Retry, QueueVerb::Purge, QueueVerb::Delete]);
    prop_oneof![
        10 => (users(), specs(), prop::option::weighted(0.3, any::<Index>()), keys())
            .prop_map(|(by, spec, after, key)| Step::Create(by, spec, after, key)),
        16 => (users(), any::<Index>(), verbs, prop::option::weighted(0.1, 2_u64..5), keys())
            .prop_map(|(by, job, verb, version, key)| Step::Verb(by, job, verb, version, key)),
        4 => (users(), any::<Index>(), prop::collection::vec(any::<u8>(), 0..2), any::<bool>())
            .prop_map(|(by, job, bytes, end)| Step::Input(by, job, bytes, end)),
        24 => (any::<Index>(), reports).prop_map(|(job, report)| Step::Report(job, report)),
        2 => (select(QUEUES.to_vec()), queue_verbs).prop_map(|(name, verb)| Step::Queue(name, verb)),
        4 => select(vec![1_u64, 2_000, 70_000]).prop_map(Step::Advance),
        1 => (0_u64..3).prop_map(Step::ResidentJobs),
        2 => select(vec![Step::DeleteUser, Step::Restore, Step::Restart]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    /// A restore leaves all results behind.
    #[test]
    fn lost_members_run_again_whether_or_not_they_are_evicted(codes in prop::collection::vec(0_u8..2, 3)) {
        let mut twins = Twins::new();
        let array = twins.create(JobSpec { count: Some(3), ..job_spec() });
        for _ in 0..2 {
            (array + 1..).zip(&codes).for_each(|(member, code)| twins.report(member, ended(ExitKind::Code(*code))));
            twins.advance(1);
            prop_assert!(twins.is_evicted(array + 1));
            twins.restore();
            twins.submit(user("ann"), job_verb(array, JobVerb::RetryLost)).unwrap();
            prop_assert_eq!(twins.evicting.state.jobs.count_in(JobState::Assigned), 3);
        }
    }

    #[test]
    fn eviction_is_invisible(steps in prop::collection::vec(steps(), 1..80)) {
        let mut twins = Twins::new();
        steps.into_iter().for_each(|step| twins.step(step));
    }
}

#[test]
fn only_jobs_that_apply_may_need_stay_resident() {
    let mut twins = Twins::new();
    let mut run = |spec, how| {
        let job = twins.create(spec);
        twins.report(job, ended(how));
        job
    };
    let mut evicted =
        [ExitKind::Code(0), ExitKind::Code(1), ExitKind::TimedOut].map(|how| run(job_spec(), how)).to_vec();
    evicted.push(run(JobSpec { input: InputMode::Open, ..job_spec() }, ExitKind::Code(1)));
    let dead = run(JobSpec { retries: 1, ..job_spec() }, ExitKind::Code(1));
    let [good, bad] = [0, 1].map(|code| {
        let array = twins.create(JobSpec { count: Some(1), ..job_spec() });
        twins.report(array + 1, ended(ExitKind::Code(code)));
        array
    });
    let schedule = twins.create(JobSpec { schedule: every_minute(), ..job_spec() });
    twins.advance(60_000);
    twins.report(dead, ended(ExitKind::Code(1)));
    twins.report(schedule + 1, ended(ExitKind::Code(0)));
    twins.submit(user("ann"), job_verb(schedule, JobVerb::Cancel)).unwrap();
    twins.advance(1);
    evicted.extend([good, good + 1, bad + 1, schedule + 1]);
    assert!(evicted.into_iter().all(|job| twins.is_evicted(job)));
    let resident: Vec<_> = twins.evicting.state.jobs.iter().map(|job| (job.id.0, job.state)).collect();
    assert_eq!(resident, [(dead, JobState::Dead), (bad, JobState::Failed), (schedule, JobState::Cancelled)]);
}

#[test]
fn the_largest_array_is_recalled_in_one_entry() {
    let mut twins = Twins::new();
    twins.submit(user("root"), node_verb(1, NodeVerb::Cordon)).unwrap();
    let array = twins.create(JobSpec { count: Some(1_000), at_ms: Some(u64::MAX / 2), ..job_spec() });
    // Every member gets a long error message.
    twins.restore();
    (0..5).for_each(|_| twins.advance(1));
    assert_eq!(twins.evicting.state.jobs.evicted_count(), 1_000);
    let mut without_recall = twins.evicting.clone();
    let mut entry = without_recall.entry(user("ann"), vec![job_verb(array, JobVerb::Retry)]);
    entry.id.node = twins.node;
    assert_eq!(without_recall.apply(entry).unwrap_err().code, Code::Again);
    assert_eq!(twins.submit(user("ann"), job_verb(array, JobVerb::Retry)), Ok(Reply::Done));
    assert_eq!(twins.evicting.state.jobs.count_in(JobState::Pending), 1_001);
}

#[test]
fn a_retry_needs_the_current_copy_and_a_refused_one_changes_nothing() {
    let mut twins = Twins::new();
    let job = twins.create(job_spec());
    let fail = |twins: &mut Twins| {
        twins.report(job, ended(ExitKind::Code(1)));
        twins.advance(1);
        recall(&twins.evicting, JobId(job)).unwrap()
    };
    let stale = fail(&mut twins);
    twins.submit(user("ann"), job_verb(job, JobVerb::Retry)).unwrap();
    assert_eq!(twins.evicting.clone().submit_ok(user("ann"), stale.clone()), Reply::Unchanged, "it is resident");
    let current = fail(&mut twins);
    let mut cluster = twins.evicting;
    let (jobs, records) = (cluster.state.jobs.clone(), cluster.archive.len());
    let cases = [("ann", None, Code::Again), ("ann", Some(stale), Code::Again), ("bob", Some(current), Code::Denied)];
    for (by, recall, code) in cases {
        let commands = recall.into_iter().chain([job_verb(job, JobVerb::Retry)]).collect();
        assert_eq!(cluster.submit_all(user(by), commands).unwrap_err().code, code);
        assert_eq!((&cluster.state.jobs, cluster.archive.len()), (&jobs, records));
    }
}

#[test]
fn a_lower_limit_drains_in_batches_and_shrinks_the_snapshot() {
    let mut cluster = cluster();
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    cluster.submit_all(user("ann"), vec![new_job(job_spec()); 3_000]).unwrap();
    cluster.submit_ok(user("root"), Command::Queue { name: "default".to_owned(), verb: QueueVerb::Purge });
    cluster.submit_ok(user("root"), resident_jobs(10));
    let mut evicted = vec![cluster.state.jobs.evicted_count()];
    while let Some(due_ms) = cluster.state.next_due_ms().filter(|due_ms| *due_ms < cluster.now_ms + 1_000) {
        cluster.advance(due_ms - cluster.now_ms);
        evicted.push(cluster.state.jobs.evicted_count());
    }
    assert_eq!(evicted, [1_024, 2_048, 2_990]);
    assert_eq!(cluster.state.jobs.iter().next().unwrap().id, JobId(2_991), "the oldest go first");
    let bytes = cluster.state.encode().len();
    assert!(bytes < 3_000 * 40, "{bytes}");
}
