//! A simulated node: the real engine, agent and tree on a single-threaded runtime with its own clock. A crash drops the
//! runtime, which cancels every task at its current await point.

use crate::adapter::FaultyAdapter;
use crate::clients::SimClient;
use crate::disks;
use crate::eviction::start_archive;
use crate::hypervisor::SimHypervisor;
use crate::job_client::JobClient;
use crate::log::SimLog;
use crate::migration::connections;
use crate::queue_client::QueueClient;
use crate::recovery::backups;
use crate::recovery::source::SimBackupSource;
use crate::tree_client::Client;
use crate::upstream::SimUpstream;
use crate::user_client::UserClient;
use crate::world::World;
use blixard::engine::adapters::SimulatedAdapter;
use blixard::engine::agent::lease::expiry;
use blixard::engine::agent::{Agent, AgentOptions};
use blixard::engine::host::{BootClock, HostParts};
use blixard::engine::log::{Log, LogError, WorkerLog, committed};
use blixard::engine::state::ENTRY_FORMAT;
use blixard::engine::state::{Command, DecodeError, NodeId, Principal};
use blixard::engine::{self, Engine, EngineArchive, EngineFailure};
use blixard::fs::Server;
use blixard::text::Refusal;
use blixard::util::clock::{DRIFT_MAX_MS, HybridClock};
use blixard::util::supervisor::Supervisor;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::Instant;

/// Why a node's daemon exited on its own.
#[derive(Debug)]
pub enum DaemonExit {
    /// The next run needs an empty store.
    Stale(String),
    /// The next run can keep the store.
    Restart(String),
}

/// The parts of a running node that the simulator can access.
#[derive(Default)]
pub struct NodeHandles {
    engine: Mutex<Option<Engine>>,
    tree: Mutex<Option<Client>>,
    exit: Mutex<Option<DaemonExit>>,
}

impl NodeHandles {
    pub fn engine(&self) -> MutexGuard<'_, Option<Engine>> {
        self.engine.lock()
    }

    fn tree(&self) -> MutexGuard<'_, Option<Client>> {
        self.tree.lock()
    }

    fn exit(&self) -> MutexGuard<'_, Option<DaemonExit>> {
        self.exit.lock()
    }
}

/// One run of the daemon: a runtime and its clock.
struct DaemonRun {
    runtime: Runtime,
    started: Instant,
    /// The runtime's clock, in milliseconds since the start.
    at_ms: u64,
    handles: Arc<NodeHandles>,
    /// The newest entry observed on this node.
    seen_seq: u64,
    /// The entry up to which its events were checked.
    events_seq: Option<u64>,
}

pub struct Node {
    world: Arc<World>,
    index: usize,
    pub dir: PathBuf,
    /// The job adapter. It outlives the daemon.
    jobs: SimulatedAdapter,
    runs: u64,
    daemon: Option<DaemonRun>,
    /// The node is frozen until this time.
    pub frozen_until: u64,
    /// A worker is not a Raft member.
    pub is_worker: bool,
    /// When the daemon next starts, if it is down.
    pub starts_at: Option<u64>,
    /// The time spent frozen, on the node's own clock.
    missed_ms: u64,
}

impl Node {
    pub fn new(world: &Arc<World>, index: usize, dir: &Path) -> std::io::Result<Node> {
        let dir = dir.join(format!("node{}", index + 1));
        std::fs::create_dir_all(&dir)?;
        let world = world.clone();
        let jobs = SimulatedAdapter::new(Arc::new(SimClock { world: world.clone(), host: index }));
        Ok(Node {
            jobs,
            world,
            index,
            dir,
            is_worker: false,
            runs: 0,
            daemon: None,
            frozen_until: 0,
            starts_at: None,
            missed_ms: 0,
        })
    }

    pub fn is_up(&self) -> bool {
        self.daemon.is_some()
    }

    /// The engine, once it is open.
    pub fn engine(&self) -> Option<Engine> {
        self.daemon.as_ref().and_then(|run| run.handles.engine().clone())
    }

    /// A client of the tree, once it is served.
    pub fn tree(&self) -> Option<Client> {
        self.daemon.as_ref().and_then(|run| run.handles.tree().clone())
    }

