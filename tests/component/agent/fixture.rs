//! Test fixture: a node without its tree. It has the real engine on an in-memory log, and the real agent and supervisor
//! on a [`FakeHost`].
//!
//! Time is tokio's paused clock.

use super::fake_host::FakeHost;
use blixard::engine::adapters::{
    Adapter, AdapterError, Attempt, AttemptSpec, JobOutput, OutputStream, SimulatedAdapter,
};
use blixard::engine::agent::lease::expiry;
use blixard::engine::agent::recovery::{BackupSource, Listing, Part, SourceError};
use blixard::engine::agent::{Agent, AgentError, AgentOptions};
use blixard::engine::host::BootClock;
use blixard::engine::log::MemoryLog;
use blixard::engine::state::recovery::SavedBackup;
use blixard::engine::state::{
    ActualState, Command, Conditions, NodeId, Principal, Reply, RestartPolicy, Vm, VmId, VmIdentity, VmSpec, VmVerb,
};
use blixard::engine::{Engine, LocalNode};
use blixard::text::Refusal;
use blixard::util::clock::HybridClock;
use blixard::util::supervisor::Supervisor;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Longer than any chain of retries, in simulated time.
const SIMULATED_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// The start of simulated time, in Unix milliseconds.
const START_MS: u64 = 1_800_000_000_000;
/// Longer than the delay before a failed cleanup is retried.
pub const CLEANUP_RETRY_WAIT: Duration = Duration::from_secs(31);

const LEASE: expiry::LeaseOptions = expiry::LeaseOptions { length_ms: 10_000, drift_percent: 20, grace_ms: 2_000 };

/// A boot clock that follows tokio's clock, which tests advance.
struct RuntimeClock(Instant);

impl BootClock for RuntimeClock {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap()
    }
}

pub struct Fixture {
    pub host: FakeHost,
    pub jobs: SimulatedAdapter,
    /// How many of the next `adopt` and `remove` calls fail.
    pub adapter_failures: Arc<AtomicU64>,
    /// How many of the next `start` calls fail.
    pub start_failures: Arc<AtomicU64>,
    pub log: MemoryLog,
    pub engine: Engine,
    pub supervisor: Supervisor,
    pub agent: Option<Agent>,
    pub dir: tempfile::TempDir,
}

pub fn root() -> Principal {
    Principal::User("root".to_owned())
}

