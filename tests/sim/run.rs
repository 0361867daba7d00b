//! Runs one seed: forms a cluster, runs the workload under faults, then stops the faults and waits for the cluster to
//! settle.

use crate::clocks::HostClocks;
use crate::disks::SHARED_DIR;
use crate::driver::Scenario;
use crate::faults::FaultSchedule;
use crate::migration::faults::MigrationFaults;
use crate::migration::{self, MigrationCounts};
use crate::node::{DaemonExit, Node};
use crate::operator::{Operator, id_of};
use crate::recovery::RecoveryCounts;
use crate::recovery::faults::RecoveryFaults;
use crate::recovery::superseded::SupersededWatch;
use crate::settle;
use crate::settle::JobFinisher;
use crate::tree_client::ANN;
use crate::world::World;
use blixard::engine::state::{
    ActualState, Command, Conditions, ENTRY_FORMAT, NodeRole, NodeScheduleState, NodeVerb, Principal, Reply, Role,
    SettingsChanges, Vm, VmSpec,
};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The time limit for forming the cluster, in simulated time.
const FORM_TIMEOUT_MS: u64 = 120_000;
/// The time limit for settling after the last fault. The longest retry backoff is a minute, and an operation that the
/// host refused is retried after 30 s.
const SETTLE_TIMEOUT_MS: u64 = 240_000;
/// The number of objects whose histories are checked for linearizability.
const REGISTERS: usize = 3;

/// The panics of all threads in this process.
pub static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Activity counters of a run.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Counts {
    pub commands: u64,
    pub reads: u64,
    pub faults: u64,
    pub expiries: u64,
    pub entries: u64,
    pub launches: u64,
    /// VM generations that were placed and checked.
    pub placed: u64,
    /// Moves that drains have started.
    pub moves: u64,
    /// Disks that were moved to another host.
    pub disks: u64,
    /// The reverts, clones and removals of snapshots whose results were checked.
    pub disk_jobs: u64,
    /// Volumes that were attached, and processes that have loaded saved memory.
    pub attachments: u64,
    pub resumes: u64,
    pub wakes: u64,
    pub updates_done: u64,
    pub rollbacks: u64,
    pub calls_done: u64,
    pub calls_not_done: u64,
    pub migrations: MigrationCounts,
    pub recoveries: RecoveryCounts,
    /// VMs that fences have killed.
    pub fenced: u64,
    /// Nodes that joined later.
    pub joined: u64,
    /// Nodes that left, or were forgotten.
    #[serde(rename = "gone")]
    pub left: u64,
    /// Times that a worker was referred to a snapshot or switched to another member.
    #[serde(rename = "turned")]
    pub upstream_switches: u64,
    /// Job attempts that were started.
    pub attempts: u64,
    pub jobs_ended: u64,
    pub jobs_lost: u64,
    pub jobs_retried: u64,
    /// Jobs that schedules have created.
    pub jobs_scheduled: u64,
    /// Accepted queue commands.
    #[serde(rename = "queues_told")]
    pub queue_commands: u64,
    pub simulated_ms: u64,
    /// Histories that were too complex for the linearizability checker.
    pub undecided_histories: u64,
    /// This and the following are counted only on the real log.
    pub power_failures: u64,
    pub leaders: u64,
    pub snapshots_installed: u64,
    pub membership_changes: u64,
    /// This and the following are counted only with OpenTofu clients.
    pub locks: u64,
    pub states: u64,
    pub archive_copies: u64,
}

impl Counts {
    pub fn add(&mut self, more: Counts) {
        self.commands += more.commands;
        self.reads += more.reads;
        self.faults += more.faults;
        self.expiries += more.expiries;
        self.entries += more.entries;
        self.launches += more.launches;
        self.placed += more.placed;
        self.moves += more.moves;
        self.disks += more.disks;
        self.disk_jobs += more.disk_jobs;
        self.attachments += more.attachments;
        self.resumes += more.resumes;
        self.wakes += more.wakes;
        self.updates_done += more.updates_done;
        self.rollbacks += more.rollbacks;
        self.calls_done += more.calls_done;
        self.calls_not_done += more.calls_not_done;
        self.migrations.add(more.migrations);
        self.recoveries.add(more.recoveries);
        self.fenced += more.fenced;
        self.joined += more.joined;
        self.left += more.left;
        self.upstream_switches += more.upstream_switches;
        self.attempts += more.attempts;
        self.jobs_ended += more.jobs_ended;
        self.jobs_lost += more.jobs_lost;
        self.jobs_retried += more.jobs_retried;
        self.jobs_scheduled += more.jobs_scheduled;
        self.queue_commands += more.queue_commands;
        self.simulated_ms += more.simulated_ms;
        self.undecided_histories += more.undecided_histories;
        self.power_failures += more.power_failures;
        self.leaders += more.leaders;
        self.snapshots_installed += more.snapshots_installed;
        self.membership_changes += more.membership_changes;
        self.locks += more.locks;
        self.states += more.states;
        self.archive_copies += more.archive_copies;
    }
}

