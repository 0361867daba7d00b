//! Reference replica: applies the log without faults, checks the invariants after each entry, and provides the state
//! that every node must reach.

use crate::attempts::token_in;
use crate::eviction::ArchivedJobs;
use crate::job_oracle::JobOracle;
use crate::migration::callers::CallOracle;
use crate::migration::snapshots::SnapshotOracle;
use crate::placement_oracle::PlacementOracle;
use crate::queue_oracle::QueueOracle;
use crate::recovery::oracle::RecoveryOracle;
use crate::schedule_oracle::ScheduleOracle;
use crate::user_oracle::UserOracle;
use crate::world::World;
use blixard::engine::state::{Command, Entry, Event, JobId, NodeId, Outcome, Reply, State, VmId, VmReport};
use blixard::engine::{Engine, Events};
use blixard::ipam::QUARANTINE_MS;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::Ordering;

/// The effect of a client command: the entries that applied it and the objects that it created.
#[derive(Debug, Default)]
pub struct Effect {
    pub entries: BTreeSet<u64>,
    pub created: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Reference {
    pub state: State,
    /// The same, with the evicted jobs put back.
    pub whole: State,
    archived: ArchivedJobs,
    /// The states at sampled entries.
    states: BTreeMap<u64, State>,
    applied: BTreeMap<NodeId, (u64, u64)>,
    /// Keyed by the command's token.
    pub effects: BTreeMap<u64, Effect>,
    released: BTreeMap<IpAddr, u64>,
    /// When each lease renewal was first submitted, in microseconds on the holder's boot clock.
    renewals: BTreeMap<(NodeId, u64), u64>,
    pub expiries: u64,
    /// For each node: what it last reported as due, since when, and how many times.
    due_reports: BTreeMap<NodeId, (Due, u64, u64)>,
    pub placements: PlacementOracle,
    pub snapshots: SnapshotOracle,
    pub recoveries: RecoveryOracle,
    pub calls: CallOracle,
    pub jobs: JobOracle,
    pub queues: QueueOracle,
    pub schedules: ScheduleOracle,
    pub users: UserOracle,
    /// The committed records, except in a large cluster.
    pub log: Vec<Bytes>,
    /// All events, in order.
    events: Vec<Event>,
}

/// The next job timer, and the next due schedule with its job.
type Due = (Option<u64>, Option<(u64, JobId)>);

/// Comparing states takes time proportional to their size, so only one entry in this many is compared.
const COMPARE_INTERVAL: u64 = 32;

/// The token that identifies a client's command.
pub fn token_of(command: &Command) -> Option<u64> {
    use blixard::engine::state::VmVerb;
    let (grace_ms, key) = match command {
        Command::VmNew { spec, key, .. } => (Some(spec.grace_ms), key),
        Command::Vm { verb: VmVerb::Set { changes, .. }, conditions, .. } => (changes.grace_ms, &conditions.key),
        Command::Vm { conditions, .. } | Command::Job { conditions, .. } => (None, &conditions.key),
        Command::JobNew { request, key } => (token_in(&request.spec.env), key),
        _ => return None,
    };
    let keyed = key.as_ref().and_then(|key| key.strip_prefix('k')?.parse().ok());
    keyed.or(grace_ms)
}

impl Reference {
    /// Called when a node submits records. A lease starts when its renewal is submitted.
    pub fn on_submit(&mut self, world: &World, node: usize, records: &[Bytes]) {
        if world.config.is_large {
            return;
        }
        for entry in records.iter().filter_map(|bytes| Entry::decode(bytes).ok()) {
            for command in &entry.commands {
                if let Command::LeaseRenew { counter, .. } = command {
                    let now = world.hosts[node].boot_us.load(Ordering::Relaxed);
                    self.renewals.entry((entry.id.node, *counter)).or_insert(now);
                }
            }
        }
    }

    /// Applies committed records.
    pub fn on_commit(&mut self, world: &World, records: &[Bytes]) {
        for bytes in records {
            match Entry::decode(bytes) {
                // A large cluster only tracks the state and skips the checks.
                Ok(entry) if world.config.is_large => self.state = self.state.apply(self.state.seq() + 1, &entry).0,
                Ok(entry) => {
                    self.log.push(bytes.clone());
                    self.apply_entry(world, &entry);
                }
                Err(error) => world.violation(format!("cannot decode a committed record: {error}")),
            }
        }
    }