impl Fixture {
    /// Starts a node.
    pub async fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let tiny = dir.path().join("images/tiny");
        std::fs::create_dir_all(&tiny).unwrap();
        std::fs::create_dir(dir.path().join("data")).unwrap();
        std::fs::write(tiny.join("image.toml"), "kernel = \"kernel\"\ninitrd = \"initrd\"\n").unwrap();
        std::fs::write(tiny.join("kernel"), "k").unwrap();
        std::fs::write(tiny.join("initrd"), "i").unwrap();
        let (log, committed) = MemoryLog::open();
        let started = Instant::now();
        let millis = move || Ok(START_MS + u64::try_from(started.elapsed().as_millis()).unwrap());
        let clock = Arc::new(HybridClock::new(millis, 500));
        let engine = Engine::open(Arc::new(log.clone()), committed, clock, NodeId(1), 1).await.unwrap();
        let init = Command::Init {
            cluster: "test".into(),
            node: "alpha".into(),
            admin: "root".into(),
            admin_uid: 0,
            rules: Some(blixard::engine::state::ENTRY_FORMAT),
        };
        engine.submit(Principal::Agent, vec![init]).await.unwrap();
        let jobs = SimulatedAdapter::new(Arc::new(RuntimeClock(Instant::now())));
        let mut fixture = Fixture {
            host: FakeHost::default(),
            jobs,
            adapter_failures: Arc::default(),
            start_failures: Arc::default(),
            log,
            engine,
            supervisor: Supervisor::new(),
            agent: None,
            dir,
        };
        fixture.start_agent().await;
        fixture
    }

    pub async fn start_agent(&mut self) {
        self.try_start_agent().await.unwrap();
    }

    /// Fails if the log rejects the agent's first write.
    pub async fn try_start_agent(&mut self) -> Result<(), AgentError> {
        let options = AgentOptions {
            node: NodeId(1),
            data_dir: self.dir.path().join("data"),
            images_dir: self.dir.path().join("images"),
            guest_agent: vec![self.dir.path().join("images/.blixard-guest.gz")],
            memory_bytes: None,
            cpus: None,
            lease: LEASE,
            set_log_filter: Arc::new(|_| Ok(())),
            create_join_token: Arc::new(|| Err(blixard::text::Refusal::fault("nobody joins here"))),
            open_remote_disk: Arc::new(|_node, _vm| futures::stream::empty().boxed()),
            connect_for_migration: Arc::new(|_node| Box::pin(async { Err("there is no other node".to_owned()) })),
            backups: Arc::new(NoBackups),
            shared_dir: None,
            volume_driver: Arc::new(self.host.clone()),
            input_store: None,
            key_store: None,
            adapters: vec![Arc::new(FaultyAdapter {
                inner: self.jobs.clone(),
                failures: self.adapter_failures.clone(),
                start_failures: self.start_failures.clone(),
            })],
            adapters_missing: Vec::new(),
        };
        self.supervisor = Supervisor::new();
        let hypervisor = Arc::new(self.host.clone());
        let started =
            Agent::start(self.engine.clone(), hypervisor, self.host.parts(), self.supervisor.clone(), options).await;
        self.agent = Some(started?);
        Ok(())
    }

    /// Drops the agent abruptly, as if its process had been killed.
    pub async fn crash_agent(&mut self) {
        let before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
        self.agent = None;
        self.supervisor = Supervisor::new();
        // Aborted tasks are only dropped when they are next scheduled.
        for _ in 0..before {
            tokio::task::yield_now().await;
        }
    }

    pub async fn stop_agent(&mut self) {
        self.supervisor.stop().await;
        // The log may reject the write.
        let _ = self.agent.take().unwrap().report_down().await;
    }

    pub async fn new_vm(&self, spec: VmSpec) -> VmId {
        self.try_new_vm(spec).await.unwrap()
    }

    pub async fn try_new_vm(&self, spec: VmSpec) -> Result<VmId, Refusal> {
        let new = Command::VmNew { name: None, spec, key: None };
        match self.engine.submit(root(), vec![new]).await?.as_slice() {
            [Reply::Created(id)] => Ok(VmId(*id)),
            other => panic!("{other:?}"),
        }
    }

    pub async fn send(&self, vm: VmId, verb: VmVerb) -> Result<(), Refusal> {
        let command = Command::Vm { vm, verb, conditions: Conditions::default() };
        self.engine.submit(root(), vec![command]).await.map(drop)
    }

    pub async fn start(&self, vm: VmId) {
        self.send(vm, VmVerb::Start).await.unwrap();
    }

    pub async fn stop(&self, vm: VmId) {
        self.send(vm, VmVerb::Stop { grace_ms: None }).await.unwrap();
    }

    /// Waits until the VM satisfies `predicate`, and returns it.
    pub async fn wait_until(&self, id: VmId, description: &str, predicate: impl Fn(&Vm) -> bool) -> Arc<Vm> {
        let mut changes = self.engine.changes();
        let seen = async {
            loop {
                changes.borrow_and_update();
                match self.engine.state().vms.get(id) {
                    Some(vm) if predicate(vm) => return vm.clone(),
                    Some(_) => changes.changed().await.unwrap(),
                    None => panic!("vm {id} was deleted before it was {description}"),
                }
            }
        };
        match tokio::time::timeout(SIMULATED_TIMEOUT, seen).await {
            Ok(vm) => vm,
            Err(_) => panic!(
                "vm {id} is not {description}: {:?}\n{:#?}\n{:?}",
                self.engine.state().vms.get(id),
                self.status(),
                self.host.calls()
            ),
        }
    }

    pub async fn wait_for_state(&self, id: VmId, actual: ActualState) -> Arc<Vm> {
        self.wait_until(id, &actual.to_string(), |vm| vm.power.actual() == actual).await
    }

    /// Waits until the VM has been deleted.
    pub async fn wait_until_deleted(&self, id: VmId) {
        let mut changes = self.engine.changes();
        let gone = changes.wait_for(|_| self.engine.state().vms.get(id).is_none());
        let in_time = tokio::time::timeout(SIMULATED_TIMEOUT, gone).await.is_ok();
        assert!(in_time, "vm {id} still exists: {:?} {:#?}", self.engine.state().vms.get(id), self.status());
    }

    pub fn vm(&self, id: VmId) -> Arc<Vm> {
        self.engine.state().vms.get(id).cloned().unwrap()
    }

    pub fn status(&self) -> Vec<(String, String)> {
        self.agent.as_ref().map(LocalNode::status).unwrap_or_default()
    }

    /// The leftovers in the node's status, without their reasons and pids.
    pub fn leftovers(&self) -> BTreeSet<String> {
        let named = |line: &str| {
            let (description, _reason) = line.split_once(": ").unwrap();
            match description.strip_prefix("process ") {
                Some(process) => format!("process {}", process.split_once(' ').unwrap().1),
                None => description.to_owned(),
            }
        };
        self.status().iter().filter(|(key, _)| key == "leftover").map(|(_, line)| named(line)).collect()
    }

    /// Asserts that a deleted VM has left nothing behind.
    pub fn assert_clean(&self, vm: VmId, context: &str) {
        assert_eq!(self.host.resources(vm.0), BTreeSet::new(), "{context}: {:?}", self.host.calls());
        assert_eq!(self.host.disk_count(vm.0), 0, "{context}: disks");
        assert_eq!(self.leftovers(), BTreeSet::new(), "{context}");
        assert!(!self.dir.path().join("data/vms").join(vm.to_string()).exists(), "{context}: directory remains");
        let machines = ("machines".to_owned(), self.host.simulated.run_dirs().len().to_string());
        assert!(self.status().contains(&machines), "{context}: {:?}", self.status());
        let state = self.engine.state();
        let pool = state.ipam.pool("default").unwrap();
        assert!(pool.leases().all(|(_, lease)| lease.holder != vm.0), "{context}: IP lease remains");
        assert_eq!(self.host.violations(), Vec::<String>::new(), "{context}");
    }
}

