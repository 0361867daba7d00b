//! The history's public tables in SQLite, fed by an engine: the contents of their rows, and their retention.

use crate::support::wait::{TEST_TIMEOUT, wait_for_async, with_timeout};
use blixard::engine::agent::prune_history;
use blixard::engine::log::MemoryLog;
use blixard::engine::state::{
    Command, Conditions, ENTRY_FORMAT, ExitKind, JobExit, JobId, JobReport, JobSpec, JobVerb, NodeId, Principal, Reply,
    SettingsChanges, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::engine::storage::archive::{Archive, ArchiveOptions, SqliteStore};
use blixard::engine::{Engine, EngineArchive, EngineOptions};
use blixard::util::clock::HybridClock;
use rusqlite::{Connection, OpenFlags, types::ValueRef};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// 2026-01-01.
const START_MS: u64 = 1_767_225_600_000;
const DAY_MS: u64 = 86_400_000;

/// One node whose clock the test sets, and whose agent the test plays.
struct Node {
    engine: Engine,
    store: Arc<SqliteStore>,
    clock_ms: Arc<AtomicU64>,
    _dir: tempfile::TempDir,
}

impl Node {
    async fn start() -> Node {
        let (dir, clock_ms) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(START_MS)));
        let store = Arc::new(SqliteStore::new(dir.path()));
        let archive = Archive::start(ArchiveOptions { store: store.clone(), ..ArchiveOptions::default() });
        let archive = EngineArchive::Given(archive);
        let options = EngineOptions { archive, submit_timeout: TEST_TIMEOUT, ..EngineOptions::default() };
        let ((log, committed), wall) = (MemoryLog::open(), clock_ms.clone());
        let clock = Arc::new(HybridClock::new(move || Ok(wall.load(Ordering::Relaxed)), 500));
        let engine = Engine::open_with(Arc::new(log), committed, clock, NodeId(1), 1, options).await.unwrap();
        let node = Node { engine, store, clock_ms, _dir: dir };
        let (text, rules) = (str::to_owned, Some(ENTRY_FORMAT));
        for command in [
            Command::Init { cluster: text("c"), node: text("alpha"), admin: text("root"), admin_uid: 0, rules },
            Command::NodeUp {
                host_boot: text("boot-1"),
                hypervisor: text("simulated"),
                memory_bytes: 8 << 30,
                cpus: 4,
                vcpus_max: None,
                arch: text("x86_64"),
                disk_bytes: 0,
            },
            Command::NodeAdapters { adapters: vec![text("process")], broken: Vec::new() },
            Command::ImageRegister { name: text("tiny"), size_bytes: 1, sha256: "0".repeat(64) },
        ] {
            node.report(command).await;
        }
        node
    }

    fn advance(&self, ms: u64) {
        self.clock_ms.fetch_add(ms, Ordering::Relaxed);
    }

    async fn report(&self, command: Command) {
        self.engine.submit(Principal::Agent, vec![command]).await.unwrap();
    }

    async fn submit(&self, command: Command) -> Reply {
        self.engine.submit(Principal::User("root".to_owned()), vec![command]).await.unwrap().remove(0)
    }

    async fn create_job(&self, spec: JobSpec) -> JobId {
        let reply = self.submit(Command::JobNew { request: Box::new(spec.into()), key: None }).await;
        let Reply::Created(id) = reply else { panic!("{reply:?}") };
        JobId(id)
    }

    async fn report_job(&self, job: JobId, report: JobReport) {
        let attempt = self.engine.state().jobs.get(job).unwrap().attempt;
        self.report(Command::JobReport { job, attempt, report }).await;
    }

    /// Runs the job's current attempt for this long, at half a CPU.
    async fn run_attempt(&self, job: JobId, ms: u64, how: ExitKind) {
        self.report_job(job, started()).await;
        let started_ms = self.clock_ms.fetch_add(ms, Ordering::Relaxed);
        let exit = JobExit {
            how,
            out_of_memory: false,
            cpu_ms: ms / 2,
            memory_peak_bytes: ms,
            started_ms,
            ended_ms: started_ms + ms,
            out_bytes: 0,
            err_bytes: 0,
            files_lost: None,
            leftover_processes: 0,
            oom_kills: 0,
            limit: None,
        };
        self.report_job(job, JobReport::Ended { exit }).await;
    }

    async fn job_verb(&self, job: JobId, verb: JobVerb) {
        self.submit(Command::Job { job, verb, conditions: Conditions::default() }).await;
    }

    async fn start_vm(&self, name: &str) -> VmId {
        let reply =
            self.submit(Command::VmNew { name: Some(name.to_owned()), spec: VmSpec::default(), key: None }).await;
        let Reply::Created(id) = reply else { panic!("{reply:?}") };
        let (vm, verb) = (VmId(id), VmVerb::Start);
        self.submit(Command::Vm { vm, verb, conditions: Conditions::default() }).await;
        self.report(Command::VmReport { vm, generation: 1, report: VmReport::Started { pid: 7 } }).await;
        vm
    }

    async fn set(&self, changes: SettingsChanges) {
        self.submit(Command::SettingsSet { changes }).await;
    }

    fn start_retention(&self) -> AbortOnDropHandle<Result<(), String>> {
        AbortOnDropHandle::new(tokio::spawn(prune_history(self.engine.clone(), CancellationToken::new())))
    }

    /// The size of the public tables, once they have every applied entry.
    async fn public_bytes(&self) -> u64 {
        self.engine.archive().unwrap().public_bytes().await.unwrap()
    }

    /// The rows of a query over every applied entry, with `|` between the values.
    async fn rows(&self, sql: &str) -> Vec<String> {
        self.public_bytes().await;
        self.stored_rows(sql)
    }

    fn stored_rows(&self, sql: &str) -> Vec<String> {
        let text = |value: ValueRef<'_>| match value {
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Real(number) => number.to_string(),
            other => other.as_str_or_null().unwrap().unwrap_or("-").to_owned(),
        };
        let db = Connection::open_with_flags(self.store.database_path(), OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        let mut statement = db.prepare(sql).unwrap();
        let columns = statement.column_count();
        let rows = statement.query_map([], |row| Ok((0..columns).map(|i| text(row.get_ref_unwrap(i))).collect()));
        rows.unwrap().map(|values: Result<Vec<String>, _>| values.unwrap().join("|")).collect()
    }

    async fn wait_for_rows(&self, sql: &str, expected: &[&str]) {
        self.public_bytes().await;
        wait_for_async(format!("{expected:?} from {sql}"), || self.stored_rows(sql) == expected).await;
    }
}

