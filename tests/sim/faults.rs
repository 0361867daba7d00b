//! The fault schedule. Each seed enables a random subset of fault kinds (swarm testing), so that combinations that are
//! rare in a full mix become common.

use crate::run::Simulation;
use crate::vm_processes::FaultRates;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// The daemon is killed and restarted.
    Crash,
    /// The daemon is killed in the middle of an operation.
    CrashMidway,
    /// The host loses power.
    Reboot,
    /// The daemon is frozen, then resumes.
    FreezeDaemon,
    /// The whole host is frozen, then resumes.
    FreezeHost,
    /// The network is partitioned.
    Partition,
    /// One direction of a link is cut.
    OneWay,
    /// The leader is isolated.
    IsolateLeader,
    /// Leadership changes.
    NewLeader,
    /// A node stops applying entries for a while.
    Lag,
    /// A node loses its store.
    LoseStore,
    /// Messages are lost.
    Loss,
    /// Messages are delayed.
    Delay,
    WallJump,
    WallStops,
    Drift,
    /// A VM crashes or powers off by itself.
    VmExit,
    /// A host's hypervisor fails, hangs and reports false results.
    HypervisorFaults,
}

const KINDS: &[FaultKind] = &[
    FaultKind::Crash,
    FaultKind::CrashMidway,
    FaultKind::Reboot,
    FaultKind::FreezeDaemon,
    FaultKind::FreezeHost,
    FaultKind::Partition,
    FaultKind::OneWay,
    FaultKind::IsolateLeader,
    FaultKind::NewLeader,
    FaultKind::Lag,
    FaultKind::LoseStore,
    FaultKind::Loss,
    FaultKind::Delay,
    FaultKind::WallJump,
    FaultKind::WallStops,
    FaultKind::Drift,
    FaultKind::VmExit,
    FaultKind::HypervisorFaults,
];

/// How a node is away for longer than its lease.
#[derive(Debug, Clone, Copy)]
pub enum Outage {
    Daemon,
    FrozenDaemon,
    FrozenHost,
    Network,
    Power,
}

/// The recovery from a lasting fault.
#[derive(Debug)]
enum Recovery {
    Network,
    Outage(usize),
    Hypervisor(usize),
}

pub struct FaultSchedule {
    kinds: Vec<FaultKind>,
    next_at: u64,
    /// The longest pause between two faults.
    pause_max_ms: u64,
    /// The times at which a node goes down for longer than a lease.
    outages_at: Vec<u64>,
    recoveries: BTreeMap<(u64, u64), Recovery>,
    last_recovery_id: u64,
}

impl FaultSchedule {
    pub fn new(simulation: &Simulation, start_ms: u64, duration_ms: u64) -> FaultSchedule {
        let mut random = simulation.world.random();
        let mut kinds: Vec<FaultKind> = KINDS.iter().copied().filter(|_| random.percent(60)).collect();
        kinds.push(FaultKind::Crash);
        // `--recovery` has outages of its own, during which the other nodes must usually keep their quorum.
        let is_recovery = simulation.world.config.recovery.is_some();
        let outages = if is_recovery { 0 } else { random.between(1, 2) };
        let outages_at = (0..outages).map(|_| start_ms + random.below(duration_ms.saturating_sub(26_000))).collect();
        let pause_max_ms = random.between(1_500, 6_000) * if is_recovery { 6 } else { 1 };
        FaultSchedule {
            kinds,
            next_at: start_ms + 1_000,
            pause_max_ms,
            outages_at,
            recoveries: BTreeMap::new(),
            last_recovery_id: 0,
        }
    }