/// A VM that uses every kind of resource and is never restarted automatically.
pub fn spec() -> VmSpec {
    VmSpec { disk_bytes: Some(1 << 20), restart: RestartPolicy::Never, grace_ms: 5_000, ..VmSpec::default() }
}

pub async fn advance(time: Duration) {
    tokio::time::sleep(time).await;
}

/// An adapter that yields and injects failures. Like a real one it outlives the agent, so its attempts have
/// directories.
struct FaultyAdapter {
    inner: SimulatedAdapter,
    failures: Arc<AtomicU64>,
    start_failures: Arc<AtomicU64>,
}

/// Fails and decrements the counter, unless it is zero.
fn inject_failure(remaining: &AtomicU64) -> Result<(), AdapterError> {
    match remaining.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| remaining.checked_sub(1)) {
        Ok(_) => Err(AdapterError::Failed("it does not work now".to_owned())),
        Err(_) => Ok(()),
    }
}

impl FaultyAdapter {
    async fn may_fail(&self) -> Result<(), AdapterError> {
        tokio::task::yield_now().await;
        inject_failure(&self.failures)
    }
}

#[async_trait::async_trait]
impl Adapter for FaultyAdapter {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.inner.probe().await
    }

    async fn start(&self, order: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        inject_failure(&self.start_failures)?;
        self.inner.start(order).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        self.may_fail().await?;
        self.inner.adopt(run_dir).await
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.may_fail().await?;
        self.inner.remove(run_dir).await
    }

    async fn output(&self, run_dir: &Path, which: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        self.inner.output(run_dir, which).await
    }
}

/// A single node has nothing to recover.
struct NoBackups;

#[async_trait::async_trait]
impl BackupSource for NoBackups {
    async fn list(&self, _plan: &str, _vm: VmIdentity) -> Result<Listing, SourceError> {
        Ok(Listing { backups: Vec::new(), problems: Vec::new() })
    }

    fn read(&self, _backup: &SavedBackup, _part: Part) -> BoxStream<'static, Result<bytes::Bytes, SourceError>> {
        futures::stream::iter([Err(SourceError::Unusable("there is no such backup".to_owned()))]).boxed()
    }
}
