//! Applies a log entry as a transaction: either all its commands take effect, or none.
//!
//! The checks, in order:
//! 1. The submitter is a node of the cluster. Only the bootstrap entry is exempt.
//! 2. The entry is newer than that node's last one: it has a higher boot, or the same boot and a higher number. A
//!    duplicate, or a late entry from a superseded boot, only advances the state's sequence number.
//! 3. Its timestamp is not older than the node's last one. The timestamps determine the cluster's time, [`State::now`],
//!    and with it every time in the state. No clock is read; the submitter checks that its timestamp is not too far
//!    ahead.
//! 4. The number of commands is within the limit. An entry without commands is an abort record: it uses up its id, so
//!    the original entry has no effect if it arrives later.
//! 5. Each command runs in order on a copy of the state: first the idempotency key is looked up, then permissions are
//!    checked, then the entity handles the command. The first refusal becomes the entry's outcome, with the index of
//!    the command, and the copy is dropped.
//!
//! An entry that is refused after step 2 still counts as submitted, so it cannot be applied later.

use super::node::NodeUpArgs;
use super::node::membership::NodeJoinArgs;
use super::{
    ANONYMOUS_USER, AccessTarget, ClusterSettings, Command, DEFAULT_NETWORK, DEFAULT_POOL, DirectoryTimes, Entry,
    EntryId, Event, EventKind, JobId, LastChange, Node, NodeId, ObjectKind, Operation, Outcome, Principal, Reply, Role,
    State, Subject,
};
use crate::ipam::PoolSettings;
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use crate::util::mutants::{Mutant, injected};
use ipnetwork::IpNetwork;
use std::fmt::Display;
use std::net::IpAddr;

/// The node that bootstraps the cluster.
const FIRST_NODE: NodeId = NodeId(1);

/// The application of one entry to a working copy of the state.
pub(super) struct Transaction<'e> {
    pub(super) state: &'e mut State,
    pub(super) seq: u64,
    pub(super) node: NodeId,
    /// The submitting node's boot number, which identifies the run of its daemon.
    pub(super) boot: u64,
    pub(super) by: &'e Principal,
    /// How many jobs were created or changed indirectly, through arrays and queues.
    pub(super) jobs_changed: usize,
    events: Vec<Event>,
}

impl State {
    /// Returns the state after the entry, the entry's outcome and its events. `seq` is its sequence number, one more
    /// than [`State::seq`].
    ///
    /// A duplicate entry changes nothing but `seq`.
    pub fn apply(&self, seq: u64, entry: &Entry) -> (State, Outcome, Vec<Event>) {
        debug_assert_eq!(seq, self.seq + 1, "entries must be applied in order, without gaps");
        let (next, outcome, events) = self.decide(seq, entry);
        debug_assert!(!next.is_check_due() || next.check().is_ok(), "{:?} after {entry:?}", next.check());
        (next, outcome, events)
    }

    /// Like [`State::apply`], but in place, so that data changed by several entries is copied only once.
    ///
    /// Returns None if a command was refused. Earlier commands may have taken effect, so the state must then be
    /// discarded.
    pub fn apply_in_place(&mut self, seq: u64, entry: &Entry) -> Option<(Outcome, Vec<Event>)> {
        debug_assert_eq!(seq, self.seq + 1, "entries must be applied in order, without gaps");
        self.seq = seq;
        if let Err(refusal) = self.admit(entry) {
            return Some((Err(refusal), Vec::new()));
        }
        let mut transaction = Transaction::new(self, entry);
        let replies = transaction.run_commands(&entry.commands).ok()?;
        let events = transaction.events;
        debug_assert!(!self.is_check_due() || self.check().is_ok(), "{:?}", self.check());
        Some((Ok(replies), events))
    }

    /// Debug builds check all invariants periodically, less often as the state grows. State tests and the simulator
    /// check after each entry, once for all nodes.
    fn is_check_due(&self) -> bool {
        let objects = self.vms.len() + self.users.len() + self.jobs.all.len();
        self.seq.is_multiple_of(if objects < 64 { 64 } else { (objects as u64).next_power_of_two().max(256) })
    }