    fn apply_entry(&mut self, world: &World, entry: &Entry) {
        let before = self.state.clone();
        let seq = before.seq() + 1;
        let (after, outcome, events, records) = before.apply_archiving(seq, entry);
        self.events.extend(events);
        self.archived.write(records);
        let whole = self.archived.put_back(&after).unwrap_or_else(|| {
            world.violation(format!("entry {seq}: the archived jobs do not match the stubs"));
            after.clone()
        });
        let whole_before = std::mem::replace(&mut self.whole, whole);
        self.state = after;
        let result = match &outcome {
            Ok(_) => "taken".to_owned(),
            Err(refusal) => format!("{:?} ({})", refusal.code, refusal.message),
        };
        world.trace(format_args!("{seq} {} {result}: {}", entry.id, summary(entry)));
        if self.state.now() < before.now() {
            world.violation(format!("entry {seq}: cluster time went backwards"));
        }
        if let Err(breach) = self.state.check_since(&before) {
            world.violation(format!("entry {seq}: {breach}"));
        }
        let position = (entry.id.boot, entry.id.n);
        let repeated = self.applied.get(&entry.id.node).is_some_and(|last| position <= *last);
        if repeated && self.state.hash() != before.hash() {
            world.violation(format!("entry {seq}: {} is a duplicate but took effect", entry.id));
        }
        if !repeated {
            self.applied.insert(entry.id.node, position);
        }
        if seq.is_multiple_of(COMPARE_INTERVAL) {
            self.states.insert(seq, self.state.clone());
        }
        if world.config.recovery.is_some() {
            let accepted = outcome.is_ok().then_some(entry);
            for violation in self.recoveries.check_entry(world, &before, &self.state, accepted) {
                world.violation(format!("entry {seq}: {violation}"));
            }
        }
        let wrong_snapshots = self.snapshots.check_entry(&mut world.disks(), &whole_before, &self.whole);
        for violations in self.placements.check_entry(&whole_before, &self.whole, entry).iter().chain(&wrong_snapshots)
        {
            world.violation(format!("entry {seq}: {violations}"));
        }
        for violations in self.check_jobs(world, &whole_before, entry, &outcome) {
            world.violation(format!("entry {seq}: {violations}"));
        }
        if outcome.is_ok() && before.cluster().is_some() && before.nodes.get(entry.id.node).is_none() {
            world.violation(format!("entry {seq}: {} was accepted from a node that is not a member", entry.id));
        }
        if let Ok(replies) = outcome {
            self.calls.follow(&before, &self.state, entry);
            for violation in self.users.check_accepted(&self.state, entry) {
                world.violation(format!("entry {seq}: {violation}"));
            }
            for (command, reply) in entry.commands.iter().zip(replies) {
                self.check_command(world, &before, entry, command, &reply);
            }
        }
        self.record_releases(&before);
    }

    /// Runs the job, queue and schedule oracles on one entry.
    fn check_jobs(&mut self, world: &World, before: &State, entry: &Entry, outcome: &Outcome) -> Vec<String> {
        let (after, replies) = (&self.whole, outcome.as_deref().ok());
        let mut violations = self.queues.check_entry(before, after, entry, outcome);
        violations.extend(self.jobs.check_entry(before, after, entry, replies, &self.queues, &world.attempts()));
        violations.extend(self.schedules.check_entry((before, after), entry, replies, &self.jobs, &self.queues));
        violations
    }

    /// Checks the invariants of an accepted command.
    fn check_command(&mut self, world: &World, before: &State, entry: &Entry, command: &Command, reply: &Reply) {
        let seq = self.state.seq();
        if let (Some(token), true) = (token_of(command), *reply != Reply::Unchanged) {
            let effect = self.effects.entry(token).or_default();
            effect.entries.insert(seq);
            if let Reply::Created(id) = reply {
                effect.created.insert(*id);
            }
        }
        match command {
            Command::VmReport { vm, report: VmReport::Migration { id, .. }, .. } => {
                let (pending, from) =
                    (before.vms.get(*vm).filter(|vm| vm.operations.is_in_migration(*id)), entry.id.node);
                let is_party =
                    pending.is_some_and(|vm| [vm.power.node(), vm.operations.migration_target()].contains(&Some(from)));
                if !is_party && *reply != Reply::Unchanged {
                    world.violation(format!("entry {seq}: node {from} changed vm {vm} outside migration {id}"));
                }
            }
            // Every node answers a search.
            Command::VmReport { report: VmReport::VolumeSearched { .. }, .. } => {}
            // Any node wakes a VM, but only a sleeping one.
            Command::VmReport { vm, report: VmReport::Wake, .. }
                if *reply == Reply::Unchanged || before.vms.get(*vm).is_some_and(|vm| vm.power.is_asleep()) => {}
            // An operation outlasts a restart, so its generation does not matter.
            Command::VmReport { vm, report: VmReport::DiskJob { .. } | VmReport::Irreversible { .. }, .. }
                if before.vms.get(*vm).is_some_and(|vm| vm.power.is_on(entry.id.node)) => {}
            Command::VmReport { vm, generation, .. } => {
                let known = before.vms.get(*vm).map(|vm| (vm.power.generation(), vm.power.node()));
                if known != Some((*generation, Some(entry.id.node))) {
                    world.violation(format!(
                        "entry {seq}: a report about generation {generation} of vm {vm} from node {} was accepted; \
                         the vm is at {known:?}",
                        entry.id.node
                    ));
                }
            }
            Command::JobsDue => {
                self.due_reports(world, entry.id.node, (before.next_due_ms(), before.jobs.scheduled().next()));
            }
            Command::LeaseRenew { length_ms, .. } => {
                world.vms().check_lease_covers_fences(world, entry.id.node.0 as usize - 1, *length_ms);
            }
            Command::LeaseExpire { node, counter } if *reply == Reply::Done => {
                self.check_expiry(world, *node, *counter)
            }
            Command::VmNew { spec, .. } if spec.ip.is_none() => {
                let Reply::Created(id) = reply else { return };
                let address = self.state.vms.get(VmId(*id)).and_then(|vm| vm.ip);
                let new = before.vms.get(VmId(*id)).is_none();
                let free_at = address.and_then(|address| self.released.get(&address)).map(|at| at + QUARANTINE_MS);
                if new && free_at.is_some_and(|free_at| self.state.now().millis() < free_at) {
                    world.violation(format!("entry {seq}: vm {id} was given {address:?}, which is in quarantine"));
                }
            }
            _ => {}
        }
    }

