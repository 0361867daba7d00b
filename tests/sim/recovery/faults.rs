//! Outages that outlast a lease, and faults aimed at each step of the recoveries that follow.

use super::backups::plan_hosts;
use crate::disks::{DiskCopy, Storage};
use crate::faults::{FaultKind, FaultSchedule, Outage};
use crate::migration::faults::NODE_FAULTS;
use crate::operator::{id_of, root};
use crate::run::Simulation;
use crate::world::World;
use blixard::engine::state::recovery::Outcome;
use blixard::engine::state::{
    Command, Conditions, DiskKey, NodeId, NodeVerb, OperationKind, OperationVerb, State, Vm, VmId, VmVerb, VolumeId,
};
use std::collections::BTreeSet;

/// Enough for the first VMs to start and be saved.
const FIRST_OUTAGE_MS: u64 = 16_000;
/// The share of the outages that begin with a power cut of all nodes.
const POWER_CUT_PERCENT: u64 = 15;
const OUTAGES: &[Outage] =
    &[Outage::Power, Outage::Power, Outage::Network, Outage::Network, Outage::Daemon, Outage::FrozenHost];

/// A point that a recovery has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// The target has made this many requests to the plans' nodes.
    Restoring {
        vm: VmId,
        attempt: u64,
        requests: u64,
        has_chosen: bool,
    },
    /// Its disks are complete, and only the commit is missing.
    Written {
        vm: VmId,
        attempt: u64,
    },
    Committed {
        vm: VmId,
        at_ms: u64,
    },
    /// The old node is back, and takes a disk over.
    Keeping {
        volume: VolumeId,
        has_data: bool,
        is_reported: bool,
    },
    /// A kept volume becomes its VM's first disk again.
    HandingOver {
        volume: VolumeId,
        has_data: bool,
    },
}

/// The hosts that a step involves.
#[derive(Debug, Clone, Copy)]
struct Parties {
    vm: VmId,
    lost: usize,
    /// The host that has to take the next step.
    acting: usize,
}

pub struct RecoveryFaults {
    next_outage_at: u64,
    seen: BTreeSet<Step>,
}

