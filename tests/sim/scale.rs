//! Scale simulation: measures the time and memory that a large cluster needs to start all VMs, fail over and drain.

use crate::light_workers::LightWorkers;
use crate::run::Simulation;
use crate::world::{World, WorldConfig};
use blixard::engine::Engine;
use blixard::engine::state::{
    Command, Conditions, ENTRY_FORMAT, HaPolicy, NodeId, NodeRole, NodeScheduleState, NodeVerb, Principal, Reply,
    State, VmId, VmSpec, VmVerb,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// The memory of each VM.
const VM_BYTES: u64 = 64 << 20;
/// Commands per entry when creating VMs.
const BATCH: usize = 250;
/// Entries in flight at once.
const IN_FLIGHT_MAX: usize = 8;
/// The time limit of a phase, in simulated time.
const PHASE_TIMEOUT_MS: u64 = 4 * 3_600_000;
/// The time limit of a failover at any cluster size: twice the sum of lease, grace period and VM start.
const FAILOVER_TIMEOUT_MS: u64 = 30_000;
const POLL_INTERVAL_MS: u64 = 200;
/// The VMs' address pool. The default pool is too small.
const POOL: (&str, &str) = ("large", "10.64.0.0/10");

type BoxError = Box<dyn std::error::Error>;

/// `voters=5,workers=200,vms=100000`
#[derive(Debug, Clone, Copy)]
pub struct Size {
    voters: usize,
    workers: usize,
    vms: usize,
}

impl std::str::FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Size, String> {
        let invalid = || format!("invalid size '{text}': expected a value like voters=5,workers=200,vms=100000");
        let mut fields = BTreeMap::new();
        for pair in text.split(',') {
            let (key, number) = pair.split_once('=').ok_or_else(invalid)?;
            fields.insert(key, number.parse::<usize>().map_err(|_| invalid())?);
        }
        let mut take = |key| fields.remove(key).filter(|number| *number > 0).ok_or_else(invalid);
        let size = Size { voters: take("voters")?, workers: take("workers")?, vms: take("vms")? };
        if fields.is_empty() && size.voters <= 7 { Ok(size) } else { Err(invalid()) }
    }
}

struct LargeCluster {
    simulation: Simulation,
    workers: LightWorkers,
    started: Instant,
    /// The deadline of the current phase, in simulated time.
    deadline_ms: u64,
}

/// A line of /proc/self/status, in MiB.
fn memory_mib(key: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok()).unwrap_or(0) / 1_024
}

/// Runs all phases and prints their results. Returns false if there was a violation.
pub fn run(size: Size, dir: &Path) -> Result<bool, BoxError> {
    let per_node = (size.vms / (size.voters + size.workers) + 1) as u64;
    let plan = WorldConfig {
        memory_bytes: (2 * per_node + 8) * VM_BYTES,
        is_large: true,
        resident_jobs: None,
        extends_leases: false,
        disables_user: false,
        has_updates: false,
        migration: None,
        recovery: None,
    };
    let world = World::with(1, [size.voters, 0, 0], false, plan);
    let mut simulation = Simulation::new(&world, dir)?;
    simulation.form()?;
    let mut cluster =
        LargeCluster { simulation, workers: LightWorkers::default(), started: Instant::now(), deadline_ms: 0 };
    println!("{:<34} {:>9} {:>9} {:>9} {:>9}", "", "simulated", "entries", "wall", "RSS");
    cluster.phase("workers have joined", PHASE_TIMEOUT_MS, |cluster| cluster.join(size.workers))?;
    let before = memory_mib("VmRSS");
    cluster.phase("all VMs run", PHASE_TIMEOUT_MS, |cluster| cluster.create(size.vms))?;
    let replicas = size.voters + 1;
    let grown = memory_mib("VmRSS").saturating_sub(before) * 1_048_576;
    println!(
        "memory per VM: {} bytes in each of {replicas} replicas, including logs",
        grown as usize / size.vms / replicas
    );
    let lost = size.workers.div_ceil(10);
    cluster
        .phase(&format!("{lost} workers and a voter died"), FAILOVER_TIMEOUT_MS, |cluster| cluster.kill_hosts(lost))?;
    cluster.phase("a worker was drained", PHASE_TIMEOUT_MS, LargeCluster::drain)?;
    println!("peak RSS {} MiB", memory_mib("VmHWM"));
    cluster.check_final_state()?;
    let violations = world.violations();
    violations.iter().for_each(|violation| println!("violation {violation}"));
    Ok(violations.is_empty())
}

impl LargeCluster {
    fn world(&self) -> &Arc<World> {
        &self.simulation.world
    }

