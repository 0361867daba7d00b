//! State shared by all nodes of a simulation: time, randomness, the log, the hosts and the oracles.

use crate::attempts::Attempts;
use crate::disks::DiskModel;
use crate::driver::Scenario;
use crate::history::History;
use crate::job_client::InputHistory;
use crate::migration::MigrationConfig;
use crate::migration::connections::Connections;
use crate::raft::Raft;
use crate::random::Random;
use crate::recovery::RecoveryConfig;
use crate::recovery::backups::Backups;
use crate::reference::Reference;
use crate::vm_processes::{MEMORY_BYTES, VmProcesses};
use blixard::engine::storage::archive::MemoryStore;
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The wall-clock time at which a simulation starts, in Unix milliseconds.
pub const START_MS: u64 = 1_800_000_000_000;
/// The most violations that one run reports.
const VIOLATIONS_MAX: usize = 20;

/// The clocks and the archive of one host.
#[derive(Debug, Default)]
pub struct Host {
    /// The wall clock, in Unix milliseconds.
    pub wall_ms: AtomicU64,
    /// The boot-time clock. It continues across reboots so that readings stay comparable.
    pub boot_us: AtomicU64,
    pub reboots: AtomicU64,
    pub has_daemon: AtomicBool,
    /// Used only if jobs are evicted.
    pub archive: MemoryStore,
}

#[derive(Debug, Clone, Copy)]
pub struct WorldConfig {
    /// The memory of each host.
    pub memory_bytes: u64,
    /// Scale mode: no per-entry checks, no random workload and no random faults.
    pub is_large: bool,
    /// Set if ended jobs are evicted.
    pub resident_jobs: Option<u64>,
    /// Whether the nodes get `extend-lease`.
    pub extends_leases: bool,
    /// Whether a user who owns VMs is disabled and enabled.
    pub disables_user: bool,
    /// Whether the VMs of containers are updated.
    pub has_updates: bool,
    /// Set if the hypervisors support live migration.
    pub migration: Option<MigrationConfig>,
    pub recovery: Option<RecoveryConfig>,
}

pub struct World {
    /// The number of hosts, including those that may join later.
    pub nodes: usize,
    /// The number of hosts in the initial cluster. Members come first, then workers.
    pub formed: usize,
    pub members: usize,
    names: Mutex<Vec<String>>,
    pub config: WorldConfig,
    now_ms: AtomicU64,
    random: Mutex<Random>,
    raft: Mutex<Raft>,
    vms: Mutex<VmProcesses>,
    disks: Mutex<DiskModel>,
    backups: Mutex<Backups>,
    connections: Mutex<Connections>,
    attempts: Mutex<Attempts>,
    inputs: Mutex<InputHistory>,
    history: Mutex<History>,
    reference: Mutex<Reference>,
    pub hosts: Vec<Host>,
    trace: Mutex<Trace>,
    violations: Mutex<Vec<String>>,
    /// Whether clients generate load.
    pub busy: AtomicBool,
    pub faults: AtomicU64,
    /// Nodes that joined later, and nodes that left.
    pub joined: AtomicU64,
    pub left: AtomicU64,
    /// Times that a worker was referred to a snapshot or switched to another member.
    pub upstream_switches: AtomicU64,
}

struct Trace {
    hash: Sha256,
    printed: bool,
}

impl World {
    pub fn new(seed: u64, nodes: usize, scenario: Scenario, printed: bool) -> Arc<World> {
        let mut random = Random::new(seed ^ 0x5eed);
        let workers = [0, 0, 1, 2][random.index(4)];
        let spares = [0, 0, 1, 2][random.index(4)];
        let has_volumes = matches!(scenario, Scenario::Volumes | Scenario::Recovery);
        World::with(
            seed,
            [nodes, workers, spares],
            printed,
            WorldConfig {
                memory_bytes: MEMORY_BYTES,
                is_large: false,
                resident_jobs: crate::eviction::resident_jobs(seed),
                // In few seeds, because long leases make expiries rare.
                extends_leases: seed.is_multiple_of(10),
                disables_user: seed % 11 == 2,
                has_updates: scenario == Scenario::Volumes && seed % 5 == 2,
                migration: (scenario != Scenario::Cluster).then(|| MigrationConfig::new(&mut random, has_volumes)),
                recovery: (scenario == Scenario::Recovery).then(|| RecoveryConfig::new(&mut random, nodes + workers)),
            },
        )
    }

