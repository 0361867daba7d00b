//! The replicated state machine. Every decision is made in [`State::apply`].
//!
//! It is pure: no clock, I/O, randomness, floats or iteration over hash maps. Timestamps and ids come in the entry, so
//! each node computes the same [`State`] from the same log. A state is an immutable value that readers may keep as long
//! as they like.
//!
//! # Sub-states
//!
//! Each kind of object has a sub-state whose fields are private to its directory.
//!
//! | Directory | Sub-state | Contents |
//! |---|---|---|
//! | `vm` | [`Vms`] | [`Vm`] and its state diagram, its parts such as [`VmSpec`] and [`Power`], affinity groups |
//! | `vm/uploads.rs` | [`Uploads`] | the larger contents of `file=`, by their hash |
//! | `volume` | [`DeletedVolumes`] | a VM's [`Volume`]: its location, its snapshots, the search for a missing one |
//! | `volume/named` | [`NamedVolumes`] | [`NamedVolume`], which follows the VM that it is attached to |
//! | `operation` | [`Operations`] | long work on a VM: admission, disk jobs, migrations, backups, restores |
//! | `call` | [`Calls`] | the outcome of each write to a `call` file, and the verbs that wait for a VM |
//! | `storage` | [`Storages`] | Ceph pools, and which nodes can use them |
//! | `hostdev` | [`Hostdevs`] | the nodes' USB and PCI devices, their names, and the VMs that have them |
//! | `backup` | [`Plans`] | backup plans and their runs |
//! | `job` | [`Jobs`], [`Adapters`] | [`Job`] and its state diagram, [`JobSpec`], input, arrays, schedules, quotas |
//! | `queue` | [`Queues`] | which ready job starts next |
//! | `route` | [`Routes`] | the routing rules for jobs |
//! | `node` | [`Nodes`] | [`Node`], membership, leases, the voters that Raft should have |
//! | `image` | [`Images`] | kernel images, imports, and the copies on nodes |
//! | `user` | [`Users`] | roles, confinement, lockout, revoked certificates, quotas |
//! | `family` | [`Families`] | the rights of guests, and the VMs and jobs that they have created |
//! | `secret` | [`Secrets`] | encrypted values, and which nodes have the cluster keys |
//! | `hook` | [`Hooks`] | webhooks, and the spools of their undelivered events |
//! | `tofu` | [`Workspaces`] | OpenTofu states: their locks, and the metadata of their versions |
//! | `network` | [`Ipam`] | the commands and services of address pools, published ports |
//! | `accepted_risks.rs` | private | the names of the risks that users have accepted, by object |
//! | `scheduler` | [`Scheduler`] | allocations, placement of VMs and jobs, drains, reservations |
//!
//! The directories use the same file names: `mod.rs` defines the object, `table.rs` the sub-state with its queries and
//! indexes, `apply.rs` the command handlers and `invariants.rs` the checks. `lifecycle.rs` carries out the transitions
//! that other entities cause too.
//!
//! # The path of an entry (`machine`)
//!
//! 1. `apply` rejects duplicates and advances the cluster's time.
//! 2. `dispatch` checks each [`Command`] against the `rules`, its `idempotency` key and the user's permissions, and
//!    calls its handler.
//! 3. A handler that touches one entity takes that sub-state and a `context`, which has the time and collects the
//!    [`Event`]s. One that spans entities is a function over a `transaction`, which has the whole state. It changes
//!    a VM only through `edit_vm`.
//! 4. The scheduler processes the consequences, in bounded batches.
//!
//! # Compatibility (`format`)
//!
//! `stored` fixes the layout of the state and `encoding` its bytes. `rules` gates features during an upgrade, and
//! `frozen_messages` has the texts that decisions depend on. `restore` turns a backup into the state of a new cluster.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod accepted_risks;
pub mod archive;
pub mod attr_table;
pub mod backup;
pub mod call;
pub mod clocks;
pub mod command;
mod declaration;
pub mod event;
mod family;
mod format;
mod frozen_messages;
mod health;
pub mod hook;
pub mod hostdev;
pub mod image;
pub mod ingress;
pub mod job;
pub mod labels;
mod machine;
pub mod network;
pub mod node;
pub mod operation;
pub mod queue;
pub mod recovery;
pub mod restore;
pub mod route;
pub mod rules;
pub mod schedule;
mod scheduler;
pub mod secret;
mod settings;
mod sharing;
pub mod storage;
mod support;
pub mod tofu;
mod transaction;
pub mod user;
pub mod vm;
pub mod volume;

