//! The replicated state machine. Every decision is made in [`State::apply`].
//!
//! It is pure: no clock, I/O, randomness, floats or iteration over hash maps. Timestamps and ids come in the entry, so
//! each node computes the same [`State`] from the same log. A state is an immutable value that readers may keep as long
//! as they like.
//!
//! - Entries: `apply` rejects duplicates, checks permissions and dispatches each [`Command`] to its entity.
//!   `idempotency` implements `id=KEY`.
//! - VMs: [`Vm`] and its state diagram, [`VmSpec`], and the effects of commands on names, address leases and
//!   allocations.
//! - Jobs: [`Job`] and its state diagram, [`JobSpec`], input, dependencies, arrays, adapters, per-user quotas, and
//!   schedules with cron expressions.
//! - Queues decide which job starts next. [`Routes`] are the routing rules for jobs.
//! - Scheduling: [`Constraints`], placement of VMs and jobs, reservations, and rescheduling of VMs that are waiting or
//!   on lost or drained nodes.
//! - Nodes: [`Node`], cluster membership, leases, and the voters that Raft should have.
//! - Other entities: [`Image`], [`User`] with [`UserAccess`] restrictions, pool services and published ports, and
//!   [`ClusterSettings`]. Address pools are in [`Ipam`].
//! - Changes: [`Event`], each object's [`History`], and the modification times of each [`DirectoryTimes`].
//! - Formats: `encoding` serializes entries and states, `rules` gates features on upgrades, and `restore` turns a
//!   backup into the initial state of a new cluster.
//! - [`State::check`] verifies every invariant.

mod apply;
pub mod command;
mod encoding;
pub mod entry;
pub mod event;
pub mod history;
mod idempotency;
pub mod image;
mod invariants;
pub mod job;
mod keyword_enum;
pub mod mtime;
mod nested_option;
pub mod network;
pub mod node;
pub mod restore;
pub mod route;
pub mod rules;
mod scheduler;
mod settings;
pub mod user;
pub mod vm;

pub mod queue;

pub use command::{Command, Conditions, JobReport, JobVerb, VmReport, VmVerb};
pub use encoding::{DecodeError, ENTRY_FORMAT, ENTRY_FORMAT_MIN, STATE_FORMAT, STATE_FORMAT_MIN};
pub use entry::{Entry, EntryId, Outcome, Principal, Reply};
pub use event::{Event, EventKind, Subject};
pub use history::{HISTORY_MAX, History};
pub use image::{DiskFormat, DiskImage, Firmware, Image};
pub use job::adapters::{AdapterOffers, AdapterRecord, AdapterVerb, BrokenAdapter};
pub use job::apply::JobDiff;
pub use job::arrays::ArrayCounts;
pub use job::input::JobInput;
pub use job::spec::{DependencyCondition, InputMode, JobRequest, JobSpec, OnLost};
pub use job::{ExitKind, Job, JobExit, JobState, JobStopReason, RunProgress};
pub use mtime::{DirectoryTimes, LastChange, ObjectKind};
pub use network::{PortForward, Protocol};
pub use node::membership::{ConsistencyChecksum, Invite, Lease, NodeRole, NodeVerb, RaftId};
pub use node::votes::{RaftChange, RaftMembers, RaftStep};
pub use node::{Node, NodeChanges, NodeScheduleState, OvercommitRatios};
pub use queue::apply::QueueRecord;
pub use queue::settings::{QueueChanges, QueueVerb};
pub use route::rule::Isolation;
pub use route::{MatchedRule, Route, RouteQuery, Routes, RoutingDecision};
pub use scheduler::job_placement::JOBS_PER_VM_MAX;
pub use scheduler::vm_placement::Allocation;
pub use settings::{ClusterSettings, SettingsChanges};
pub use user::access::{AccessTarget, UserAccess};
pub use user::{ANONYMOUS_USER, Operation, Role, User};
pub use vm::constraints::{ConstraintChanges, Constraints, PlacementPolicy};
pub use vm::spec::{HaPolicy, RestartPolicy, SpecChanges, VmSpec};
pub use vm::{ActualState, CloudInit, CloudInitStatus, DesiredState, DiskId, DiskMove, DiskWrite, DiskWriteStatus, Vm};