    /// Checks that a node submits `JobsDue` at most a few times a second, whatever its clock does: twice for the same
    /// due time, and again if more work remains.
    fn due_reports(&mut self, world: &World, node: NodeId, due: Due) {
        let now = world.now();
        let (last, since, count) = self.due_reports.entry(node).or_insert((due, now, 0));
        if *last != due {
            (*last, *since, *count) = (due, now, 0);
        }
        *count += 1;
        if *count > 10 + 8 * (now - *since) / 1_000 {
            let elapsed_ms = now - *since;
            world.violation(format!("node {node} reported {count} times in {elapsed_ms} ms that {due:?} is due"));
        }
    }

    /// Checks that a lease that other nodes expire has also expired on its holder's clock.
    fn check_expiry(&mut self, world: &World, node: NodeId, counter: u64) {
        self.expiries += 1;
        let length_ms = self.state.nodes.get(node).map_or(0, |node| node.lease.length_ms);
        let newest = self.state.nodes.get(node).map_or(0, |node| node.lease.counter);
        let index = usize::try_from(node.0 - 1).unwrap_or(usize::MAX);
        let now = world.hosts.get(index).map_or(0, |host| host.boot_us.load(Ordering::Relaxed));
        let started = self.renewals.get(&(node, newest)).copied().unwrap_or(0);
        if now < length_ms.saturating_mul(1_000).saturating_add(started) {
            world.violation(format!(
                "lease {counter} of node {node} was expired only {} ms after renewal {newest} of {length_ms} ms \
                 was sent",
                (now - started) / 1_000
            ));
        }
    }

    /// Records the addresses that this entry released.
    fn record_releases(&mut self, before: &State) {
        let now = self.state.now().millis();
        for (old, new) in self.state.vms.changed_since(&before.vms) {
            if let (Some(old), None) = (old, new) {
                self.released.extend(old.ip.map(|ip| (ip, now)));
            }
        }
    }

    /// Checks a node's state against the reference at the same entry.
    pub fn compare(&self, world: &World, node: usize, state: &State) {
        if self.states.get(&state.seq()).is_some_and(|known| known != state) {
            world.violation(format!("node {} differs from the reference state at entry {}", node + 1, state.seq()));
        }
    }

    /// Checks that a node reports all events in order, from its start or from after a gap that it reported. Returns the
    /// last entry checked.
    pub fn compare_events(&self, world: &World, node: usize, engine: &Engine, after: Option<u64>) -> Option<u64> {
        let from = after.unwrap_or(0);
        match engine.events_after(from, usize::MAX) {
            Events::Lost { oldest } => Some(oldest),
            Events::Some(reported) => {
                let newest = reported.last().map_or(from, |event| event.seq);
                let start = self.events.partition_point(|event| event.seq <= from);
                let end = self.events.partition_point(|event| event.seq <= newest);
                if self.events.get(start..end) != Some(&reported[..]) {
                    world.violation(format!(
                        "node {} differs from the reference in its events after entry {from}",
                        node + 1
                    ));
                }
                Some(newest)
            }
        }
    }

    /// The sequence number of the last applied entry.
    pub fn seq(&self) -> u64 {
        self.state.seq()
    }
}

fn summary(entry: &Entry) -> String {
    let all: Vec<String> = entry.commands.iter().take(3).map(ToString::to_string).collect();
    all.join("; ")
}