pub use archive::ArchiveRecord;
pub use backup::{Plan, PlanEvent, PlanVerb, Plans};
pub use call::Calls;
pub use command::{Command, Conditions, InputPart, InputStep, JobReport, JobVerb, UpdateOptions, VmReport, VmVerb};
pub use declaration::Declaration;
pub use event::history::{HISTORY_MAX, History};
pub use event::mtime::{DirectoryTimes, LastChange, ObjectKind};
pub use event::{Event, EventKind, Subject};
pub use family::{Families, Guest, TreeAccess};
pub use format::encoding::{DecodeError, ENTRY_FORMAT, ENTRY_FORMAT_MIN, STATE_FORMAT, STATE_FORMAT_MIN};
pub use health::HealthState;
pub use hook::HookVerb;
pub use hook::table::Hooks;
pub use hostdev::Hostdevs;
pub(crate) use image::AbsentImage;
pub use image::table::Images;
pub use image::{CONTAINER_KERNEL, ContainerInfo, DiskFormat, DiskImage, Firmware, Image};
pub use job::adapters::{AdapterOffers, AdapterRecord, AdapterVerb, Adapters, BrokenAdapter};
pub use job::arrays::ArrayCounts;
pub use job::eviction::{EvictedJob, JobSummary};
pub use job::input::{JobInput, TAIL_BYTES_MAX};
pub use job::spec::{DependencyCondition, InputMode, JobRequest, JobSecret, JobSpec, OnLost};
pub use job::table::Jobs;
pub use job::{ExitKind, Job, JobExit, JobLimit, JobState, JobStopReason, RunProgress};
pub use machine::entry::{Entry, EntryId, Outcome, Principal, Reply};
pub use machine::{entry, uncommitted};
pub use network::{AllowRule, PUBLISHED_PORTS_MAX, PortForward, Protocol};
pub use node::health::{NodePart, NodeProblem};
pub use node::lease::{ConsistencyChecksum, Lease};
pub use node::membership::{Invite, NodeRole, NodeVerb, RaftId};
pub use node::platform::{Feature, Platform, VirtualHardware};
pub use node::table::Nodes;
pub use node::votes::{RaftChange, RaftMembers, RaftStep};
pub use node::{Node, NodeChanges, NodeScheduleState, OvercommitRatios};
pub use operation::disk_job::{DiskJob, DiskJobEvent, DiskJobOutcome};
pub use operation::migration::{Migration, MigrationPhase, MigrationProgress, MigrationReport};
pub use operation::storage_move::{MovePhase, MoveReport, StorageMove};
pub use operation::write::{DiskWrite, DiskWriteStatus};
pub use operation::{Operation, OperationKind, OperationRequest, OperationVerb, Operations, VmOperations, Work};
pub use queue::settings::{QueueChanges, QueueVerb};
pub use queue::table::{QueueRecord, Queues};
pub use recovery::RecoveryState;
pub use route::rule::Isolation;
pub use route::{MatchedRule, Route, RouteQuery, Routes, RoutingDecision};
pub use scheduler::Scheduler;
pub use scheduler::capacity::Allocation;
pub use scheduler::filter_reason::JOBS_PER_VM_MAX;
pub use secret::SecretVerb;
pub use secret::keys::KeyVerb;
pub use secret::table::Secrets;
pub use settings::{ClusterSettings, SettingsChanges};
pub use storage::{StorageVerb, Storages};
pub use support::index::Change;
pub use support::message::ERROR_BYTES_MAX;
pub use tofu::table::Workspaces;
pub use tofu::{TofuVerb, Workspace};
pub use user::access::{AccessTarget, UserAccess};
pub use user::external::{ExternalId, ExternalLogin, ExternalVerb};
pub use user::lockout::LOCKED_OUT_USER;
pub use user::quota::{Quota, QuotaChanges};
pub use user::table::Users;
pub use user::token::{TOKENS_MAX, Token, TokenVerb};
pub use user::usage::{QuotaResource, Usage};
pub use user::verb::UserVerb;
pub use user::{ANONYMOUS_USER, Permission, Role, User};
pub use vm::constraints::{ConstraintChanges, Constraints, PlacementPolicy};
pub use vm::health_check::{HealthCheck, OnUnhealthy};
pub use vm::spec::{HaPolicy, RestartPolicy, SpecChanges, VmSpec};
pub use vm::table::Vms;
pub use vm::uploads::Uploads;
pub use vm::{
    ActualState, Boot, CloudInit, CloudInitStatus, ConditionKind, DesiredState, Power, Vm, VmDevices, VmError,
    VmIdentity,
};
pub use volume::location::DiskMove;
pub use volume::named::{NamedVolume, NamedVolumes, VolumeChanges, VolumeReport, VolumeSource, VolumeVerb};
pub use volume::search::Search;
pub use volume::snapshot::{
    FoundSnapshot, MemoryFile, Resume, ResumeCause, SavedMemory, Snapshot, SnapshotOrigin, SnapshotPhase,
};
pub use volume::{Contents, DeletedVolumes, Disk, DiskId, DiskKey, FoundVolume, PendingWrite, Volume};

