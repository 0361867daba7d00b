//! Lightweight workers for the scale simulation. They have no replica: each reads a voter's state, acts on it
//! immediately, and reports like an agent, with one entry per report. Appends go through that voter and are retried
//! until accepted. Leases are real: a worker whose lease expires kills its fenced VMs.

use crate::node::Node;
use crate::raft::{LeaderResponse, LogRequest};
use crate::world::{START_MS, World};
use blixard::engine::state::{
    ActualState, Command, ENTRY_FORMAT, Entry, EntryId, Image, NodeId, Principal, State, Vm, VmId, VmReport,
};
use blixard::util::clock::HybridTime;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The same as for the voters' agents.
const LEASE_MS: u64 = 10_000;
/// Renewals per lease length.
const RENEWALS: u64 = 3;
/// Records per append, as in the engine's appender.
const RECORDS_MAX: usize = 256;
const RESPONSE_TIMEOUT_MS: u64 = 5_000;
/// The delay before an append is retried.
const RETRY_DELAY_MS: u64 = 300;

/// A VM on a worker.
#[derive(Debug, Clone, Copy)]
struct Guest {
    generation: u64,
    fenced: bool,
    is_up: bool,
}

struct PendingAppend {
    records: Arc<LogRequest>,
    at: u64,
    renews: bool,
    /// `None` while waiting to retry.
    response: Option<oneshot::Receiver<LeaderResponse>>,
    retry_at: u64,
}

struct LightWorker {
    id: NodeId,
    follows: usize,
    n: u64,
    at: HybridTime,
    counter: u64,
    renew_at: u64,
    lease_ends: u64,
    guests: BTreeMap<VmId, Guest>,
    /// When each guest finishes booting or stopping.
    due: BTreeSet<(u64, VmId)>,
    reports: VecDeque<Command>,
    pending: Option<PendingAppend>,
}

#[derive(Default)]
pub struct LightWorkers {
    all: BTreeMap<NodeId, LightWorker>,
    /// The last state observed on each voter.
    seen: BTreeMap<usize, Arc<State>>,
    /// The node of each VM's process.
    processes: BTreeMap<VmId, NodeId>,
    last_pid: u32,
}

impl LightWorker {
    fn report(&mut self, vm: VmId, generation: u64, report: VmReport) {
        self.reports.push_back(Command::VmReport { vm, generation, report });
    }

    /// `now` is the cluster time. No timestamp may be earlier.
    fn records(&mut self, world: &World, now: HybridTime, renewal: Option<Command>) -> Vec<Bytes> {
        let reports = self.reports.len().min(RECORDS_MAX);
        let commands: Vec<Command> = renewal.into_iter().chain(self.reports.drain(..reports)).collect();
        let at = HybridTime::from_millis(START_MS + world.now()).max(now).max(self.at);
        self.at = at;
        let mut record = |command| {
            self.n += 1;
            let id = EntryId { node: self.id, boot: 1, n: self.n };
            Bytes::from(Entry { id, at, by: Principal::Agent, commands: vec![command] }.encode())
        };
        commands.into_iter().map(&mut record).collect()
    }

    /// Sends pending reports and lease renewals, or retries the append in flight.
    fn append(&mut self, world: &World, nodes: &[Node]) {
        let now = world.now();
        if let Some(pending) = &mut self.pending {
            let Some(response) = &mut pending.response else {
                if now >= pending.retry_at {
                    self.follow_another_if_down(nodes);
                    self.send(world);
                }
                return;
            };
            match response.try_recv() {
                Ok(Ok(_)) if pending.renews => (self.lease_ends, self.pending) = (pending.at + LEASE_MS, None),
                Ok(Ok(_)) => self.pending = None,
                Err(oneshot::error::TryRecvError::Empty) if now < pending.at + RESPONSE_TIMEOUT_MS => return,
                _ => (pending.response, pending.retry_at) = (None, now + RETRY_DELAY_MS),
            }
            return;
        }
        let renews = now >= self.renew_at;
        if !renews && self.reports.is_empty() {
            return;
        }
        self.follow_another_if_down(nodes);
        let Some(engine) = nodes[self.follows].engine() else { return };
        let renewal = renews.then(|| {
            self.counter += 1;
            self.renew_at = now + LEASE_MS / RENEWALS;
            Command::LeaseRenew { counter: self.counter, length_ms: LEASE_MS, claim: engine.claim() }
        });
        let records = Arc::new(LogRequest::Append(self.records(world, engine.state().now(), renewal)));
        self.pending = Some(PendingAppend { records, at: now, renews, response: None, retry_at: now });
        self.send(world);
    }