use crate::ipam::Ipam;
use crate::util::added;
use crate::util::clock::HybridTime;
use idempotency::IdempotencyKeys;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}
id!(
    /// A VM's id. Assigned by the cluster from 1 upwards, and never reused.
    VmId
);
id!(
    /// A job's id. Assigned by the cluster from 1 upwards, and never reused.
    JobId
);
id!(
    /// A node's id. Assigned by the cluster from 1 upwards, and never reused. Its Raft id is a separate [`RaftId`].
    NodeId
);
id!(
    /// An image's id.
    ImageId
);
id!(
    /// A user's id.
    UserId
);

/// The pool that is created at bootstrap. VMs get their addresses from it unless they name another.
pub const DEFAULT_POOL: &str = "default";
/// The network of the default pool.
pub const DEFAULT_NETWORK: &str = "10.42.0.0/16";

/// The whole replicated state. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    seq: u64,
    cluster: Option<String>,
    now: HybridTime,
    vms: OrdMap<VmId, Arc<Vm>>,
    vm_names: OrdMap<Arc<str>, VmId>,
    nodes: OrdMap<NodeId, Node>,
    images: OrdMap<String, Image>,
    users: OrdMap<String, User>,
    user_ids: OrdMap<UserId, String>,
    user_uids: OrdMap<u32, String>,
    ipam: Ipam,
    /// The (boot, n) of each node's last applied entry.
    submitters: OrdMap<NodeId, (u64, u64)>,
    /// The newest timestamp of each node's entries. It is kept outside [`Node`], so that applying an entry does not
    /// copy a node.
    #[serde(rename = "stamps")]
    timestamps: OrdMap<NodeId, HybridTime>,
    #[serde(rename = "keys")]
    idempotency_keys: IdempotencyKeys,
    /// The resources allocated on each node.
    #[serde(rename = "promised")]
    allocated: OrdMap<NodeId, Allocation>,
    last_vm: u64,
    last_image: u64,
    last_user: u64,
    directories: OrdMap<ObjectKind, DirectoryTimes>,
    access: OrdMap<String, UserAccess>,
    invites: OrdMap<u64, Invite>,
    last_invite: u64,
    last_node: u64,
    last_raft: u64,
    /// The VMs of each node.
    placed: OrdSet<(NodeId, VmId)>,
    /// The VMs whose disks are being moved, by source node.
    disks_leaving: OrdSet<(NodeId, VmId)>,
    /// The waiting VMs, in scheduling order.
    waiting: OrdSet<(u8, VmId)>,
    /// For each placement group, the number of its VMs on each node.
    groups: OrdMap<scheduler::vm_placement::AffinityGroup, OrdMap<NodeId, u64>>,
    /// The nodes that are being drained.
    draining: OrdSet<NodeId>,
    #[serde(rename = "look")]
    reschedule_scan: scheduler::reschedule::WaitingScan,
    jobs: job::apply::Jobs,
    routes: Routes,
    votes: node::votes::VoterRecord,
    /// None until the rules are first raised.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    rules: Option<u8>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    settings: ClusterSettings,
    /// Host ports, with the VMs that publish them.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    published_ports: OrdSet<(u16, VmId)>,
}

impl State {
    /// The state before the first entry.
    pub fn new() -> State {
        State::default()
    }

    /// The sequence number of the last applied entry.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// The cluster's time: the median of the voters' newest timestamps. It never decreases.
    pub fn now(&self) -> HybridTime {
        self.now
    }