    /// Creates a world with the given numbers of members, workers and spare hosts that may join later.
    pub fn with(seed: u64, [members, workers, spares]: [usize; 3], printed: bool, config: WorldConfig) -> Arc<World> {
        let (formed, nodes) = (members + workers, members + workers + spares);
        let mut random = Random::new(seed);
        let raft = Raft::new(nodes, random.between(30, 400) as usize);
        let host = |_| Host { wall_ms: AtomicU64::new(START_MS), ..Host::default() };
        Arc::new(World {
            nodes,
            formed,
            members,
            names: Mutex::new((1..=nodes).map(|index| format!("n{index}")).collect()),
            config,
            now_ms: AtomicU64::new(0),
            random: Mutex::new(random),
            raft: Mutex::new(raft),
            vms: Mutex::default(),
            disks: Mutex::default(),
            backups: Mutex::default(),
            connections: Mutex::default(),
            attempts: Mutex::default(),
            inputs: Mutex::default(),
            history: Mutex::default(),
            reference: Mutex::default(),
            hosts: (0..nodes).map(host).collect(),
            trace: Mutex::new(Trace { hash: Sha256::new(), printed }),
            violations: Mutex::default(),
            busy: AtomicBool::new(false),
            faults: AtomicU64::new(0),
            joined: AtomicU64::new(0),
            left: AtomicU64::new(0),
            upstream_switches: AtomicU64::new(0),
        })
    }

    pub fn has_volumes(&self) -> bool {
        self.config.migration.is_some_and(|config| config.has_volumes)
    }

    /// The node name of a host.
    pub fn name_of(&self, index: usize) -> String {
        self.names.lock()[index].clone()
    }

    pub fn set_name(&self, index: usize, name: &str) {
        name.clone_into(&mut self.names.lock()[index]);
    }

    /// The simulated time, in milliseconds since the start.
    pub fn now(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    pub fn set_now(&self, now: u64) {
        self.now_ms.store(now, Ordering::Relaxed);
    }

    pub fn random(&self) -> MutexGuard<'_, Random> {
        self.random.lock()
    }

    pub fn raft(&self) -> MutexGuard<'_, Raft> {
        self.raft.lock()
    }

    pub fn vms(&self) -> MutexGuard<'_, VmProcesses> {
        self.vms.lock()
    }

    pub fn disks(&self) -> MutexGuard<'_, DiskModel> {
        self.disks.lock()
    }

    pub fn backups(&self) -> MutexGuard<'_, Backups> {
        self.backups.lock()
    }

    pub fn connections(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock()
    }

    /// Job attempts. Do not lock the reference while holding this lock.
    pub fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.attempts.lock()
    }

    pub fn inputs(&self) -> MutexGuard<'_, InputHistory> {
        self.inputs.lock()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub fn reference(&self) -> MutexGuard<'_, Reference> {
        self.reference.lock()
    }

    /// Adds a line to the trace hash, and prints it if tracing is on.
    pub fn trace(&self, line: std::fmt::Arguments<'_>) {
        let mut trace = self.trace.lock();
        let line = format!("{:>7} {line}\n", self.now());
        trace.hash.update(line.as_bytes());
        if trace.printed {
            eprint!("{line}");
        }
    }

    /// The hash of all trace lines so far.
    pub fn trace_hash(&self) -> String {
        let hash = self.trace.lock().hash.clone().finalize();
        hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }

    /// Records an injected fault.
    pub fn fault(&self, message: std::fmt::Arguments<'_>) {
        self.faults.fetch_add(1, Ordering::Relaxed);
        self.trace(format_args!("FAULT {message}"));
    }

    /// Records an invariant violation.
    pub fn violation(&self, message: String) {
        self.trace(format_args!("VIOLATION {message}"));
        let mut violations = self.violations.lock();
        if violations.len() < VIOLATIONS_MAX {
            violations.push(message);
        }
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    /// Yields a random number of times, to vary the order of tasks that are ready together.
    pub async fn yield_randomly(&self) {
        let yields = self.random().below(4);
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }
}
