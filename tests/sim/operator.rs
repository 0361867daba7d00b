//! Simulated cluster operator: joins nodes, decommissions them, and forgets those that die permanently. It also drives
//! the leader's reconciliation of the Raft membership, one change at a time.

use crate::run::{Membership, Simulation};
use crate::world::World;
use blixard::engine::state::{
    Command, Conditions, HaPolicy, NodeId, NodeRole, NodeScheduleState, NodeVerb, Principal, State, VmVerb,
};
use std::collections::BTreeMap;

const RETRY_DELAY_MS: u64 = 3_000;
/// The longest delay before a removed node learns of its removal.
const REMOVAL_DELAY_MAX_MS: u64 = 3_000;
/// The time of a join that is no longer requested.
const NEVER: u64 = u64::MAX;

#[derive(Default)]
pub struct Operator {
    /// Planned joins: (time, host, role).
    joins: Vec<(u64, usize, NodeRole)>,
    leaves_at: Option<u64>,
    dies_at: Option<u64>,
    /// A permanently dead host that has yet to be forgotten.
    dead: Option<usize>,
    submitted_at: u64,
    retire_at: BTreeMap<usize, u64>,
    reconcile_at: u64,
}

pub fn id_of(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

pub fn root() -> Principal {
    Principal::User("root".to_owned())
}

fn verb(node: usize, verb: NodeVerb) -> Command {
    Command::Node { node: id_of(node), verb, conditions: Conditions::default() }
}

/// Picks a learner to promote if the dead node is the only voter. Users may have demoted all others before the death
/// was noticed.
fn replacement_voter(state: &State, dead: NodeId) -> Option<NodeId> {
    let is_alone = state.nodes.voters().all(|node| node.id == dead);
    state.nodes.iter().find(|node| is_alone && node.id != dead && node.role == NodeRole::Learner).map(|node| node.id)
}

/// True if the node that inherits a dead one's shared disks gets unfinished work, and is cordoned. By chance alone,
/// hardly any seed has both.
fn troubles_heirs(world: &World) -> bool {
    world.config.migration.is_some_and(|config| config.has_shared_storage && !config.has_volumes)
}

fn has_staying_vm_with_snapshot(state: &State, node: NodeId) -> bool {
    let mut vms = state.vms.iter().filter(|vm| vm.power.is_on(node) && vm.power.is_active());
    vms.any(|vm| vm.spec.ha == HaPolicy::Stay && !vm.volume.snapshots().is_empty())
}

/// The heir is the last live node.
fn cordon_heir(state: &State) -> Option<Command> {
    let heir = state.nodes.iter().filter(|node| node.is_live()).max_by_key(|node| node.id)?;
    let cordon = Command::Node { node: heir.id, verb: NodeVerb::Cordon, conditions: Conditions::default() };
    (heir.schedule == NodeScheduleState::Open).then_some(cordon)
}

/// These removals wait for the dead node.
fn remove_snapshots_on(simulation: &mut Simulation, dead: NodeId) {
    let state = simulation.world.reference().state.clone();
    for vm in state.vms.iter().filter(|vm| vm.power.is_on(dead)) {
        let Some(snapshot) = vm.volume.snapshots().first() else { continue };
        let verb = VmVerb::RemoveSnapshot { name: snapshot.name.to_string() };
        simulation.submit_detached(root(), vec![Command::Vm { vm: vm.id, verb, conditions: Conditions::default() }]);
    }
}

impl Operator {
    pub fn new(world: &World, start_ms: u64, duration_ms: u64) -> Operator {
        let mut random = world.random();
        let mut at = start_ms;
        let mut joins = Vec::new();
        for index in world.formed..world.nodes {
            at += random.between(3_000, duration_ms / 2);
            let roles = [NodeRole::Voter, NodeRole::Learner, NodeRole::Worker];
            joins.push((at, index, random.pick(&roles).copied().unwrap_or_default()));
        }
        let some_time = |random: &mut crate::random::Random| start_ms + random.between(5_000, duration_ms);
        let leaves_at = random.percent(40).then(|| some_time(&mut random));
        let dies_at = random.percent(40).then(|| some_time(&mut random));
        Operator { joins, leaves_at, dies_at, ..Operator::default() }
    }

    /// Stops further joins and departures. A dead node is still forgotten.
    pub fn finish(&mut self, world: &World) {
        let known = |index: usize| world.reference().state.nodes.get(id_of(index)).is_some();
        // Keep the entries: a submitted join may still commit, and then the node has to start.
        self.joins.iter_mut().filter(|(_, index, _)| !known(*index)).for_each(|(at, ..)| *at = NEVER);
        (self.leaves_at, self.dies_at) = (None, None);
    }

    pub fn is_done(&self) -> bool {
        self.joins.iter().all(|(at, ..)| *at == NEVER) && self.dead.is_none() && self.retire_at.is_empty()
    }

    pub fn step(&mut self, simulation: &mut Simulation) {
        let now = simulation.world.now();
        self.retire_removed(simulation);
        if now >= self.reconcile_at {
            self.reconcile_at = now + 500;
            let world = simulation.world.clone();
            let step = world.raft().reconcile_membership(&world);
            if let Some(command) = step {
                simulation.submit_detached(Principal::Agent, vec![command]);
            }
        }
        if self.leaves_at.is_some_and(|at| at <= now) {
            self.leaves_at = None;
            self.leave(simulation);
        }
        if self.dies_at.is_some_and(|at| at <= now) {
            self.dies_at = None;
            self.kill_host(simulation);
        }
        if now < self.submitted_at + RETRY_DELAY_MS {
            return;
        }
        self.submitted_at = now;
        if let Some(dead) = self.dead {
            let other = replacement_voter(&simulation.world.reference().state, id_of(dead));
            if let Some(other) = other {
                let conditions = Conditions::default();
                simulation
                    .submit_detached(root(), vec![Command::Node { node: other, verb: NodeVerb::Promote, conditions }]);
            }
            let mut commands = Vec::new();
            if troubles_heirs(&simulation.world) {
                commands.extend(cordon_heir(&simulation.world.reference().state));
            }
            commands.push(verb(dead, NodeVerb::Forget));
            simulation.submit_detached(root(), commands);
        }
        self.join(simulation);
    }

    /// Stops nodes that have learned of their removal.
    fn retire_removed(&mut self, simulation: &mut Simulation) {
        let world = simulation.world.clone();
        let now = world.now();
        for index in 0..world.nodes {
            if simulation.membership[index] != Membership::Joined
                || world.reference().state.nodes.get(id_of(index)).is_some()
            {
                continue;
            }
            if world.raft().members[index].votes {
                world.violation(format!("node {} was removed but is still a Raft voter", index + 1));
            }
            let at = *self.retire_at.entry(index).or_insert_with(|| now + world.random().below(REMOVAL_DELAY_MAX_MS));
            if now < at {
                continue;
            }
            self.retire_at.remove(&index);
            self.dead = self.dead.filter(|dead| *dead != index);
            world.trace(format_args!("node {} was removed", index + 1));
            world.vms().kill_dormant(&world, index);
            let is_frozen = world.vms().is_frozen(index);
            let left = world.vms().running().into_iter().find(|(host, ..)| *host == index && !is_frozen);
            if let Some((_, vm, generation)) = left {
                world.violation(format!(
                    "generation {generation} of vm {vm} runs on node {}, which was removed",
                    index + 1
                ));
            }
            simulation.retire(index);
        }
    }

    fn leave(&mut self, simulation: &mut Simulation) {
        let world = simulation.world.clone();
        let members: Vec<usize> = simulation.members();
        if members.len() < 3 {
            return;
        }
        let Some(leaving) = world.random().pick(&members).copied() else { return };
        world.fault(format_args!("node {} is asked to leave", leaving + 1));
        simulation.submit_detached(root(), vec![verb(leaving, NodeVerb::Leave)]);
    }

    /// Kills a host permanently. A voter is only killed if the cluster can spare it, whichever other node is down.
    fn kill_host(&mut self, simulation: &mut Simulation) {
        let world = simulation.world.clone();
        let members: Vec<usize> = simulation.members();
        let mut candidates = members.clone();
        if troubles_heirs(&world) {
            candidates.retain(|host| has_staying_vm_with_snapshot(&world.reference().state, id_of(*host)));
            // It tries again until such a host can be spared.
            self.dies_at = Some(world.now() + RETRY_DELAY_MS);
        }
        let Some(victim) = world.random().pick(&candidates).copied() else { return };
        let is_needed = {
            let raft = world.raft();
            raft.members[victim].votes && (raft.voters() < 4 || !raft.can_spare(victim))
        };
        if members.len() < 3 || is_needed {
            return;
        }
        self.dies_at = None;
        world.fault(format_args!("the host of node {} fails permanently", victim + 1));
        simulation.cut_power(victim, u64::MAX / 4);
        world.raft().members[victim].doomed = true;
        self.dead = Some(victim);
        if troubles_heirs(&world) {
            remove_snapshots_on(simulation, id_of(victim));
        }
    }

    fn join(&mut self, simulation: &mut Simulation) {
        let world = simulation.world.clone();
        let Some((at, index, role)) = self.joins.first().copied() else { return };
        if world.reference().state.nodes.get(id_of(index)).is_some() {
            self.joins.remove(0);
            simulation.admit(index, role);
            return;
        }
        if world.now() < at {
            return;
        }
        let name = {
            // Reuse the name of a node that has left, as if it came back with a new disk, or else take a new name.
            let gone: Vec<usize> =
                (0..index).filter(|other| simulation.membership[*other] == Membership::Left).collect();
            let names: Vec<String> = gone.into_iter().map(|other| world.name_of(other)).collect();
            let free = names.into_iter().find(|name| world.reference().state.nodes.named(name).is_none());
            free.unwrap_or_else(|| format!("n{}", index + 1))
        };
        world.set_name(index, &name);
        let secret_sha256 = [index as u8; 32];
        let expires_ms = world.reference().state.now().millis() + 600_000;
        let invite = Command::InviteNew { secret_sha256, role, expires_ms };
        let join = Command::NodeJoin {
            secret_sha256,
            address: format!("{name}!5640"),
            name,
            entry_format: blixard::engine::state::ENTRY_FORMAT,
            release: "simulated".to_owned(),
        };
        world.trace(format_args!("node {} is invited to join as a {role}", index + 1));
        simulation.submit_in_order(vec![(root(), vec![invite]), (Principal::Agent, vec![join])]);
    }
}