    fn decide(&self, seq: u64, entry: &Entry) -> (State, Outcome, Vec<Event>) {
        let mut next = self.clone();
        next.seq = seq;
        if let Err(refusal) = next.admit(entry) {
            return (next, Err(refusal), Vec::new());
        }
        let mut after = next.clone();
        let mut transaction = Transaction::new(&mut after, entry);
        match transaction.run_commands(&entry.commands) {
            Ok(replies) => {
                let events = transaction.events;
                (after, Ok(replies), events)
            }
            Err(refusal) => (next, Err(refusal), Vec::new()),
        }
    }

    /// Runs the entry-level checks (steps 1 to 4), records the entry as submitted and advances the cluster's time.
    fn admit(&mut self, entry: &Entry) -> Result<(), Refusal> {
        let is_bootstrap = self.cluster.is_none() && matches!(entry.commands.as_slice(), [Command::Init { .. }]);
        if !is_bootstrap && !self.nodes.contains_key(&entry.id.node) {
            return Err(Refusal::denied(format!(
                "no permission: node {} is not a member of this cluster",
                entry.id.node
            )));
        }
        let position = (entry.id.boot, entry.id.n);
        let before = |last: (u64, u64)| match last {
            (boot, _) if injected(Mutant::OldBoot) && boot != entry.id.boot => false,
            _ => position <= last && !injected(Mutant::Dedupe),
        };
        if self.last_entry_of(entry.id.node).is_some_and(before) {
            return Err(Refusal::exists(format!("the entry {} exists already: it was applied before", entry.id)));
        }
        self.submitters.insert(entry.id.node, position);
        if let Some(newest) = self.timestamps.get_mut(&entry.id.node) {
            if entry.at < *newest {
                return Err(Refusal::invalid(format!(
                    "invalid entry {}: its timestamp is older than that of the node's previous entry",
                    entry.id
                )));
            }
            *newest = entry.at;
        }
        if injected(Mutant::TimeBack) {
            self.now = entry.at;
        } else {
            self.advance_cluster_time(if is_bootstrap { entry.at } else { self.median_timestamp() });
        }
        if entry.commands.is_empty() {
            return Err(Refusal::timed_out(
                "interrupted: the submitter gave up waiting for the entry; nothing was done",
            ));
        }
        if entry.commands.len() > Entry::COMMANDS_MAX {
            let (count, limit) = (entry.commands.len(), Entry::COMMANDS_MAX);
            return Err(Refusal::invalid(format!("invalid entry: it has {count} commands, and the limit is {limit}")));
        }
        Ok(())
    }

    fn advance_cluster_time(&mut self, now: HybridTime) {
        self.now = self.now.max(now);
        let (now, jobs) = (self.now, &self.jobs);
        self.idempotency_keys.expire(now, |id| jobs.all.get(&id).is_some_and(|job| !job.state.is_final()));
    }

    /// The lower median of the newest timestamps of Raft's current voters, so that a minority of fast clocks cannot
    /// advance it.
    ///
    /// Desired roles are ignored. A future voter may never come up, and leaving out a departing voter could let a
    /// minority decide alone.
    fn median_timestamp(&self) -> HybridTime {
        let voters = self.nodes.values().filter(|node| self.is_known_voter(node));
        let mut timestamps: Vec<_> = voters.filter_map(|node| self.newest_timestamp(node.id)).collect();
        timestamps.sort_unstable();
        timestamps.get(timestamps.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}

impl<'e> Transaction<'e> {
    fn new(state: &'e mut State, entry: &'e Entry) -> Transaction<'e> {
        let (seq, EntryId { node, boot, .. }) = (state.seq, entry.id);
        Transaction { state, seq, node, boot, by: &entry.by, jobs_changed: 0, events: Vec::new() }
    }
}

impl Transaction<'_> {
    fn run_commands(&mut self, commands: &[Command]) -> Result<Vec<Reply>, Refusal> {
        let mut replies = Vec::with_capacity(commands.len());
        for (index, command) in commands.iter().enumerate() {
            let reply = self.run_idempotent(command).map_err(|refusal| match commands.len() {
                1 => refusal,
                _ => refusal.with_index(index),
            })?;
            replies.push(reply);
        }
        self.settle()?;
        Ok(replies)
    }