use std::sync::Arc;

use blixard_ipam::Ipam;
use blixard_util::clock::HybridTime;
use format::stored::StoredState;
use imbl::OrdMap;
use machine::idempotency::IdempotencyKeys;
use rules::Rules;
use serde::{Deserialize, Serialize};
use vm::{VmDraft, VmTransition};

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
impl From<VmId> for blixard_text::Message {
    fn from(id: VmId) -> Self {
        Self::vm(id.0)
    }
}
id!(
    /// A snapshot's id: the entry that requested it. Unique within its VM, and never reused.
    SnapshotId
);
id!(
    /// A named volume's id. Never reused.
    VolumeId
);
id!(
    /// An operation's id. Never reused.
    OperationId
);
id!(
    /// A call's id: the entry that made it.
    CallId
);
id!(
    /// A backup plan's id. Never reused.
    PlanId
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
id!(
    /// A secret's id. Never reused.
    SecretId
);
id!(
    /// A hook's id. Never reused.
    HookId
);
id!(
    /// A workspace's id. Never reused.
    WorkspaceId
);

/// The pool that is created at bootstrap. VMs get their addresses from it unless they name another.
pub const DEFAULT_POOL: &str = "default";
/// The network of the default pool.
pub const DEFAULT_NETWORK: &str = "10.42.0.0/16";

/// The whole replicated state. Cloning is cheap. Outside this module the sub-states offer only queries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredState", into = "StoredState")]
pub struct State {
    pub vms: Vms,
    pub volumes: NamedVolumes,
    pub operations: Operations,
    pub calls: Calls,
    pub storages: Storages,
    pub hostdevs: Hostdevs,
    pub plans: Plans,
    pub clocks: clocks::Clocks,
    owner_changes: backup::owners::OwnerChanges,
    pub deleted_volumes: DeletedVolumes,
    pub jobs: Jobs,
    pub queues: Queues,
    pub routes: Routes,
    pub adapters: Adapters,
    pub nodes: Nodes,
    pub images: Images,
    pub users: Users,
    pub families: Families,
    pub ingress: ingress::Ingress,
    pub secrets: Secrets,
    pub uploads: Uploads,
    pub hooks: Hooks,
    pub workspaces: Workspaces,
    pub ipam: Ipam,
    pub scheduler: Scheduler,
    seq: u64,
    cluster: Option<String>,
    now: HybridTime,
    /// None until the rules are first raised.
    rules: Option<u8>,
    settings: Arc<ClusterSettings>,
    /// The set of each object that a spec file has created.
    sets: OrdMap<Subject, std::sync::Arc<str>>,
    accepted_risks: accepted_risks::AcceptedRisks,
    idempotency_keys: IdempotencyKeys,
    directories: OrdMap<ObjectKind, DirectoryTimes>,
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

    /// The rules in force.
    pub fn rules(&self) -> Rules {
        self.rules.map_or(Rules::FIRST, Rules::new)
    }

    /// The cluster's name. None before bootstrap.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// When the objects of a kind last changed.
    pub fn directory(&self, kind: ObjectKind) -> DirectoryTimes {
        self.directories.get(&kind).copied().unwrap_or_default()
    }

    /// The last entry that has changed an object of any kind.
    pub fn last_changed_seq(&self) -> u64 {
        self.directories.values().map(|times| times.objects.seq.max(times.members.seq)).max().unwrap_or(0)
    }
}