/// The result of one seed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub hash: String,
    pub counts: Counts,
    pub violations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    NotJoined,
    Joined,
    Left,
}

pub struct Simulation {
    pub world: Arc<World>,
    pub nodes: Vec<Node>,
    pub clocks: Vec<HostClocks>,
    pub membership: Vec<Membership>,
    /// Nodes to kill partway through their next time slice: (node, scheduler steps, downtime in ms).
    pending_kills: Vec<(usize, u64, u64)>,
}

type BoxError = Box<dyn std::error::Error>;

impl Simulation {
    pub fn new(world: &Arc<World>, dir: &Path) -> Result<Simulation, BoxError> {
        let tiny = dir.join("images/tiny");
        std::fs::create_dir_all(&tiny)?;
        std::fs::write(tiny.join("image.toml"), "kernel = \"kernel\"\ninitrd = \"initrd\"\n")?;
        std::fs::write(tiny.join("kernel"), "k")?;
        std::fs::write(tiny.join("initrd"), "i")?;
        if world.config.has_updates {
            for marker in ["boots-containers", "runs-services"] {
                std::fs::write(tiny.join(marker), "")?;
            }
        }
        std::fs::create_dir_all(dir.join(SHARED_DIR))?;
        std::fs::write(dir.join(SHARED_DIR).join("id"), "simulated")?;
        let nodes: Result<_, _> = (0..world.nodes).map(|index| Node::new(world, index, dir)).collect();
        let clocks = (0..world.nodes).map(|_| HostClocks::new(&mut world.random())).collect();
        let membership = vec![Membership::NotJoined; world.nodes];
        Ok(Simulation { world: world.clone(), nodes: nodes?, clocks, membership, pending_kills: Vec::new() })
    }

    /// Advances everything by `dt_ms` of simulated time.
    pub fn advance(&mut self, dt_ms: u64) -> Result<(), BoxError> {
        let now = self.world.now() + dt_ms;
        self.world.set_now(now);
        let world = self.world.clone();
        world.raft().step(&world);
        world.vms().step(&world);
        world.connections().step(&world);
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        world.random().shuffle(&mut order);
        for index in order {
            let own_ms = self.clocks[index].advance(now, dt_ms, &world.hosts[index]);
            let midway =
                self.pending_kills.iter().position(|(node, ..)| *node == index).map(|at| self.pending_kills.remove(at));
            let node = &mut self.nodes[index];
            node.run(own_ms, midway.map(|(_, polls, _)| polls));
            node.observe();
            if let Some((_, _, downtime_ms)) = midway {
                self.kill(index, downtime_ms);
            }
            self.supervise(index)?;
        }
        Ok(())
    }

    /// Restarts a daemon that has exited, as a service manager would.
    fn supervise(&mut self, index: usize) -> Result<(), BoxError> {
        let now = self.world.now();
        let node = &mut self.nodes[index];
        if let Some(end) = node.take_exit() {
            let (stale, reason) = match &end {
                DaemonExit::Stale(reason) => (true, reason),
                DaemonExit::Restart(reason) => (false, reason),
            };
            self.world.trace(format_args!("node {} exited (stale store: {stale}): {reason}", index + 1));
            node.crash();
            if stale {
                self.world.raft().wipe_store(index);
            }
            self.nodes[index].starts_at = Some(now + 1_000);
        }
        let node = &mut self.nodes[index];
        if node.starts_at.is_some_and(|at| at <= now) {
            node.start()?;
        }
        Ok(())
    }

    pub fn kill(&mut self, index: usize, downtime_ms: u64) {
        if self.membership[index] != Membership::Joined {
            return;
        }
        let node = &mut self.nodes[index];
        node.crash();
        let restart_at = self.world.now() + downtime_ms;
        node.starts_at = Some(node.starts_at.unwrap_or(0).max(restart_at));
    }

    pub fn kill_midway(&mut self, index: usize, downtime_ms: u64) {
        let polls = self.world.random().below(60);
        self.pending_kills.push((index, polls, downtime_ms));
    }