    /// Runs a command, or returns its earlier reply if its idempotency key was already used.
    fn run_idempotent(&mut self, command: &Command) -> Result<Reply, Refusal> {
        self.check_rules(command)?;
        let Some(key) = Self::idempotency_key(command) else { return self.dispatch_command(command) };
        let user = self.user().to_owned();
        if let Some(reply) =
            self.state.idempotency_keys.lookup(&user, key, command)?.filter(|_| !injected(Mutant::KeyForgotten))
            && !self.is_schedule_gone(command, &reply)
        {
            return Ok(reply);
        }
        let reply = self.dispatch_command(command)?;
        let now = self.state.now;
        let State { idempotency_keys, jobs, .. } = &mut *self.state;
        let is_open = |id| jobs.all.get(&id).is_some_and(|job| !job.state.is_final());
        idempotency_keys.insert((&user, key), command, reply.clone(), now, is_open);
        Ok(reply)
    }

    /// Whether the idempotency key refers to a recurring job that has since been removed. Such a job is recreated;
    /// otherwise the caller would never learn that it is missing.
    fn is_schedule_gone(&self, command: &Command, reply: &Reply) -> bool {
        match (command, reply) {
            (Command::JobNew { request, .. }, Reply::Created(id)) => {
                request.spec.schedule.is_some() && self.state.job(JobId(*id)).is_none()
            }
            _ => false,
        }
    }