    fn advance(&mut self) -> Result<(), BoxError> {
        let dt_ms = self.world().random().between(5, 20);
        self.simulation.advance(dt_ms)?;
        let world = self.world().clone();
        self.workers.step(&world, &self.simulation.nodes);
        match world.violations().first() {
            Some(violation) => Err(violation.clone().into()),
            None => Ok(()),
        }
    }

    fn phase(
        &mut self,
        description: &str,
        timeout_ms: u64,
        act: impl FnOnce(&mut LargeCluster) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let seq = |cluster: &LargeCluster| cluster.world().reference().state.seq();
        let (now, before, started) = (self.world().now(), seq(self), self.started.elapsed());
        self.deadline_ms = now + timeout_ms;
        act(self)?;
        let (simulated, wall) =
            ((self.world().now() - now) as f64 / 1_000.0, (self.started.elapsed() - started).as_secs_f64());
        let (entries, rss) = (seq(self) - before, memory_mib("VmRSS"));
        println!("{description:<34} {simulated:>7.1} s {entries:>9} {wall:>7.1} s {rss:>5} MiB");
        Ok(())
    }

    fn run_until(
        &mut self,
        description: &str,
        condition: impl Fn(&LargeCluster, &State) -> bool,
    ) -> Result<(), BoxError> {
        let mut poll_at = 0;
        loop {
            if self.world().now() >= poll_at {
                poll_at = self.world().now() + POLL_INTERVAL_MS;
                let state = self.world().reference().state.clone();
                if condition(self, &state) {
                    return Ok(());
                }
            }
            if self.world().now() > self.deadline_ms {
                return Err(format!("timed out waiting for: {description}").into());
            }
            self.advance()?;
        }
    }

    /// Submits transactions on the first node, several at a time, and returns their replies.
    fn submit(&mut self, entries: Vec<(Principal, Vec<Command>)>) -> Result<Vec<Vec<Reply>>, BoxError> {
        type ResultSlot = Arc<Mutex<Option<Result<Vec<Reply>, String>>>>;
        let (mut rest, mut done) = (VecDeque::from(entries), Vec::new());
        let mut in_flight: VecDeque<ResultSlot> = VecDeque::new();
        while !(rest.is_empty() && in_flight.is_empty()) {
            while in_flight.len() < IN_FLIGHT_MAX
                && let Some((by, commands)) = rest.pop_front()
            {
                let engine = self.engine()?;
                let slot = ResultSlot::default();
                in_flight.push_back(slot.clone());
                self.simulation.nodes[0].spawn(async move {
                    let response = engine.submit(by, commands).await.map_err(|refusal| refusal.to_string());
                    slot.lock().replace(response);
                });
            }
            self.advance()?;
            while let Some(slot) = in_flight.front() {
                let Some(response) = slot.lock().take() else { break };
                done.push(response?);
                in_flight.pop_front();
            }
        }
        Ok(done)
    }

    fn engine(&self) -> Result<Engine, BoxError> {
        self.simulation.nodes[0].engine().ok_or_else(|| "the first node has no engine".into())
    }

    fn join(&mut self, workers: usize) -> Result<(), BoxError> {
        let voters = self.simulation.nodes.len();
        for index in 0..workers {
            let mut secret_sha256 = [0xff; 32];
            secret_sha256[..8].copy_from_slice(&(index as u64).to_le_bytes());
            let expires_ms = self.world().reference().state.now().millis() + 600_000;
            let invite = Command::InviteNew { secret_sha256, role: NodeRole::Worker, expires_ms };
            let name = format!("w{}", index + 1);
            let join = Command::NodeJoin {
                secret_sha256,
                address: format!("{name}!5640"),
                name,
                entry_format: ENTRY_FORMAT,
                release: "simulated".to_owned(),
            };
            self.submit(vec![(root(), vec![invite])])?;
            let joined = self.submit(vec![(Principal::Agent, vec![join])])?;
            let Some([Reply::Created(id)]) = joined.first().map(Vec::as_slice) else {
                return Err(format!("unexpected reply to a worker's join: {joined:?}").into());
            };
            let image = self.world().reference().state.images.named("tiny").cloned().ok_or("there is no image")?;
            let (world, memory_bytes) = (self.world().clone(), self.world().config.memory_bytes);
            self.workers.start(&world, NodeId(*id), index % voters, memory_bytes, &image);
        }
        let all = voters + workers;
        self.run_until("all nodes up", |_, state| {
            let images = state.images.named("tiny").map_or(0, |image| image.nodes.len());
            images == all && state.nodes.iter().filter(|node| node.is_live() && node.lease.counter > 0).count() == all
        })
    }