    pub fn cut_power(&mut self, index: usize, downtime_ms: u64) {
        self.kill(index, downtime_ms);
        self.nodes[index].reboot_host();
        self.world.vms().cut_power(&self.world, index);
        self.world.hosts[index].reboots.fetch_add(1, Ordering::Relaxed);
    }

    pub fn freeze_daemon(&mut self, index: usize, duration_ms: u64) {
        self.nodes[index].frozen_until = self.world.now() + duration_ms;
        self.world.raft().members[index].frozen = self.nodes[index].is_up();
    }

    pub fn freeze_host(&mut self, index: usize, duration_ms: u64) {
        self.freeze_daemon(index, duration_ms);
        self.world.vms().freeze(&self.world, index, duration_ms);
    }

    /// Brings a host back now, unless it has failed permanently.
    pub fn end_outage(&mut self, index: usize) {
        if self.world.raft().members[index].doomed {
            return;
        }
        let now = self.world.now();
        self.world.raft().network.reconnect(index);
        self.world.vms().thaw(index);
        let node = &mut self.nodes[index];
        node.frozen_until = node.frozen_until.min(now);
        node.starts_at = node.starts_at.map(|_| now);
    }

    pub fn lose_store(&mut self, index: usize, downtime_ms: u64) {
        // Losing more stores than the cluster can spare would be unrecoverable.
        if !self.nodes[index].is_worker && self.world.raft().can_spare(index) {
            self.kill(index, downtime_ms);
            self.world.raft().wipe_store(index);
        }
    }

    /// The hosts that are in the cluster.
    pub fn members(&self) -> Vec<usize> {
        (0..self.world.nodes).filter(|index| self.membership[*index] == Membership::Joined).collect()
    }

    /// Starts a node that has joined.
    pub fn admit(&mut self, index: usize, role: NodeRole) {
        self.membership[index] = Membership::Joined;
        self.nodes[index].is_worker = role == NodeRole::Worker;
        if role != NodeRole::Worker {
            self.world.raft().add(index, false);
        }
        self.nodes[index].starts_at = Some(self.world.now());
        self.world.joined.fetch_add(1, Ordering::Relaxed);
    }

    /// Permanently stops a node that is no longer a member.
    pub fn retire(&mut self, index: usize) {
        self.kill(index, 0);
        self.membership[index] = Membership::Left;
        self.nodes[index].starts_at = None;
        self.world.raft().remove(index);
        self.world.left.fetch_add(1, Ordering::Relaxed);
    }

    /// Submits commands on a random node without waiting for the result.
    pub fn submit_detached(&self, by: Principal, commands: Vec<Command>) {
        self.submit_in_order(vec![(by, commands)]);
    }