    /// Spawns a simulator task on the node's runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(run) = &self.daemon {
            run.runtime.spawn(task);
        }
    }

    /// Starts the daemon, or tries again later if its store is not available yet.
    pub fn start(&mut self) -> std::io::Result<()> {
        if !self.is_worker && !self.world.raft().ensure_store(self.index) {
            self.starts_at = Some(self.world.now() + 500);
            return Ok(());
        }
        self.runs += 1;
        let (capacity, interval) = {
            let mut random = self.world.random();
            (
                if random.percent(30) { random.between(1, 8) as usize } else { committed::QUEUED_APPENDS_MAX },
                random.between(1, 61) as u32,
            )
        };
        let (publisher, committed) = committed::channel(capacity);
        let upstream = Arc::new(SimUpstream::new(&self.world, self.index));
        let (log, feed_publisher, feed) = WorkerLog::open(upstream.clone());
        let follows = self.is_worker.then(|| (upstream, log.publish_start(), feed_publisher));
        let watermark_at_open = self.world.raft().start_node(self.index, self.runs, publisher);
        let (log, committed): (Arc<dyn Log>, _) = if self.is_worker {
            (Arc::new(log), feed)
        } else {
            let (world, node, run) = (self.world.clone(), self.index, self.runs);
            (Arc::new(SimLog { world, node, run, watermark_at_open }), committed)
        };
        let mut builder = Builder::new_current_thread();
        if self.world.has_volumes() {
            // Memory is saved through a socket pair. This thread has both ends, so the run stays deterministic.
            builder.enable_io();
        }
        let runtime = builder.enable_time().start_paused(true).event_interval(interval).build()?;
        let handles = Arc::new(NodeHandles::default());
        let daemon = run_daemon(
            self.world.clone(),
            self.index,
            self.runs,
            (self.dir.clone(), self.jobs.clone()),
            (log, committed, follows),
            handles.clone(),
        );
        let started = runtime.block_on(async {
            let ended = handles.clone();
            tokio::spawn(async move {
                let end = daemon.await;
                ended.exit().replace(end);
            });
            Instant::now()
        });
        self.world.trace(format_args!("node {} starts run {}", self.index + 1, self.runs));
        (self.missed_ms, self.starts_at) = (0, None);
        self.world.hosts[self.index].has_daemon.store(true, Ordering::Relaxed);
        self.daemon = Some(DaemonRun { runtime, started, at_ms: 0, handles, seen_seq: 0, events_seq: None });
        Ok(())
    }

    /// Kills the daemon instantly.
    pub fn crash(&mut self) {
        self.world.raft().stop_node(self.index);
        self.world.hosts[self.index].has_daemon.store(false, Ordering::Relaxed);
        self.daemon = None;
        self.frozen_until = 0;
    }

    /// Simulates a host reboot: running jobs and files in memory are lost.
    pub fn reboot_host(&self) {
        self.jobs.crash();
        self.world.attempts().power_off(self.index);
        // The file may not exist.
        let _ = std::fs::remove_file(self.dir.join("deadline"));
    }

    /// Runs the node for `own_ms` on its own clock. With `polls`, interrupts it after that many scheduler steps
    /// instead.
    pub fn run(&mut self, own_ms: u64, polls: Option<u64>) {
        let Some(run) = &mut self.daemon else { return };
        if self.world.now() < self.frozen_until {
            self.missed_ms += own_ms;
            return;
        }
        self.world.raft().members[self.index].frozen = false;
        let missed = std::mem::take(&mut self.missed_ms);
        run.at_ms += missed + own_ms;
        let until = run.started + Duration::from_millis(run.at_ms);
        run.runtime.block_on(async {
            if missed > 0 {
                tokio::time::advance(Duration::from_millis(missed)).await;
            }
            for _ in 0..polls.unwrap_or(0) {
                tokio::task::yield_now().await;
            }
            if polls.is_none() {
                tokio::time::sleep_until(until).await;
            }
        });
    }

    /// The reason why the daemon exited, if it has.
    pub fn take_exit(&mut self) -> Option<DaemonExit> {
        self.daemon.as_ref().and_then(|run| run.handles.exit().take())
    }

    /// Compares the node's current state and events with the reference.
    pub fn observe(&mut self) {
        let Some(run) = &mut self.daemon else { return };
        let Some(engine) = run.handles.engine().clone() else { return };
        let state = engine.state();
        if state.seq() == run.seen_seq {
            return;
        }
        if state.seq() < run.seen_seq {
            self.world.violation(format!(
                "node {} went back from entry {} to entry {}",
                self.index + 1,
                run.seen_seq,
                state.seq()
            ));
        }
        run.seen_seq = state.seq();
        if self.world.config.is_large {
            return;
        }
        run.events_seq = self.world.reference().compare_events(&self.world, self.index, &engine, run.events_seq);
        let digest = engine.digest_of(state.seq()).unwrap_or_default();
        let short = digest.get(..8).unwrap_or_default();
        self.world.trace(format_args!("node {} is at entry {} with hash {short}", self.index + 1, state.seq()));
        self.world.reference().compare(&self.world, self.index, &state);
    }
}