    fn send(&mut self, world: &World) {
        let Some(pending) = &mut self.pending else { return };
        let life = world.raft().members[self.follows].run;
        let result = world.raft().send(world, self.follows, life, &pending.records);
        match result {
            Ok((response, _)) => {
                (pending.response, pending.at) = (Some(response), if pending.renews { pending.at } else { world.now() })
            }
            Err(_) => pending.retry_at = world.now() + RETRY_DELAY_MS,
        }
    }

    fn follow_another_if_down(&mut self, nodes: &[Node]) {
        let mut candidates = (0..nodes.len()).map(|offset| (self.follows + offset) % nodes.len());
        self.follows = candidates.find(|index| nodes[*index].engine().is_some()).unwrap_or(self.follows);
    }
}

impl LightWorkers {
    /// Starts a worker that has joined.
    pub fn start(&mut self, world: &World, id: NodeId, follows: usize, memory_bytes: u64, image: &Image) {
        let mut random = world.random();
        let up = Command::NodeUp {
            host_boot: format!("host-{id}"),
            hypervisor: "simulated".to_owned(),
            memory_bytes,
            cpus: 64,
            vcpus_max: None,
            arch: std::env::consts::ARCH.to_owned(),
            disk_bytes: 0,
        };
        let reach = Command::NodeReach {
            address: format!("w{id}!5640"),
            entry_format: ENTRY_FORMAT,
            release: "simulated".to_owned(),
        };
        let register = Command::ImageRegister {
            name: image.name.clone(),
            size_bytes: image.size_bytes,
            sha256: image.sha256.clone(),
        };
        let worker = LightWorker {
            id,
            follows,
            n: 0,
            at: HybridTime::from_millis(0),
            counter: 0,
            renew_at: world.now() + random.below(LEASE_MS / RENEWALS),
            lease_ends: u64::MAX,
            guests: BTreeMap::new(),
            due: BTreeSet::new(),
            reports: [reach, up, register].into(),
            pending: None,
        };
        self.all.insert(id, worker);
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.all.keys().copied().collect()
    }

    /// Kills a worker's host and all its VMs.
    pub fn kill(&mut self, id: NodeId) {
        self.all.remove(&id);
        self.processes.retain(|_, node| *node != id);
    }

    /// The node of each VM's process.
    pub fn processes(&self) -> &BTreeMap<VmId, NodeId> {
        &self.processes
    }

    /// Advances all workers.
    pub fn step(&mut self, world: &World, nodes: &[Node]) {
        for (voter, node) in nodes.iter().enumerate() {
            let Some(engine) = node.engine() else {
                // The voter is down. Its workers switch to another voter and resynchronize all their VMs.
                if self.seen.remove(&voter).is_some() {
                    self.switch_voter(world, voter, nodes);
                }
                continue;
            };
            let state = engine.state();
            let before = self.seen.insert(voter, state.clone()).unwrap_or_default();
            if before.seq() != state.seq() {
                self.on_state_change(world, voter, &before, &state);
            }
        }
        let ids = self.ids();
        for id in ids {
            self.run_timers(world, id);
            if let Some(worker) = self.all.get_mut(&id) {
                worker.append(world, nodes);
            }
        }
    }

    fn on_state_change(&mut self, world: &World, voter: usize, before: &State, state: &State) {
        let mut changed: Vec<(NodeId, VmId)> = Vec::new();
        for (old, new) in state.vms.changed_since(&before.vms) {
            let of = |vm: Option<&Arc<Vm>>| vm.and_then(|vm| Some((vm.power.node()?, vm.id)));
            changed.extend([of(old), of(new)].into_iter().flatten());
        }
        changed.sort_unstable();
        changed.dedup();
        for (node, vm) in changed {
            if self.all.get(&node).is_some_and(|worker| worker.follows == voter) {
                self.reconcile(world, node, vm, state.vms.get(vm));
            }
        }
    }