    /// Like `submit_detached`, for several entries in order. Stops at the first failure.
    pub fn submit_in_order(&self, entries: Vec<(Principal, Vec<Command>)>) {
        let up: Vec<&Node> = self.nodes.iter().filter(|node| node.engine().is_some()).collect();
        let Some(node) = self.world.random().pick(&up).copied() else { return };
        let Some(engine) = node.engine() else { return };
        node.spawn(async move {
            for (by, commands) in entries {
                if engine.submit(by, commands).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Runs the simulation until the condition holds.
    fn run_until(
        &mut self,
        description: &str,
        timeout_ms: u64,
        condition: impl Fn(&Simulation) -> bool,
    ) -> Result<(), BoxError> {
        let deadline = self.world.now() + timeout_ms;
        while !condition(self) {
            if self.world.now() > deadline {
                return Err(format!("timed out after {timeout_ms} ms waiting for {description}").into());
            }
            let dt_ms = self.world.random().between(2, 12);
            self.advance(dt_ms)?;
        }
        Ok(())
    }

    /// Submits commands on the first node that is up, and waits for the result.
    fn submit(&mut self, by: &Principal, commands: Vec<Command>) -> Result<Vec<Reply>, BoxError> {
        let has_engine = |node: &Node| node.engine().is_some();
        let index = self.nodes.iter().position(has_engine).ok_or("no node has an engine")?;
        let node = &self.nodes[index];
        let engine = node.engine().ok_or("no node has an engine")?;
        let (done, result) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Ok(Vec::new()))));
        let (done_flag, result_slot, by) = (done.clone(), result.clone(), by.clone());
        node.spawn(async move {
            let response = engine.submit(by, commands).await;
            *result_slot.lock() = response;
            done_flag.store(true, Ordering::Relaxed);
        });
        let is_answered = || done.load(Ordering::Relaxed);
        self.run_until("a reply", FORM_TIMEOUT_MS, |all| is_answered() || !has_engine(&all.nodes[index]))?;
        if !is_answered() {
            return Err("the node exited before it replied".into());
        }
        let result = result.lock().clone();
        result.map_err(|refusal| refusal.to_string().into())
    }

    /// Joins the initial nodes one at a time, waiting for each to come up.
    pub fn form(&mut self) -> Result<(), BoxError> {
        let root = Principal::User("root".to_owned());
        for index in 0..self.world.formed {
            let name = self.world.name_of(index);
            let role = if index < self.world.members { NodeRole::Voter } else { NodeRole::Worker };
            if index > 0 {
                let secret_sha256 = [index as u8; 32];
                let expires_ms = self.world.reference().state.now().millis() + 600_000;
                self.submit(&root, vec![Command::InviteNew { secret_sha256, role, expires_ms }])?;
                let address = format!("{name}!5640");
                let release = "simulated".to_owned();
                let join = Command::NodeJoin {
                    secret_sha256,
                    name: name.clone(),
                    address,
                    entry_format: ENTRY_FORMAT,
                    release,
                };
                self.submit(&Principal::Agent, vec![join])?;
            }
            self.membership[index] = Membership::Joined;
            self.nodes[index].is_worker = role == NodeRole::Worker;
            if role == NodeRole::Voter {
                self.world.raft().add(index, true);
            }
            self.nodes[index].start()?;
            self.run_until("the nodes to come up", FORM_TIMEOUT_MS, |all| {
                all.world.reference().state.nodes.named(&name).is_some_and(|node| node.up)
            })?;
        }
        while let Some(result) = { self.world.raft().reconcile_membership(&self.world) } {
            self.submit(&Principal::Agent, vec![result])?;
        }
        // A second user, so that not all jobs belong to root.
        let ann = Command::UserNew { name: "ann".to_owned(), role: Role::Operator, uid: Some(ANN) };
        let resident_jobs = self.world.config.resident_jobs;
        let changes = resident_jobs.map(|_| SettingsChanges { resident_jobs, ..SettingsChanges::default() });
        self.submit(&root, changes.map(|changes| Command::SettingsSet { changes }).into_iter().chain([ann]).collect())?;
        self.run_until("an image", FORM_TIMEOUT_MS, |all| all.world.reference().state.images.iter().len() > 0)?;
        for _ in 0..REGISTERS {
            let spec = VmSpec { grace_ms: 3_600_000, ..VmSpec::default() };
            self.submit(&root, vec![Command::VmNew { name: None, spec, key: None }])?;
        }
        let reference = self.world.reference();
        for vm in reference.state.vms.iter() {
            self.world.history().add_register(vm.id.0, vm.spec.grace_ms, vm.version);
        }
        Ok(())
    }

    /// Stops the faults and the workload.
    fn heal(&mut self) {
        self.world.busy.store(false, Ordering::Relaxed);
        for index in 0..self.world.nodes {
            self.world.raft().network.reconnect(index);
        }
        self.world.raft().network.heal();
        self.world.vms().heal();
        let now = self.world.now();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.frozen_until = node.frozen_until.min(now);
            self.world.raft().members[index].lags_until = now;
            self.clocks[index].freeze(now);
            if !node.is_up()
                && self.membership[index] == Membership::Joined
                && node.starts_at.is_none_or(|at| at < now + 600_000)
            {
                node.starts_at = Some(now);
            }
        }
        self.world.trace(format_args!("fault injection ends"));
    }