/// A node's log, its stream of committed records and, for a worker, its connection to the members.
type LogParts = (
    Arc<dyn Log>,
    committed::CommitReceiver,
    Option<(Arc<SimUpstream>, watch::Receiver<Option<u64>>, committed::Publisher)>,
);

/// The equivalent of `blixard serve`, without sockets, FUSE or a disk.
async fn run_daemon(
    world: Arc<World>,
    index: usize,
    run: u64,
    (dir, jobs): (PathBuf, SimulatedAdapter),
    (log, committed, follows): LogParts,
    handles: Arc<NodeHandles>,
) -> DaemonExit {
    let node = NodeId(index as u64 + 1);
    let host = world.clone();
    let wall = move || Ok(host.hosts[index].wall_ms.load(Ordering::Relaxed));
    let steady = world.clone();
    let steady = move || steady.hosts[index].boot_us.load(Ordering::Relaxed) / 1_000;
    let clock = Arc::new(HybridClock::new(wall, DRIFT_MAX_MS).with_monotonic(steady));
    let options = match world.config.is_large {
        true => engine::EngineOptions::default(),
        false => {
            let snapshot_every_records = world.random().between(30, 300);
            let archive = world.config.resident_jobs.map(|_| start_archive(&world, index));
            let archive = archive.map_or(EngineArchive::InMemory, EngineArchive::Given);
            engine::EngineOptions { snapshot_every_records, archive, ..engine::EngineOptions::default() }
        }
    };
    if let Some((upstream, from, feed_publisher)) = follows {
        tokio::spawn(upstream.follow(from, feed_publisher));
    }
    let engine = match Engine::open_with(log, committed, clock, node, run, options).await {
        Ok(engine) => engine,
        Err(error) => return failed_to_open(&world, index, &error),
    };
    handles.engine().replace(engine.clone());
    let supervisor = Supervisor::new();
    let served = tokio::select! {
        served = serve(&world, index, &dir, &engine, &supervisor, jobs) => served,
        reason = engine.failed() => return classify_failure(&world, index, &reason),
    };
    let (agent, server) = match served {
        Ok(served) => served,
        // Startup needs a quorum.
        Err(reason) => return DaemonExit::Restart(reason),
    };
    let workers = world.random().between(1, 3) + u64::from(world.nodes < 5);
    for _ in 0..if world.config.is_large { 0 } else { workers } {
        let tree = Client::new(server.clone());
        let worker = SimClient { world: world.clone(), node: index, tree, seen: BTreeMap::new() };
        tokio::spawn(worker.run());
    }
    let tree = Client::new(server);
    handles.tree().replace(tree.clone());
    if world.config.disables_user {
        tokio::spawn(
            UserClient { world: world.clone(), node: index, tree: tree.clone(), engine: engine.clone() }.run(),
        );
    }
    if world.config.extends_leases {
        tokio::spawn(crate::clients::extend_leases(world.clone(), index, tree.clone()));
    }
    if world.has_volumes() && world.config.recovery.is_none_or(|config| config.other_work_percent > 0) {
        tokio::spawn(crate::migration::callers::run(world.clone(), tree.clone()));
    }
    if world.config.has_updates {
        let node = NodeId(index as u64 + 1);
        tokio::spawn(crate::migration::updates::run(world.clone(), node, engine.clone(), tree.clone()));
    }
    if world.config.recovery.is_some() {
        tokio::spawn(backups::run_plan(world.clone(), index, engine.clone()));
    }
    if world.config.migration.is_some() {
        tokio::spawn(connections::listen(world.clone(), index, agent.clone()));
    }
    if world.has_volumes() {
        let agent = agent.clone();
        tokio::spawn(async move { agent.manage_sleep().await });
    }
    if !world.config.is_large && world.config.migration.is_none_or(|config| config.has_jobs) {
        tokio::spawn(QueueClient { world: world.clone(), tree: tree.clone() }.run());
        tokio::spawn(JobClient { world: world.clone(), node: index, tree, seen: BTreeMap::new() }.run());
    }
    let reason = tokio::select! {
        reason = engine.failed() => reason,
        reason = supervisor.escalated() => EngineFailure::Other(reason),
    };
    drop(agent);
    classify_failure(&world, index, &reason)
}