    fn switch_voter(&mut self, world: &World, voter: usize, nodes: &[Node]) {
        let followers: Vec<NodeId> =
            self.all.values().filter(|follower| follower.follows == voter).map(|follower| follower.id).collect();
        for id in followers {
            let Some(worker) = self.all.get_mut(&id) else { continue };
            worker.follow_another_if_down(nodes);
            let mut vms: BTreeSet<VmId> = worker.guests.keys().copied().collect();
            let Some(engine) = nodes[worker.follows].engine() else { continue };
            let state = engine.state();
            vms.extend(state.vms.on_node(id).map(|vm| vm.id));
            vms.into_iter().for_each(|vm| self.reconcile(world, id, vm, state.vms.get(vm)));
        }
    }

    fn remove_vm(&mut self, id: NodeId, vm: VmId) {
        if let Some(worker) = self.all.get_mut(&id)
            && worker.guests.remove(&vm).is_some()
        {
            self.processes.remove(&vm);
        }
    }

    /// Reconciles one VM that is, or was, on this worker.
    fn reconcile(&mut self, world: &World, id: NodeId, vm_id: VmId, vm: Option<&Arc<Vm>>) {
        let guest = self.all.get(&id).and_then(|worker| worker.guests.get(&vm_id)).copied();
        let Some(vm) = vm.filter(|vm| vm.power.is_on(id)) else { return self.remove_vm(id, vm_id) };
        if guest.is_some_and(|guest| guest.generation != vm.power.generation()) {
            self.remove_vm(id, vm_id);
            return self.reconcile(world, id, vm_id, Some(vm));
        }
        let now = world.now();
        match vm.power.actual() {
            ActualState::Starting if guest.is_none() => self.launch(world, id, vm),
            ActualState::Stopping => {
                let ends_at = now + world.random().between(20, 1_500);
                let Some(worker) = self.all.get_mut(&id) else { return };
                match worker.guests.get_mut(&vm_id) {
                    Some(guest) => {
                        guest.is_up = true;
                        worker.due.insert((ends_at, vm_id));
                    }
                    None => worker.report(vm_id, vm.power.generation(), VmReport::Ended),
                }
            }
            ActualState::Running | ActualState::Paused if guest.is_none() => {
                world.violation(format!("node {id} has no process of vm {vm_id}, which is {}", vm.power.actual()));
            }
            ActualState::Deleting => {
                self.remove_vm(id, vm_id);
                if let Some(worker) = self.all.get_mut(&id) {
                    worker.report(vm_id, vm.power.generation(), VmReport::Removed);
                }
            }
            _ => {}
        }
    }

    fn launch(&mut self, world: &World, id: NodeId, vm: &Vm) {
        let up_at = world.now() + world.random().between(50, 3_000);
        let Some(worker) = self.all.get_mut(&id) else { return };
        worker
            .guests
            .insert(vm.id, Guest { generation: vm.power.generation(), fenced: vm.power.run().fenced, is_up: false });
        worker.due.insert((up_at, vm.id));
        let other = self.processes.insert(vm.id, id);
        let others = other.map(|node| node.0).or_else(|| world.vms().host_of(vm.id.0).map(|host| host as u64 + 1));
        if let Some(other) = others {
            world.violation(format!("two processes of vm {}: on node {other} and on node {id}", vm.id));
        }
    }

    /// Handles a worker's lease expiry and timers.
    fn run_timers(&mut self, world: &World, id: NodeId) {
        let now = world.now();
        let Some(worker) = self.all.get_mut(&id) else { return };
        if now >= worker.lease_ends {
            worker.lease_ends = u64::MAX;
            let fenced = worker.guests.iter().filter(|(_, guest)| guest.fenced);
            let fenced: Vec<(VmId, u64)> = fenced.map(|(vm, guest)| (*vm, guest.generation)).collect();
            for (vm, generation) in fenced {
                self.remove_vm(id, vm);
                self.all.entry(id).and_modify(|worker| worker.report(vm, generation, VmReport::Fenced));
            }
            return;
        }
        let mut gone = Vec::new();
        while let Some((_, vm)) = worker.due.first().copied().filter(|(at, _)| *at <= now) {
            worker.due.pop_first();
            let Some(guest) = worker.guests.get_mut(&vm) else { continue };
            let generation = guest.generation;
            if guest.is_up {
                gone.push(vm);
                worker.report(vm, generation, VmReport::Ended);
                continue;
            }
            guest.is_up = true;
            self.last_pid += 1;
            worker.report(vm, generation, VmReport::Started { pid: self.last_pid });
            worker.report(vm, generation, VmReport::GuestReady);
        }
        gone.into_iter().for_each(|vm| self.remove_vm(id, vm));
    }
}