fn job_spec() -> JobSpec {
    JobSpec { argv: JobSpec::shell("make all"), ..JobSpec::default() }
}

fn started() -> JobReport {
    JobReport::Started { pid: 7, adapter: "process".to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_has_one_row_with_the_totals_of_its_attempts() {
    let node = Node::start().await;
    let env = [("PASSWORD".to_owned(), "hunter2".to_owned())].into();
    let job = node.create_job(JobSpec { env, cpus: 2, labels: ["ci".to_owned()].into(), ..job_spec() }).await;
    node.run_attempt(job, 3_000, ExitKind::Signal(9)).await;
    assert_eq!(node.rows("select state, signal, error from jobs").await, ["failed|9|it was killed by signal 9"]);

    node.job_verb(job, JobVerb::Retry).await;
    node.report_job(job, started()).await;
    node.advance(10_000);
    node.report_job(job, JobReport::Lost { message: "it vanished".to_owned() }).await;
    node.advance(60_000);
    node.report(Command::JobsDue).await;
    node.report_job(job, JobReport::Returned { message: "no room".to_owned() }).await;
    node.advance(60_000);
    node.report(Command::JobsDue).await;
    node.run_attempt(job, 1_500, ExitKind::Code(0)).await;
    node.job_verb(job, JobVerb::Delete).await;

    let whole = "1|root|succeeded|default|alpha|2|268435456|14.5|2.25|3000|4|0|-|2026-01-01 00:00:00.000|\
                 2026-01-01 00:00:00.000|2026-01-01 00:02:14.500|-|-|-|-|ci|make all|-";
    assert_eq!(node.rows("select * from jobs").await, [whole]);
    assert_eq!(
        node.rows("select attempt, outcome, adapter, elapsed, cpu_seconds, time(started), error from attempts").await,
        [
            "1|failed|process|3|1.5|00:00:00|it was killed by signal 9",
            "2|lost|process|10|-|00:00:03|it vanished",
            "3|unstarted|-|0|-|-|no room",
            "4|succeeded|process|1.5|0.75|00:02:13|-",
        ]
    );
    let last = "select time, user, object, event, message from events order by rowid desc limit 1";
    assert_eq!(node.rows(last).await, ["2026-01-01 00:02:14.500|root|jobs/1|removed|-"]);
    for table in ["attempts", "events"] {
        assert!(!node.rows(&format!("select * from {table}")).await.concat().contains("hunter2"));
    }
    node.engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_row_of_a_run_is_completed_when_it_ends() {
    let node = Node::start().await;
    let vm = node.start_vm("web").await;
    let running = "1|1|web|root|running|alpha|tiny|1|268435456|-|2026-01-01 00:00:00.000|-|-";
    assert_eq!(node.rows("select * from vm_runs order by started desc limit 5").await, [running]);
    node.advance(90_250);
    let report = VmReport::Failed { message: "it crashed".to_owned(), may_retry: false };
    node.report(Command::VmReport { vm, generation: 1, report }).await;
    let ended = node.rows("select outcome, elapsed, ended, error from vm_runs").await;
    assert_eq!(ended, ["failed|90.25|2026-01-01 00:01:30.250|it crashed"]);
    assert_eq!(
        node.rows("select object, user, name, message from events where event in ('up', 'failed')").await,
        ["nodes/alpha|-|alpha|-", "vms/1|root|web|failed it crashed"]
    );
    node.engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_expire_in_an_idle_cluster_but_a_running_vm_keeps_its_row() {
    let node = Node::start().await;
    node.start_vm("web").await;
    for _ in 0..3 {
        let job = node.create_job(JobSpec { keep_ms: 365 * DAY_MS, ..job_spec() }).await;
        node.run_attempt(job, 1_000, ExitKind::Code(0)).await;
        node.advance(40 * DAY_MS);
    }
    // No entry has advanced the cluster's time since the last job.
    let seq = node.engine.state().seq();
    let _retention = node.start_retention();
    node.wait_for_rows("select id from jobs", &["2", "3"]).await;
    assert_eq!(node.rows("select job from attempts").await, ["2", "3"]);
    assert_eq!(node.rows("select distinct object from events").await, ["jobs/2", "jobs/3"]);
    assert_eq!(node.rows("select name from vm_runs").await, ["web"]);
    assert_eq!(node.engine.state().seq(), seq + 2, "one entry advances the time, and one deletes");

    node.set(SettingsChanges { history_keep_ms: Some(0), ..SettingsChanges::default() }).await;
    let all = "select 1 from jobs union select 2 from attempts union select 3 from vm_runs union select 4 from events";
    node.wait_for_rows(all, &[]).await;
    node.engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_that_grows_too_large_loses_its_oldest_rows() {
    const LIMIT_BYTES: u64 = 1 << 20;
    let node = Node::start().await;
    node.set(SettingsChanges { history_size_bytes: Some(LIMIT_BYTES), ..SettingsChanges::default() }).await;
    let _retention = node.start_retention();
    // Each array of 50 takes about 75 KiB.
    for _ in 0..24 {
        let (argv, count) = (JobSpec::shell(&"x".repeat(2_000)), Some(50));
        let array = node.create_job(JobSpec { argv, count, at_ms: Some(START_MS + DAY_MS), ..job_spec() }).await;
        node.job_verb(array, JobVerb::Cancel).await;
        node.advance(1_000);
    }
    let pruned = async {
        let mut changes = node.engine.changes();
        while node.public_bytes().await > LIMIT_BYTES {
            changes.changed().await.unwrap();
        }
    };
    with_timeout("the history to shrink", pruned).await;
    assert!(node.public_bytes().await > LIMIT_BYTES / 2, "no more than necessary is deleted");
    assert_eq!(node.rows("select min(id) > 51, max(id), max(length(command)) from jobs").await, ["1|1224|1024"]);
    node.engine.close().await;
}