fn host(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl RecoveryFaults {
    pub fn new(start_ms: u64) -> RecoveryFaults {
        RecoveryFaults { next_outage_at: start_ms + FIRST_OUTAGE_MS, seen: BTreeSet::new() }
    }

    pub fn step(&mut self, simulation: &mut Simulation, schedule: &mut FaultSchedule) {
        let world = simulation.world.clone();
        let Some(config) = world.config.recovery else { return };
        let state = world.reference().state.clone();
        if world.now() >= self.next_outage_at {
            self.lose_node(simulation, schedule, &state);
        }
        for (step, parties) in steps(&world, &state) {
            // A restore has many steps, and the others one each.
            let weight = if matches!(step, Step::Restoring { .. }) { 1 } else { 5 };
            if self.seen.insert(step) && world.random().below(200) < weight * config.fault_percent {
                world.trace(format_args!("a fault strikes at {step:?}"));
                inject(simulation, schedule, &state, parties);
            }
        }
    }

    /// Usually takes the node with the most local disks that is not the only one with backups.
    fn lose_node(&mut self, simulation: &mut Simulation, schedule: &mut FaultSchedule, state: &State) {
        let world = simulation.world.clone();
        let mut members = simulation.members();
        world.random().shuffle(&mut members);
        let plans = plan_hosts(state);
        let local_disks = |host: &usize| state.vms.on_node(id_of(*host)).filter(|vm| vm.has_local_disk()).count();
        let fullest = members.iter().copied().filter(|host| plans != [*host]).max_by_key(local_disks);
        let victim = fullest.filter(|_| world.random().percent(85)).unwrap_or(members[0]);
        let duration_ms = world.random().between(16_000, 36_000);
        if world.random().percent(POWER_CUT_PERCENT) {
            let cut_ms = world.random().between(5_000, 30_000);
            self.next_outage_at = world.now() + cut_ms + duration_ms + 5_000;
            world.fault(format_args!("all nodes lose power for {cut_ms} ms, and node {} for longer", victim + 1));
            for host in members {
                let off_ms = cut_ms + if host == victim { duration_ms } else { world.random().below(3_000) };
                schedule.begin_outage(simulation, host, Outage::Power, off_ms);
            }
            return;
        }
        self.next_outage_at = world.now() + duration_ms + world.random().between(3_000, 12_000);
        take_down(simulation, schedule, victim, duration_ms);
    }
}

fn take_down(simulation: &mut Simulation, schedule: &mut FaultSchedule, host: usize, duration_ms: u64) {
    let outage = OUTAGES[simulation.world.random().index(OUTAGES.len())];
    simulation.world.fault(format_args!("node {} is down for {duration_ms} ms: {outage:?}", host + 1));
    schedule.begin_outage(simulation, host, outage, duration_ms);
}

fn steps(world: &World, state: &State) -> Vec<(Step, Parties)> {
    let mut steps = Vec::from_iter(state.vms.iter().filter_map(|vm| step_of(world, state, vm)));
    for volume in state.volumes.iter() {
        let Some((kept, node)) = volume.kept.as_ref().zip(volume.node) else { continue };
        if !state.nodes.get(node).is_some_and(|node| node.is_live()) {
            continue;
        }
        if let Some(vm) = volume.heir() {
            let root = DiskCopy { storage: Storage::Host(host(node)), disk: DiskKey::Root(vm) };
            let step = Step::HandingOver { volume: volume.id, has_data: world.disks().read(root).is_some() };
            steps.push((step, Parties { vm, lost: host(node), acting: host(node) }));
        }
        let has_data = DiskCopy::of(&volume.disk(state)).is_some_and(|copy| world.disks().read(copy).is_some());
        let step = Step::Keeping { volume: volume.id, has_data, is_reported: !volume.awaits_old_disk() };
        steps.push((step, Parties { vm: kept.vm.id, lost: host(node), acting: host(node) }));
    }
    steps
}

fn step_of(world: &World, state: &State, vm: &Vm) -> Option<(Step, Parties)> {
    let Some(recovery) = vm.operations.recovery() else {
        let record = vm.recovery.record()?;
        let Outcome::Done { at_ms, .. } = record.outcome else { return None };
        let parties = Parties { vm: vm.id, lost: host(record.node), acting: host(vm.power.node()?) };
        return Some((Step::Committed { vm: vm.id, at_ms }, parties));
    };
    let parties = Parties { vm: vm.id, lost: host(recovery.from), acting: host(recovery.target) };
    let attempt = recovery.attempt;
    let mut copies = state.lost_disks(vm, recovery.from).into_iter();
    if copies.all(|disk| world.disks().read(DiskCopy { storage: Storage::Host(parties.acting), disk }).is_some()) {
        return Some((Step::Written { vm: vm.id, attempt }, parties));
    }
    let requests = world.backups().steps.get(&vm.id).copied().unwrap_or_default();
    Some((Step::Restoring { vm: vm.id, attempt, requests, has_chosen: recovery.backup.is_some() }, parties))
}

fn inject(simulation: &mut Simulation, schedule: &mut FaultSchedule, state: &State, parties: Parties) {
    let world = simulation.world.clone();
    let Parties { vm, lost, acting } = parties;
    let plan = world.random().pick(&plan_hosts(state)).copied().unwrap_or(acting);
    let leader = world.raft().leader().unwrap_or(acting);
    let victim = [acting, acting, plan, leader][world.random().index(4)];
    let kind = NODE_FAULTS[world.random().index(NODE_FAULTS.len())];
    let short_ms = world.random().between(50, 3_000);
    let long_ms = world.random().between(14_000, 22_000);
    let choice = world.random().below(100);
    match choice {
        0..20 => {
            world.fault(format_args!("node {} returns", lost + 1));
            simulation.end_outage(lost);
        }
        // A smaller cluster would only lose its quorum.
        20..35 if acting != lost && world.raft().voters() >= 5 => {
            take_down(simulation, schedule, acting, long_ms);
            world.fault(format_args!("node {} stays away until the target is lost too", lost + 1));
            simulation.kill(lost, long_ms + 5_000);
        }
        20..40 => take_down(simulation, schedule, victim, long_ms),
        40..44 => schedule.inject(simulation, FaultKind::IsolateLeader, leader, short_ms),
        44..48 => {
            world.fault(format_args!("the backup directory of node {} is unmounted", plan + 1));
            let mut backups = world.backups();
            let until_ms = backups.unmounted_until.entry(plan).or_default();
            *until_ms = (world.now() + short_ms).max(*until_ms);
        }
        48..52 => {
            world.fault(format_args!("node {} is full", acting + 1));
            world.disks().fill(Storage::Host(acting), world.now() + short_ms);
        }
        52..68 => {
            let commands = interferences(state, parties);
            let command = commands[world.random().index(commands.len())].clone();
            world.fault(format_args!("an admin interferes with vm {vm}: {command}"));
            simulation.submit_detached(root(), vec![command]);
        }
        _ => schedule.inject(simulation, kind, victim, short_ms),
    }
}

fn interferences(state: &State, parties: Parties) -> Vec<Command> {
    let Parties { vm, lost, acting } = parties;
    let verbs = [VmVerb::Start, VmVerb::Stop { grace_ms: None }, VmVerb::Kill, VmVerb::Restart, VmVerb::Delete];
    let mut commands = Vec::from(verbs.map(|verb| Command::Vm { vm, verb, conditions: Conditions::default() }));
    for host in [lost, acting] {
        commands.push(Command::Node { node: id_of(host), verb: NodeVerb::Drain, conditions: Conditions::default() });
    }
    let operation = state.vms.get(vm).and_then(|vm| vm.operations.get(OperationKind::Recover)?.id);
    commands.extend(operation.map(|operation| Command::Operation { operation, verb: OperationVerb::Cancel }));
    commands
}