fn failed_to_open(world: &World, index: usize, error: &LogError) -> DaemonExit {
    let reason = error.to_string();
    world.trace(format_args!("node {} cannot open its engine: {reason}", index + 1));
    // Startup correctly reports a store whose Raft core has stopped as damaged.
    if world.raft().health(index).fatal_error.is_some() {
        return DaemonExit::Stale(reason);
    }
    // The simulated disk never alters data, and all nodes run one version. An applier that fails during startup passes
    // on only the text of a decoding error.
    let is_undecodable = reason.contains(&DecodeError::Damaged(String::new()).to_string());
    if is_undecodable || matches!(error, LogError::Damaged { .. } | LogError::Version { .. }) {
        world.violation(format!("node {} rejects its own log: {reason}", index + 1));
    }
    DaemonExit::Restart(reason)
}

fn classify_failure(world: &World, index: usize, reason: &EngineFailure) -> DaemonExit {
    // The simulated log never loses or changes records, so divergence or a fatal error is a bug.
    match reason {
        other if world.raft().health(index).fatal_error.is_some() => DaemonExit::Stale(other.to_string()),
        EngineFailure::LogEnded(reason) => DaemonExit::Restart(reason.clone()),
        EngineFailure::Diverged(reason) => {
            world.violation(format!("node {} reports that it has diverged: {reason}", index + 1));
            DaemonExit::Stale(reason.clone())
        }
        EngineFailure::Version(reason) | EngineFailure::Archive(reason) | EngineFailure::Other(reason) => {
            world.violation(format!("node {} failed: {reason}", index + 1));
            DaemonExit::Restart(reason.clone())
        }
    }
}

/// Starts the layers above the engine.
async fn serve(
    world: &Arc<World>,
    index: usize,
    dir: &Path,
    engine: &Engine,
    supervisor: &Supervisor,
    jobs: SimulatedAdapter,
) -> Result<(Agent, Server), String> {
    let node = NodeId(index as u64 + 1);
    let name = world.name_of(index);
    if engine.state().cluster().is_none() {
        let init = Command::Init {
            cluster: "sim".into(),
            node: name.clone(),
            admin: "root".into(),
            admin_uid: 0,
            rules: Some(ENTRY_FORMAT),
        };
        engine.submit(Principal::Agent, vec![init]).await.map_err(|refusal| refusal.to_string())?;
    }
    let reach = Command::NodeReach {
        address: format!("{name}!5640"),
        entry_format: ENTRY_FORMAT,
        release: "simulated".to_owned(),
    };
    engine.submit(Principal::Agent, vec![reach]).await.map_err(|refusal| refusal.to_string())?;
    let machines = SimHypervisor { world: world.clone(), host: index };
    let has_shared_storage = world.config.migration.is_some_and(|config| config.has_shared_storage);
    let volume_driver = Arc::new(world.disks().driver(index));
    let options = AgentOptions {
        volume_driver,
        node,
        data_dir: dir.to_owned(),
        images_dir: dir.parent().map(|parent| parent.join("images")).unwrap_or_default(),
        guest_agent: vec![dir.join("blixard-guest")],
        memory_bytes: None,
        cpus: Some(8).filter(|_| !world.config.is_large),
        // A large cluster reports timings, so it uses the default drift. Otherwise allow no more drift than the
        // simulated clocks have.
        lease: expiry::LeaseOptions {
            length_ms: 10_000,
            drift_percent: if world.config.is_large { 20 } else { 1 },
            grace_ms: 2_000,
        },
        set_log_filter: Arc::new(|_| Ok(())),
        create_join_token: Arc::new(|| Err(Refusal::fault("nobody joins here"))),
        open_remote_disk: disks::disk_fetcher(world),
        backups: Arc::new(SimBackupSource { world: world.clone(), host: index }),
        connect_for_migration: connections::connector(world, index),
        shared_dir: has_shared_storage.then(|| dir.with_file_name(disks::SHARED_DIR)),
        input_store: None,
        key_store: None,
        adapters: vec![Arc::new(FaultyAdapter {
            world: world.clone(),
            host: index,
            engine: engine.clone(),
            simulated: jobs,
        })],
        adapters_missing: Vec::new(),
    };
    let clock = Arc::new(SimClock { world: world.clone(), host: index });
    let host = HostParts { clock, ..HostParts::none(Arc::new(machines.clone())) };
    let agent = Agent::start(engine.clone(), Arc::new(machines), host, supervisor.clone(), options)
        .await
        .map_err(|error| error.to_string())?;
    let server = Server::new(engine.clone(), Arc::new(agent.clone()), node, PathBuf::from("/nowhere"));
    Ok((agent, server))
}

/// The boot-time clock of a host.
struct SimClock {
    world: Arc<World>,
    host: usize,
}

impl BootClock for SimClock {
    fn now_ns(&self) -> u64 {
        self.world.hosts[self.host].boot_us.load(Ordering::Relaxed) * 1_000
    }
}