    fn create(&mut self, vms: usize) -> Result<(), BoxError> {
        let (pool_name, network) = POOL;
        let (name, network) = (pool_name.to_owned(), network.parse()?);
        self.submit(vec![(
            root(),
            vec![Command::PoolNew { name, network, gateway: None, reserved: Vec::new(), settings: Default::default() }],
        )])?;
        let spec = VmSpec {
            memory_bytes: VM_BYTES,
            ha: HaPolicy::Restart,
            pool: Some(pool_name.to_owned()),
            ..VmSpec::default()
        };
        let new = Command::VmNew { name: None, spec, key: None };
        let batches =
            (0..vms).step_by(BATCH).map(|first| (root(), vec![new.clone(); BATCH.min(vms - first)])).collect();
        let created = self.submit(batches)?;
        let start = |reply: &Reply| match reply {
            Reply::Created(id) => {
                Ok(Command::Vm { vm: VmId(*id), verb: VmVerb::Start, conditions: Conditions::default() })
            }
            other => Err(format!("unexpected reply to creating a VM: {other:?}")),
        };
        let starts: Result<Vec<_>, String> =
            created.iter().map(|batch| Ok((root(), batch.iter().map(start).collect::<Result<_, String>>()?))).collect();
        self.submit(starts?)?;
        self.until_running()
    }

    /// Waits until every started VM is running on a live node and has a process.
    fn until_running(&mut self) -> Result<(), BoxError> {
        self.run_until("all running", |cluster, state| {
            let is_there =
                |id: Option<NodeId>| id.and_then(|id| state.nodes.get(id)).is_some_and(|node| node.is_live());
            let mut started = state.vms.iter().filter(|vm| vm.power.generation() > 0);
            started.all(|vm| vm.power.is_running() && is_there(vm.power.node())) && cluster.processes_match(state)
        })
    }

    /// Whether the existing processes are exactly those that the state requires.
    fn processes_match(&self, state: &State) -> bool {
        let voters = self.simulation.nodes.len() as u64;
        let running = self.world().vms().running();
        let of_voters = running.into_iter().map(|(host, vm, _)| (VmId(vm), NodeId(host as u64 + 1)));
        let actual: BTreeMap<VmId, NodeId> =
            self.workers.processes().iter().map(|(vm, node)| (*vm, *node)).chain(of_voters).collect();
        let expected =
            state.vms.iter().filter(|vm| vm.power.is_active()).map(|vm| (vm.id, vm.power.node().unwrap_or(NodeId(0))));
        voters > 0 && actual == expected.collect()
    }

    /// Permanently kills `lost` workers and the last voter, all at once.
    fn kill_hosts(&mut self, lost: usize) -> Result<(), BoxError> {
        let ids = self.workers.ids();
        ids.iter().take(lost).for_each(|id| self.workers.kill(*id));
        if self.simulation.nodes.len() > 2 {
            let last = self.simulation.nodes.len() - 1;
            self.simulation.cut_power(last, PHASE_TIMEOUT_MS);
        }
        self.run_until("all dead workers detected", |_, state| {
            ids.iter().take(lost).all(|id| state.nodes.get(*id).is_some_and(|n| !n.is_live()))
        })?;
        self.until_running()
    }

    fn drain(&mut self) -> Result<(), BoxError> {
        let id = self.workers.ids().first().copied().ok_or("there is no worker")?;
        println!("    it has {} VMs", self.world().reference().state.vms.count_on(id));
        let drain = Command::Node { node: id, verb: NodeVerb::Drain, conditions: Conditions::default() };
        self.submit(vec![(root(), vec![drain])])?;
        self.run_until("drained", |_, state| {
            state.nodes.get(id).is_some_and(|node| node.schedule == NodeScheduleState::Drained)
        })?;
        self.until_running()
    }

    /// Checks that all live voters have reached the same state.
    fn check_final_state(&mut self) -> Result<(), BoxError> {
        let engines: Vec<Engine> = self.simulation.nodes.iter().filter_map(|node| node.engine()).collect();
        self.run_until("all voters at the same entry", |_, state| {
            engines.iter().all(|engine| engine.state().seq() == state.seq())
        })?;
        let hash = self.world().reference().state.hash();
        if engines.iter().any(|engine| engine.state().hash() != hash) {
            self.world().violation("a voter differs from the reference state at the end".to_owned());
        }
        Ok(())
    }
}

fn root() -> Principal {
    Principal::User("root".to_owned())
}