    /// Describes something that has not settled yet.
    fn unsettled(&self) -> Option<String> {
        let reference = self.world.reference();
        let state = &reference.state;
        for (index, node) in self.nodes.iter().enumerate() {
            if self.membership[index] != Membership::Joined {
                continue;
            }
            let Some(engine) = node.engine() else { return Some(format!("node {} is not up", index + 1)) };
            let node_state = engine.state();
            if node_state.seq() != state.seq() {
                return Some(format!("node {} is at entry {} of {}", index + 1, node_state.seq(), state.seq()));
            }
            if !state.nodes.get(id_of(index)).is_some_and(|node| node.is_live()) {
                return Some(format!("node {} is not considered live", index + 1));
            }
        }
        // With restart=always, a VM whose volume was lost with its node keeps trying until an operator acts.
        let can_start = |vm: &Vm| {
            vm.power.actual() != ActualState::Failed
                || state.volumes.attached_to(vm).all(|volume| volume.node.is_some())
        };
        if let Some(vm) =
            state.vms.iter().find(|vm| can_start(vm) && !vm.is_settled() && vm.power.actual() != ActualState::Waiting)
        {
            return Some(format!(
                "vm {} is {} but should be {}: {:?}",
                vm.id,
                vm.power.actual(),
                vm.power.desired(),
                vm.power.error()
            ));
        }
        for vm in state.vms.iter().filter(|vm| vm.power.actual() == ActualState::Waiting) {
            if let Some(node) = reference.placements.find_fitting_node(state, vm) {
                return Some(format!(
                    "vm {} is waiting although it fits on node {}: {:?}",
                    vm.id,
                    node.id,
                    vm.power.placement_reason()
                ));
            }
        }
        let should = |actual: ActualState| matches!(actual, ActualState::Running | ActualState::Paused);
        let expected: BTreeSet<_> = state
            .vms
            .iter()
            .filter(|vm| should(vm.power.actual()))
            .map(|vm| (vm.power.node().map_or(usize::MAX, |node| node.0 as usize - 1), vm.id.0, vm.power.generation()))
            .collect();
        let machines = self.world.vms();
        let running: BTreeSet<_> = machines.running().into_iter().collect();
        if expected != running {
            return Some(format!("expected the processes {expected:?}, found {running:?} (node, vm, generation)"));
        }
        if machines.lingering() > 0 {
            return Some("processes remain after their guests powered off".to_owned());
        }
        drop((machines, reference));
        if let Some(late) = self.world.raft().membership_mismatch(&self.world) {
            return Some(late);
        }
        settle::unsettled(self).or_else(|| migration::settle::unsettled(self))
    }

    /// Undrains all nodes.
    fn undrain_nodes(&mut self) -> Result<(), BoxError> {
        let closed = |node: &&blixard::engine::state::Node| node.schedule != NodeScheduleState::Open;
        let closed: Vec<_> = self.world.reference().state.nodes.iter().filter(closed).map(|node| node.id).collect();
        for node in closed {
            let undrain = Command::Node { node, verb: NodeVerb::Undrain, conditions: Conditions::default() };
            self.submit(&Principal::User("root".to_owned()), vec![undrain])?;
        }
        Ok(())
    }

    fn settle(&mut self, operator: &mut Operator) -> Result<(), BoxError> {
        let deadline = self.world.now() + SETTLE_TIMEOUT_MS;
        let (mut settled, mut opened) = (0, false);
        let mut finisher = JobFinisher::default();
        loop {
            operator.step(self);
            finisher.step(self);
            if !opened && self.members().iter().all(|index| self.nodes[*index].engine().is_some()) {
                opened = self.undrain_nodes().is_ok();
            }
            // Lease renewals keep the log growing, so the cluster is only ever settled for a moment. Count those
            // moments.
            let unsettled = self
                .unsettled()
                .or_else(|| (!operator.is_done()).then(|| "a node is still joining or leaving".to_owned()));
            settled = if unsettled.is_none() { settled + 1 } else { settled };
            if settled > 20 {
                return Ok(());
            }
            if let Some(reason) = unsettled.filter(|_| self.world.now() > deadline) {
                self.world.violation(format!("not settled {SETTLE_TIMEOUT_MS} ms after the last fault: {reason}"));
                return Ok(());
            }
            self.advance(25)?;
        }
    }

    /// Checks the output and input of jobs.
    fn check_jobs(&mut self) -> Result<(), BoxError> {
        let pending = settle::check_results(self);
        self.run_until("the output of the jobs", 30_000, |_| pending.load(Ordering::Relaxed) == 0)?;
        let reference = self.world.reference();
        let inputs = self.world.inputs();
        let violations: Vec<String> =
            reference.jobs.records().filter_map(|(job, record)| inputs.check(job, &record.input)).collect();
        drop((inputs, reference));
        violations.into_iter().for_each(|description| self.world.violation(description));
        Ok(())
    }

    fn check_final_state(&self) {
        let reference = self.world.reference();
        let violations = self.world.history().check(&reference.effects);
        let hash = reference.state.hash();
        drop(reference);
        violations.into_iter().for_each(|description| self.world.violation(description));
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(engine) = node.engine() else { continue };
            let state = engine.state();
            if state.seq() == self.world.reference().seq() && state.hash() != hash {
                self.world.violation(format!("node {} differs from the reference state at the end", index + 1));
            }
        }
    }
}