    /// Runs the faults and recoveries that are due.
    pub fn step(&mut self, simulation: &mut Simulation) {
        let now = simulation.world.now();
        while let Some(entry) = self.recoveries.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                Recovery::Network => simulation.world.raft().network.heal(),
                Recovery::Outage(node) => simulation.world.raft().network.reconnect(node),
                Recovery::Hypervisor(host) => simulation.world.vms().set_fault_rates(host, FaultRates::default()),
            }
        }
        if let Some(at) = self.outages_at.iter().position(|at| *at <= now) {
            self.outages_at.remove(at);
            self.inject_outage(simulation);
        }
        if now < self.next_at {
            return;
        }
        let (kind, node, pause, duration_ms) = {
            let mut random = simulation.world.random();
            let kind = random.pick(&self.kinds).copied().unwrap_or(FaultKind::Crash);
            let node = random.index(simulation.world.nodes);
            (kind, node, random.between(200, self.pause_max_ms), random.between(300, 9_000))
        };
        self.next_at = now + pause;
        self.inject(simulation, kind, node, duration_ms);
    }

    fn schedule_recovery(&mut self, at: u64, recovery: Recovery) {
        self.last_recovery_id += 1;
        self.recoveries.insert((at, self.last_recovery_id), recovery);
    }

    /// Takes a node down until its lease has expired.
    fn inject_outage(&mut self, simulation: &mut Simulation) {
        let world = simulation.world.clone();
        let (method, node, duration_ms) = {
            let mut random = world.random();
            (random.below(6), random.index(world.nodes), random.between(19_000, 26_000))
        };
        // Prefer the node with the most fenced VMs, which the others must then restart.
        let fullest = world.vms().most_fenced().filter(|_| world.random().percent(70));
        let node = fullest.unwrap_or(node);
        world.fault(format_args!("node {} is down for {duration_ms} ms, by method {method}", node + 1));
        let outage = match method {
            0 => Outage::Daemon,
            1 => Outage::FrozenDaemon,
            2..=4 => Outage::FrozenHost,
            _ => Outage::Network,
        };
        self.begin_outage(simulation, node, outage, duration_ms);
    }

    pub fn begin_outage(&mut self, simulation: &mut Simulation, node: usize, outage: Outage, duration_ms: u64) {
        match outage {
            Outage::Daemon => simulation.kill(node, duration_ms),
            Outage::FrozenDaemon => simulation.freeze_daemon(node, duration_ms),
            Outage::FrozenHost => simulation.freeze_host(node, duration_ms),
            Outage::Power => simulation.cut_power(node, duration_ms),
            Outage::Network => {
                simulation.world.raft().network.isolate(node);
                self.schedule_recovery(simulation.world.now() + duration_ms, Recovery::Outage(node));
            }
        }
    }

    pub fn inject(&mut self, simulation: &mut Simulation, kind: FaultKind, node: usize, duration_ms: u64) {
        let world = simulation.world.clone();
        world.fault(format_args!("{kind:?} node {} {duration_ms}", node + 1));
        match kind {
            FaultKind::Crash => simulation.kill(node, duration_ms),
            FaultKind::CrashMidway => simulation.kill_midway(node, duration_ms),
            FaultKind::Reboot => simulation.cut_power(node, duration_ms),
            FaultKind::FreezeDaemon => simulation.freeze_daemon(node, duration_ms),
            FaultKind::FreezeHost => simulation.freeze_host(node, 2 * duration_ms),
            FaultKind::LoseStore => simulation.lose_store(node, duration_ms),
            FaultKind::NewLeader => world.raft().change_leader(&world),
            FaultKind::Lag => world.raft().members[node].lags_until = world.now() + duration_ms,
            FaultKind::VmExit => drop(world.vms().exit_random_vm(&world)),
            FaultKind::WallJump => {
                let by = {
                    let mut random = world.random();
                    let max_ms = if random.percent(15) { 7_200_000 } else { 10_000 };
                    random.below(2 * max_ms) as i64 - max_ms as i64
                };
                simulation.clocks[node].jump(by);
            }
            FaultKind::WallStops => simulation.clocks[node].freeze(world.now() + duration_ms),
            FaultKind::Drift => simulation.clocks[node].drift(&mut world.random()),
            FaultKind::HypervisorFaults => {
                let rates = {
                    let mut random = world.random();
                    let mut part = || if random.percent(50) { random.below(40) } else { 0 };
                    FaultRates {
                        fails: part(),
                        fails_after_effect: part(),
                        hangs: part() / 3,
                        false_success: part(),
                        slow: part(),
                    }
                };
                world.vms().set_fault_rates(node, rates);
                self.schedule_recovery(world.now() + duration_ms, Recovery::Hypervisor(node));
            }
            FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::IsolateLeader
            | FaultKind::Loss
            | FaultKind::Delay => {
                self.inject_network_fault(simulation, kind, node);
                self.schedule_recovery(world.now() + duration_ms, Recovery::Network);
            }
        }
    }

    fn inject_network_fault(&mut self, simulation: &mut Simulation, kind: FaultKind, node: usize) {
        let world = simulation.world.clone();
        let others: Vec<usize> = (0..world.nodes).filter(|other| *other != node).collect();
        let mut random = world.random();
        let mut raft = world.raft();
        let leader = raft.leader().unwrap_or(node);
        match kind {
            FaultKind::Partition => {
                let side: Vec<usize> = others.iter().copied().filter(|_| random.percent(40)).chain([node]).collect();
                for one in &side {
                    let far = (0..world.nodes).filter(|other| !side.contains(other));
                    far.for_each(|other| raft.network.cut_both(*one, other));
                }
            }
            FaultKind::OneWay => {
                let other = random.pick(&others).copied().unwrap_or(node);
                raft.network.cut(node, other);
            }
            FaultKind::IsolateLeader => {
                let far = (0..world.nodes).filter(|other| *other != leader);
                far.for_each(|other| raft.network.cut_both(leader, other));
            }
            FaultKind::Loss => raft.network.loss_percent = random.between(5, 40),
            _ => raft.network.delay_max_ms = random.between(50, 900),
        }
    }
}