    /// The cluster's name. None before bootstrap.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    pub fn vm(&self, id: VmId) -> Option<&Arc<Vm>> {
        self.vms.get(&id)
    }

    /// Whether a VM with this id exists or once existed.
    pub fn vm_ever_existed(&self, id: VmId) -> bool {
        (1..=self.last_vm).contains(&id.0)
    }

    pub fn vm_named(&self, name: &str) -> Option<&Arc<Vm>> {
        self.vms.get(self.vm_names.get(name)?)
    }

    /// All VMs, in id order.
    pub fn vms(&self) -> impl ExactSizeIterator<Item = &Arc<Vm>> + DoubleEndedIterator {
        self.vms.values()
    }

    /// The VMs with an id greater than `after`, in id order.
    pub fn vms_after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms.range((std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded)).map(|(_, vm)| vm)
    }

    /// Like [`State::vms_after`], for named VMs only. Stops early once all named VMs have been returned.
    pub fn named_vms_after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms_after(after).filter(|vm| vm.name.is_some()).take(self.vm_names.len())
    }

    /// The VMs that differ from `older`, as (old, new) pairs in no particular order. The cost is proportional to the
    /// changes.
    pub fn vms_changed_since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = VmChange<'a>> {
        older.vms.diff(&self.vms).map(|item| match item {
            imbl::ordmap::DiffItem::Add(_, vm) => (None, Some(vm)),
            imbl::ordmap::DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            imbl::ordmap::DiffItem::Remove(_, vm) => (Some(vm), None),
        })
    }

    /// The owner of a VM, for permission checks.
    fn owner_of_vm(&self, id: VmId) -> Option<&str> {
        self.vms.get(&id).map(|vm| &*vm.owner)
    }

    /// When the objects of a kind last changed.
    pub fn directory(&self, kind: ObjectKind) -> DirectoryTimes {
        self.directories.get(&kind).copied().unwrap_or_default()
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.values().find(|n| n.name == name)
    }

    /// The node that a certificate identifies. Both name and id must match, because a name can be reused.
    pub fn node_for_certificate(&self, name: &str, number: Option<u64>) -> Option<&Node> {
        self.nodes.get(&NodeId(number?)).filter(|node| node.name == name)
    }

    /// Whether a node with this id has been removed. False for an id that this replica has not seen yet, such as a node
    /// that has just joined.
    pub fn is_node_removed(&self, id: NodeId) -> bool {
        id.0 <= self.last_node && !self.nodes.contains_key(&id)
    }

    /// The ids of all removed nodes.
    pub fn removed_node_ids(&self) -> impl Iterator<Item = u64> {
        (1..=self.last_node).filter(|number| self.is_node_removed(NodeId(*number)))
    }

    /// All nodes, in id order.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    /// The VMs placed on a node, in id order.
    pub fn vms_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let placed = self.placed.range((node, VmId(0))..=(node, VmId(u64::MAX)));
        placed.filter_map(|(_, vm)| self.vms.get(vm))
    }

    /// The number of VMs placed on a node.
    pub fn vm_count_on(&self, node: NodeId) -> usize {
        self.placed.range((node, VmId(0))..=(node, VmId(u64::MAX))).count()
    }

    /// The resources allocated to VMs and jobs on a node.
    pub fn allocated(&self, node: NodeId) -> Allocation {
        self.allocated.get(&node).copied().unwrap_or_default()
    }

    pub fn image_named(&self, name: &str) -> Option<&Image> {
        self.images.get(name)
    }

    /// The routing rules for jobs.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// All images, in name order.
    pub fn images(&self) -> impl ExactSizeIterator<Item = &Image> {
        self.images.values()
    }

    pub fn user_named(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub fn user(&self, id: UserId) -> Option<&User> {
        self.users.get(self.user_ids.get(&id)?)
    }

    /// The user with this Unix uid on the nodes.
    pub fn user_with_uid(&self, uid: u32) -> Option<&User> {
        self.users.get(self.user_uids.get(&uid)?)
    }

    /// The user ids greater than `after`, in order.
    pub fn users_after(&self, after: UserId) -> impl Iterator<Item = UserId> {
        self.user_ids.range((std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded)).map(|(id, _)| *id)
    }

    /// All users, in name order.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.values()
    }

    /// The address pools.
    pub fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// The newest timestamp of this node's entries, or the time it joined if it has submitted none.
    pub fn newest_timestamp(&self, node: NodeId) -> Option<HybridTime> {
        self.timestamps.get(&node).copied()
    }

    /// The (boot, n) of a node's last applied entry.
    pub fn last_entry_of(&self, node: NodeId) -> Option<(u64, u64)> {
        self.submitters.get(&node).copied()
    }
}

/// A VM before and after a change. None on the side where it does not exist.
pub type VmChange<'a> = (Option<&'a Arc<Vm>>, Option<&'a Arc<Vm>>);