/// Ends a run whose violation or panic is already recorded.
#[derive(Debug, thiserror::Error)]
#[error("the run was aborted")]
pub struct Aborted;

pub fn has_panicked() -> bool {
    !PANICS.lock().is_empty()
}

/// Runs a scenario, and records its error and all panics as violations.
pub fn report_failures(world: &World, scenario: impl FnOnce() -> Result<(), BoxError>) {
    // The panic hook has already recorded a panic outside the nodes.
    if let Ok(Err(failed)) = std::panic::catch_unwind(AssertUnwindSafe(scenario))
        && !failed.is::<Aborted>()
    {
        world.violation(failed.to_string());
    }
    for panic in PANICS.lock().drain(..) {
        world.violation(panic);
    }
}

/// Runs a seed in this process, and returns its report and its log. The run is deterministic only in a fresh process.
pub fn run(seed: u64, dir: &Path, scenario: Scenario, printed: bool) -> (Report, Vec<Bytes>) {
    let nodes = [3, 3, 3, 5, 5, 7][(seed % 6) as usize];
    let world = World::new(seed, nodes, scenario, printed);
    report_failures(&world, || simulate(&world, dir));
    let (history, reference, machines) = (world.history(), world.reference(), world.vms());
    if printed && !world.violations().is_empty() {
        eprintln!("{:#?}", reference.state);
    }
    let report = Report {
        hash: world.trace_hash(),
        counts: Counts {
            commands: history.answered,
            reads: history.reads,
            faults: world.faults.load(Ordering::Relaxed),
            expiries: reference.expiries,
            entries: reference.seq(),
            launches: machines.launches,
            placed: reference.placements.placed,
            moves: reference.placements.moves,
            disks: world.disks().moved,
            disk_jobs: reference.snapshots.checked,
            attachments: reference.snapshots.attachments,
            resumes: reference.snapshots.resumes,
            wakes: reference.snapshots.wakes,
            updates_done: reference.snapshots.updates.done,
            rollbacks: reference.snapshots.updates.rolled_back,
            calls_done: reference.calls.done,
            calls_not_done: reference.calls.not_done,
            migrations: reference.placements.migrations,
            recoveries: reference.recoveries.counts,
            fenced: machines.fenced,
            joined: world.joined.load(Ordering::Relaxed),
            left: world.left.load(Ordering::Relaxed),
            upstream_switches: world.upstream_switches.load(Ordering::Relaxed),
            attempts: world.attempts().starts,
            jobs_ended: reference.jobs.ended,
            jobs_lost: reference.jobs.lost,
            jobs_retried: reference.jobs.retried,
            jobs_scheduled: reference.schedules.created,
            queue_commands: reference.queues.commands,
            simulated_ms: world.now(),
            undecided_histories: history.undecided,
            ..Counts::default()
        },
        violations: world.violations(),
    };
    (report, reference.log.clone())
}

fn simulate(world: &Arc<World>, dir: &Path) -> Result<(), BoxError> {
    let mut simulation = Simulation::new(world, dir)?;
    simulation.form()?;
    // A recovery begins only when a lease has expired, so that scenario needs the time for several outages.
    let (extra_ms, step_max_ms) = if world.config.recovery.is_some() { (50_000, 25) } else { (0, 10) };
    let duration_ms = world.random().between(40_000, 70_000) + extra_ms;
    let ends = world.now() + duration_ms;
    let mut faults = FaultSchedule::new(&simulation, world.now(), duration_ms);
    let mut migration_faults = MigrationFaults::default();
    let mut recovery_faults = RecoveryFaults::new(world.now());
    let mut superseded = SupersededWatch::default();
    let mut operator = Operator::new(world, world.now(), duration_ms);
    world.busy.store(true, Ordering::Relaxed);
    while world.now() < ends {
        faults.step(&mut simulation);
        migration_faults.step(&mut simulation, &mut faults);
        recovery_faults.step(&mut simulation, &mut faults);
        superseded.step(&simulation);
        operator.step(&mut simulation);
        let dt_ms = world.random().between(1, step_max_ms);
        simulation.advance(dt_ms)?;
        // Stop at the first violation: later ones are usually its consequences.
        if !world.violations().is_empty() {
            return Ok(());
        }
    }
    world.disks().free_space(u64::MAX);
    simulation.heal();
    operator.finish(world);
    simulation.settle(&mut operator)?;
    simulation.check_jobs()?;
    simulation.check_final_state();
    Ok(())
}