    fn dispatch_command(&mut self, command: &Command) -> Result<Reply, Refusal> {
        match command {
            Command::Init { cluster, node, admin, admin_uid, rules } => {
                self.init(cluster, node, (admin, *admin_uid), *rules)
            }
            Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes } => {
                self.require_agent()?;
                self.node_up(&NodeUpArgs {
                    host_boot,
                    hypervisor,
                    memory_bytes: *memory_bytes,
                    cpus: *cpus,
                    vcpus_max: *vcpus_max,
                    arch,
                    disk_bytes: *disk_bytes,
                })
            }
            Command::NodeDown => {
                self.require_agent()?;
                self.node_down()
            }
            Command::VmNew { name, spec, .. } => self.vm_new(name.as_deref(), spec),
            Command::Vm { vm, verb, conditions } => self.vm_verb(*vm, verb, conditions),
            Command::VmReport { vm, generation, report } => {
                self.require_agent()?;
                self.vm_report(*vm, *generation, report)
            }
            Command::ImageRegister { name, size_bytes, sha256 } => {
                if *self.by != Principal::Agent {
                    self.check_permission(AccessTarget::Cluster, Operation::Administer, "images")?;
                }
                self.image_register(name, *size_bytes, sha256)
            }
            Command::ImageForget { name } => {
                if *self.by == Principal::Agent {
                    return self.image_removed_from_node(name);
                }
                self.check_image_owner(name)?;
                self.image_forget(name)
            }
            Command::ImageImport { name, request } => self.image_import(name, request),
            Command::ImageSetSize { name, size_bytes } => self.image_set_size(name, *size_bytes),
            Command::PoolNew { name, network, gateway, reserved, settings } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "ipam/new")?;
                self.pool_new(name, *network, *gateway, reserved, *settings)
            }
            Command::PoolSet { name, changes } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "ipam")?;
                self.pool_set(name, *changes)
            }
            Command::SettingsSet { changes } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "ctl")?;
                Ok(self.settings_set(*changes))
            }
            Command::PoolDelete { name } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "ipam")?;
                self.pool_delete(name)
            }
            Command::UserSet { name, role, uid } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users")?;
                self.user_set(name, *role, *uid)
            }
            Command::UserNew { name, role, uid } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users/new")?;
                self.user_new(name, *role, *uid)
            }
            Command::UserNewWithin { name, role, uid, within } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users/new")?;
                self.user_upsert_confined(name, *role, *uid, within, true)
            }
            Command::UserSetWithin { name, role, uid, within } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users")?;
                self.user_upsert_confined(name, *role, *uid, within, false)
            }
            Command::UserChange { name, role, uid, within } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users")?;
                self.user_change(name, *role, *uid, within.as_deref())
            }
            Command::UserDelete { name } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users")?;
                self.user_delete(name)
            }
            Command::CertificateRevoke { name, serial } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "users")?;
                self.certificate_revoke(name, serial)
            }
            Command::InviteNew { secret_sha256, role, expires_ms } => {
                self.invite_new(*secret_sha256, *role, *expires_ms)
            }
            Command::JobNew { request: ask, .. } => self.job_new(ask),
            Command::Queue { name, verb } => self.queue_verb(name, verb),
            Command::Adapter { name, verb } => self.adapter_verb(name, verb),
            Command::Routes { text, add } => {
                self.check_permission(AccessTarget::Cluster, Operation::Administer, "jobs/routes")?;
                self.routes_write(text, *add)
            }
            Command::Job { job, verb, conditions } => self.job_verb(*job, verb, conditions),
            Command::JobInput { job, bytes, end } => self.job_input(*job, bytes, *end),
            Command::Node { node, verb, conditions } => self.node_verb(*node, *verb, conditions),
            Command::NodeSet { node, changes, conditions } => self.node_set(*node, changes, conditions),
            agent_command => {
                self.require_agent()?;
                self.dispatch_agent_command(agent_command)
            }
        }
    }

    /// Dispatches the commands that only agents submit.
    fn dispatch_agent_command(&mut self, command: &Command) -> Result<Reply, Refusal> {
        match command {
            Command::NodeJoin { secret_sha256, name, address, entry_format, release } => {
                self.node_join(&NodeJoinArgs { secret_sha256, name, address, entry_format: *entry_format, release })
            }
            Command::NodeRaftNew { node, previous } => self.node_raft_new(*node, *previous),
            Command::NodeReach { address, entry_format, release } => self.node_reach(address, *entry_format, release),
            Command::LeaseRenew { counter, length_ms, .. } => self.lease_renew(*counter, *length_ms),
            Command::LeaseExpire { node, counter } => self.lease_expire(*node, *counter),
            Command::JobReport { job, attempt, report } => self.job_report(*job, *attempt, report),
            Command::JobRuns { job, version, runs_ms, done_ms, next_ms } => {
                self.job_runs(*job, *version, runs_ms, (*done_ms, *next_ms))
            }
            // Time-driven changes run at the end of every entry.
            Command::JobsDue => Ok(Reply::Unchanged),
            Command::NodeAdapters { adapters, broken } => self.node_adapters(adapters, broken),
            Command::ImageReport { name, attempt, report } => self.import_report(name, *attempt, report),
            Command::ImageCopy { name, sha256, present } => self.image_copy(name, sha256, *present),
            Command::Votes { previous_seq: previous, voters, next } => self.record_voters(*previous, voters, *next),
            other => Err(Refusal::fault(format!("there is no handler for the command '{other}'"))),
        }
    }

    /// The user who submitted the entry.
    pub(super) fn user(&self) -> &str {
        match self.by {
            Principal::User(name) => name,
            Principal::Agent => ANONYMOUS_USER,
        }
    }

    pub(super) fn check_permission(
        &self,
        target: AccessTarget,
        operation: Operation,
        object: impl Display,
    ) -> Result<(), Refusal> {
        let user = self.user();
        if self.state.may(user, target, operation) {
            return Ok(());
        }
        if !self.state.confinement_allows(user, target) {
            return Err(Refusal::denied(format!("no permission for {object}: user '{}' is confined", shown(user))));
        }
        let owner = match target {
            AccessTarget::Vm(id) => self.state.owner_of_vm(id),
            AccessTarget::Job(id) => self.state.owner_of_job(id),
            AccessTarget::Image(id) => self.state.owner_of_image(id),
            AccessTarget::Cluster => None,
        };
        let role = self.state.user_named(user).map_or("no role".to_owned(), |u| format!("the role {}", u.role));
        let owned = owner.map(|owner| format!(", which belongs to user '{owner}'")).unwrap_or_default();
        Err(Refusal::denied(format!("no permission for {object}{owned}: user '{}' has {role}", shown(user))))
    }

    fn require_agent(&self) -> Result<(), Refusal> {
        match self.by {
            Principal::Agent => Ok(()),
            Principal::User(_) => Err(Refusal::denied("no permission: only a node's agent can submit this command")),
        }
    }

    /// Emits an event, and updates the modification time of the subject's directory.
    pub(super) fn event(&mut self, subject: Subject, object: EventKind) {
        if let Some(kind) = subject.kind() {
            match object {
                EventKind::Created | EventKind::Removed => self.touch_members(kind),
                _ => self.touch(kind),
            }
        }
        self.events.push(Event { seq: self.seq, at: self.state.now, subject, kind: object });
    }

    /// Records that an object of this kind has changed.
    pub(super) fn touch(&mut self, kind: ObjectKind) {
        let touched = LastChange { seq: self.seq, at: self.state.now };
        self.state.directories.entry(kind).or_default().objects = touched;
    }

    /// Records that an object of this kind was created, removed or renamed.
    pub(super) fn touch_members(&mut self, kind: ObjectKind) {
        let touched = LastChange { seq: self.seq, at: self.state.now };
        self.state.directories.insert(kind, DirectoryTimes { members: touched, objects: touched });
    }

    /// The command's idempotency key (`id=KEY`).
    fn idempotency_key(command: &Command) -> Option<&str> {
        match command {
            Command::VmNew { key, .. } | Command::JobNew { key, .. } => key.as_deref(),
            Command::Vm { conditions, .. }
            | Command::Job { conditions, .. }
            | Command::Node { conditions, .. }
            | Command::NodeSet { conditions, .. } => conditions.key.as_deref(),
            _ => None,
        }
    }

    fn init(
        &mut self,
        cluster: &str,
        node: &str,
        (admin, admin_uid): (&str, u32),
        rules: Option<u8>,
    ) -> Result<Reply, Refusal> {
        if let Some(cluster) = self.state.cluster() {
            return Err(Refusal::exists(format!("the cluster '{cluster}' exists already")));
        }
        if self.node != FIRST_NODE {
            return Err(Refusal::invalid("invalid entry: the first node of a cluster must have id 1"));
        }
        name::check(cluster)?;
        name::check(node)?;
        self.state.cluster = Some(cluster.to_owned());
        let (now, seq) = (self.state.now, self.seq);
        if rules.is_some() {
            (self.state.rules, self.state.settings) = (rules, ClusterSettings::NEW_CLUSTER);
        }
        let first = Node { entry_format: self.state.rules(), ..Node::new(FIRST_NODE, node, now, seq) };
        self.state.nodes.insert(FIRST_NODE, first);
        self.state.timestamps.insert(FIRST_NODE, now);
        (self.state.last_node, self.state.last_raft) = (FIRST_NODE.0, FIRST_NODE.0);
        // Empty directories get the cluster's creation time.
        [ObjectKind::Vm, ObjectKind::Image, ObjectKind::Job, ObjectKind::Queue, ObjectKind::Adapter]
            .into_iter()
            .for_each(|kind| self.touch_members(kind));
        self.event(Subject::Node(FIRST_NODE, node.into()), EventKind::Created);
        self.user_set(admin, Role::Admin, Some(admin_uid))?;
        let network =
            DEFAULT_NETWORK.parse().map_err(|e| Refusal::fault(format!("cannot parse the default network: {e}")))?;
        self.pool_new(DEFAULT_POOL, network, None, &[], PoolSettings::default())?;
        self.event(Subject::Cluster, EventKind::Created);
        Ok(Reply::Created(FIRST_NODE.0))
    }

    fn pool_new(
        &mut self,
        name: &str,
        network: IpNetwork,
        gateway: Option<IpAddr>,
        reserved: &[(IpAddr, IpAddr)],
        settings: PoolSettings,
    ) -> Result<Reply, Refusal> {
        let id = self.state.ipam.new_pool(name, network, gateway, reserved, self.state.now, self.seq)?;
        self.state.ipam.change_settings(name, settings, self.state.now, self.seq)?;
        self.event(Subject::Pool(name.into()), EventKind::Created);
        Ok(Reply::Created(id))
    }

    fn pool_delete(&mut self, name: &str) -> Result<Reply, Refusal> {
        name::check(name)?;
        self.state.ipam.delete_pool(name, self.state.now)?;
        self.event(Subject::Pool(name.into()), EventKind::Removed);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cluster_time_follows_the_majority_and_never_decreases(
            timestamps in proptest::collection::vec((0_u64..8, 0_u64..1_000), 1..50),
        ) {
            let mut state = State::new();
            for (node, timestamp) in timestamps {
                // A node joins when it first appears. Its timestamp may be behind the others'.
                let id = NodeId(node + 1);
                state.nodes.entry(id).or_insert_with(|| Node::new(id, "n", HybridTime(0), 1));
                let newest = state.timestamps.entry(id).or_default();
                *newest = HybridTime(timestamp).max(*newest);
                let before = state.now;
                state.advance_cluster_time(state.median_timestamp());
                prop_assert!(state.now >= before);
                let reached = state.timestamps.values().filter(|newest| **newest >= state.now).count();
                prop_assert!(state.now == before || 2 * reached > state.nodes.len(),
                    "a minority cannot advance the time");
            }
        }
    }
}
