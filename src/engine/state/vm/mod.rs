//! The VM state machine: desired state, actual state, and the transitions between them.
//!
//! ```text
//!              start                 Started              pause, Paused
//!   defined ──────────┐            ┌─────────▶ running ◀────────────────▶ paused
//!                     ▼            │           │  ▲  │     resume, Resumed   │
//!   stopped ─start─▶ starting ─────┘           │  └──┼── restart: starting   │
//!      ▲              │   ▲  │           Failed│     │stop, kill             │stop, kill
//!      │        Failed│   │  │stop, kill        ▼     ▼                       │
//!      │              │   │  └────────▶ (failed)   stopping ◀────────────────┘
//!      │              ▼   │start, RetryDue            │
//!      │            failed┘                           │Ended, PoweredOff, Failed
//!      └──────────────────────────────────────────────┘   (desired running: starting, next generation)
//!
//!   delete: defined ─▶ gone;  stopped, failed ─▶ deleting ─Removed─▶ gone;  else EBUSY
//! ```
//!
//! A VM is `waiting` if it should run but no node has capacity. Any automatic start that finds no node leads to this
//! state, and the VM starts as soon as there is capacity. This includes a VM of a lost node, once its fence is
//! guaranteed to have killed it.
//!
//! Verbs set the desired state, and the agent's reports set the actual state. Each start has a generation number, and
//! reports about another generation are rejected. The agent kills any process of an older generation before it starts a
//! new one, and does not report that.
//!
//! This table has every pair of state and input, and the tests check each:
//! ```text
#![doc = include_str!("transitions.txt")]
//! ```

pub(super) mod affinity;
pub(super) mod apply;
mod boot;
mod cloud_init;
pub mod constraints;
mod disk;
mod disk_write;
mod health;
pub mod health_check;
pub(super) mod invariants;
pub(super) mod lifecycle;
pub(super) mod migration;
mod node_failure;
mod report;
mod restore;
pub mod snapshot;
pub mod spec;
pub(super) mod table;
mod verbs;

pub use cloud_init::{CloudInit, CloudInitStatus};
pub use disk::{DiskId, DiskMove};
pub use disk_write::{DiskWrite, DiskWriteStatus};
pub use health::{HEALTH_RESTARTS_MAX, HealthPolicy, VmHealth};

use super::event::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use super::keyword_enum::words;
use super::{
    Allocation, DiskImage, Event, EventKind, HaPolicy, History, Migration, NodeId, Subject, VirtualHardware, VmId,
    VmSpec,
};
use blixard_text::Refusal;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use snapshot::{DiskJob, Snapshot};
use std::net::IpAddr;
use std::sync::Arc;

/// The consecutive failures after which a VM with `restart=on-failure` is no longer restarted.
pub const FAILURES_MAX: u32 = 10;
/// The delay before the first retry. It doubles with each failure.
pub const RETRY_FIRST_MS: u64 = 1_000;
/// The longest delay before a retry.
pub const RETRY_MAX_MS: u64 = 60_000;
/// The uptime that resets a VM's failure count. It is ten times the longest retry delay, so a guest that crashes soon
/// after every boot does not count as healthy.
pub const STABLE_UPTIME_MS: u64 = 600_000;
/// Under `restart=always`, a power-off sooner than this after the start counts as a failure. Otherwise a guest that
/// cannot boot would restart in a tight loop.
pub const EARLY_POWER_OFF_MS: u64 = 10_000;
/// The longest error message that is stored.
pub const ERROR_BYTES_MAX: usize = 1_024;

words!(
    /// The state that the user has requested.
    DesiredState: "desired state" {
        Running = "running",
        Paused = "paused",
        Stopped = "stopped",
        Deleted = "deleted",
    }
);
words!(
    /// The state according to the agents' reports.
    ActualState: "state" {
        /// Never started.
        Defined = "defined",
        /// The agent is starting it.
        Starting = "starting",
        Running = "running",
        /// Its process exists, with the vCPUs paused.
        Paused = "paused",
        /// The agent is stopping it.
        Stopping = "stopping",
        Stopped = "stopped",
        /// It failed to start or crashed; `error` has the reason.
        Failed = "failed",
        /// The agent is removing its resources.
        Deleting = "deleting",
        /// It should run, but no node can take it; `why` has the reason.
        Waiting = "waiting",
    }
);

/// A virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    pub id: VmId,
    /// Unique among VMs.
    pub name: Option<Arc<str>>,
    pub spec: Arc<VmSpec>,
    /// The spec that the current generation was started with, if `spec` has changed since. Some changes apply only from
    /// the next start.
    #[serde(rename = "begun_with")]
    pub started_spec: Option<Arc<VmSpec>>,
    pub owner: Arc<str>,
    pub desired: DesiredState,
    pub actual: ActualState,
    /// The number of starts so far.
    pub generation: u64,
    /// Incremented by every change; `version=` is compared with it.
    pub version: u64,
    /// Its current or last node. None if it was never started, is waiting, or was unassigned by a drain.
    pub node: Option<NodeId>,
    /// Identifies its current disk, if it has one.
    pub disk: DiskId,
    /// Set while its disk is being copied to its node. It cannot boot until then.
    pub disk_move: Option<DiskMove>,
    /// Why its disk cannot be copied yet, if the copy is stalled.
    #[serde(rename = "disk_trouble")]
    pub disk_copy_error: Option<Arc<str>>,
    /// The node that it moves to once it has stopped. Capacity is reserved there.
    pub reserved: Option<NodeId>,
    /// Why it is on its node, or has none. None before its first start.
    #[serde(rename = "why")]
    pub placement_reason: Option<Arc<str>>,
    /// The memory allocated to it on its node; 0 if none.
    #[serde(rename = "promised_bytes")]
    pub allocated_bytes: u64,
    /// The vCPUs allocated to it on its node; 0 if none.
    #[serde(rename = "promised_cpus")]
    pub allocated_cpus: u32,
    /// True if this generation was started with `ha=restart`, so that its node kills it on failing to renew the lease.
    /// Changing `ha=` takes effect at the next start.
    pub fenced: bool,
    /// True if a process of an earlier, unfenced generation may still exist.
    pub unfenced_before: bool,
    /// Its address, leased from creation until the deletion is complete.
    pub ip: Option<IpAddr>,
    /// The process on its node, for display only.
    pub pid: Option<u32>,
    /// When its current process started.
    pub started: Option<HybridTime>,
    /// True if the guest has responded in this generation.
    pub guest_ready: bool,
    /// The last error message.
    pub error: Option<Arc<str>>,
    /// Consecutive failures.
    pub failures: u32,
    /// When the next retry is due, in cluster time. Its node's agent runs the timer.
    pub retry_at_ms: Option<u64>,
    /// The grace period of the current stop; 0 kills immediately.
    pub stop_grace_ms: u64,
    pub created: HybridTime,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    pub history: History,
    /// The disk image that it boots from, pinned when it was created. None for a kernel image.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub boot: Option<Arc<DiskImage>>,
    /// Its cloud-init user data. It may hold secrets: only the `userdata` file shows it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub userdata: Option<Arc<str>>,
    /// The guest's cloud-init report for this generation.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cloud_init: Option<CloudInit>,
    /// The last write to `vms/ID/disk`.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub disk_write: Option<DiskWrite>,
    /// The last result of its checks; see [`Vm::health`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub health: Option<Arc<VmHealth>>,
    /// The snapshots of its disk, oldest first.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub snapshots: Vec<Snapshot>,
    /// The work that its node has to do on its disk.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub disk_job: Option<DiskJob>,
    /// Why a disk job failed, until the next one is requested.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub disk_job_error: Option<Arc<str>>,
    /// The last [`Snapshot::number`] that was given out.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_snapshot_number: u32,
    /// When its last scheduled snapshot was started or skipped, in cluster time; 0 if never.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_scheduled_ms: u64,
    /// True from its creation as a clone until its disk has been copied. It stays true if the copy fails.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_unfinished_clone: bool,
    /// Its undecided live migration. Capacity is reserved on the target.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub migration: Option<Migration>,
    /// Why its last migration failed, until the next one starts.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub migration_error: Option<Arc<str>>,
    /// The id of its last successful migration; 0 if none. A process of another epoch is a stale copy.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub migration_epoch: u64,
    /// The target of each migration that has failed during the drain of its node. Placement ranks them last.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub failed_targets: Vec<NodeId>,
    /// The virtual hardware of its last start. None if a release without live migration started it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub hardware: Option<Arc<VirtualHardware>>,
    /// The id of the shared storage that holds its disk; None for a local disk.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub shared_storage: Option<Arc<str>>,
}

/// A waiting VM's place in the scheduling order: highest priority first, then lowest ID.
pub(super) type WaitKey = (u8, VmId);

/// The effect of a verb or report on a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VmTransition {
    Unchanged,
    /// The VM changed; store it and emit this event.
    Changed(EventKind),
    /// Place the VM and start its next generation.
    Start,
    /// Replace the current generation with a new one on the same node.
    Restart,
    Remove,
}

impl Vm {
    /// A VM that has never been started.
    pub(super) fn new(id: VmId, name: Option<&str>, spec: &VmSpec, owner: &str, ip: IpAddr, now: HybridTime) -> Vm {
        Vm {
            id,
            name: name.map(Arc::from),
            started_spec: None,
            spec: Arc::new(spec.clone()),
            owner: owner.into(),
            desired: DesiredState::Stopped,
            actual: ActualState::Defined,
            generation: 0,
            version: 0,
            node: None,
            disk: DiskId::default(),
            disk_move: None,
            disk_copy_error: None,
            reserved: None,
            placement_reason: None,
            allocated_bytes: 0,
            allocated_cpus: 0,
            fenced: false,
            unfenced_before: false,
            ip: Some(ip),
            pid: None,
            started: None,
            guest_ready: false,
            error: None,
            failures: 0,
            retry_at_ms: None,
            stop_grace_ms: spec.grace_ms,
            created: now,
            changed: now,
            changed_seq: 0,
            history: History::default(),
            boot: None,
            userdata: None,
            cloud_init: None,
            disk_write: None,
            health: None,
            snapshots: Vec::new(),
            disk_job: None,
            disk_job_error: None,
            last_snapshot_number: 0,
            last_scheduled_ms: 0,
            is_unfinished_clone: false,
            migration: None,
            migration_error: None,
            migration_epoch: 0,
            failed_targets: Vec::new(),
            hardware: None,
            shared_storage: None,
        }
    }

    /// True if it is in its desired state, or has failed with no retry pending. Reading `wait` blocks until then.
    pub fn is_settled(&self) -> bool {
        match (self.desired, self.actual) {
            _ if self.is_disk_being_written() => false,
            _ if self.disk_job.is_some() && self.node.is_some() => false,
            (_, ActualState::Running) if self.migration.is_some() => false,
            (DesiredState::Running, ActualState::Running) | (DesiredState::Paused, ActualState::Paused) => true,
            (DesiredState::Stopped, ActualState::Stopped | ActualState::Defined) => true,
            (_, ActualState::Failed) => self.retry_at_ms.is_none(),
            _ => false,
        }
    }

    /// The spec that it is running with, or will next start with if it is not running.
    pub fn effective_spec(&self) -> &VmSpec {
        self.started_spec.as_ref().filter(|_| self.is_active()).unwrap_or(&self.spec)
    }

    /// True if it has, or may have, a process.
    pub fn is_active(&self) -> bool {
        matches!(
            self.actual,
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Stopping
        )
    }

    /// Its most recent events, oldest first; at most [`crate::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Vm(self.id);
        self.history.iter().map(move |(seq, at, action)| Event { seq, at, subject: subject.clone(), kind: action })
    }

    /// How messages refer to it: `vm 42 (web)`.
    pub(super) fn display_name(&self) -> String {
        match &self.name {
            Some(name) => format!("vm {} ({name})", self.id),
            None => format!("vm {}", self.id),
        }
    }

    /// True if it has data that exists on only one node.
    pub fn has_local_disk(&self) -> bool {
        !self.is_diskless() && self.shared_storage.is_none()
    }

    pub fn is_diskless(&self) -> bool {
        self.spec.disk_bytes.is_none()
    }

    /// Its allocations: on its node, on the source of a disk copy, and on the node that it is moving to.
    pub(super) fn allocations(&self) -> impl Iterator<Item = (NodeId, Allocation)> {
        let compute =
            Allocation { memory_bytes: self.allocated_bytes, cpus: u64::from(self.allocated_cpus), disk_bytes: 0 };
        let disk_bytes = self.spec.disk_bytes.filter(|_| self.has_local_disk()).unwrap_or_default();
        let disk = Allocation { disk_bytes, ..Allocation::default() };
        let requested = Allocation { memory_bytes: self.spec.memory_bytes, cpus: u64::from(self.spec.cpus), ..disk };
        let is_late = injected(Mutant::PromiseLate);
        let compute = if is_late && self.actual == ActualState::Starting { Allocation::default() } else { compute };
        let on_node = self.node.map(|node| (node, compute.plus(disk)));
        let on_disk_source = self.disk_move.map(|from| (from.from, disk));
        on_node
            .into_iter()
            .chain(on_disk_source)
            .chain(self.migration_target().map(|node| (node, compute.plus(disk))))
            .chain(self.reserved.filter(|_| !is_late).map(|node| (node, requested)))
            .filter(|(_, allocation)| *allocation != Allocation::default())
    }

    /// Releases its memory and CPUs.
    fn release_resources(&mut self) {
        if injected(Mutant::PromiseKept) {
            return;
        }
        (self.allocated_bytes, self.allocated_cpus) = (0, 0);
    }

    /// Puts a VM that should run, but does not fit, into `waiting`.
    pub(super) fn enter_waiting(&mut self, reason: &str) -> EventKind {
        self.vacate_node();
        self.actual = ActualState::Waiting;
        self.placement_reason = Some(truncate_message(reason, ERROR_BYTES_MAX));
        EventKind::Waiting(truncate_message(reason, EVENT_MESSAGE_BYTES_MAX))
    }

    /// Resets the runtime state of a VM that has no process. It keeps its node only if it has a disk.
    fn vacate_node(&mut self) {
        self.release_resources();
        (self.pid, self.started, self.guest_ready, self.retry_at_ms) = (None, None, false, None);
        (self.reserved, self.unfenced_before) = (None, false);
        self.cancel_disk_move();
        if self.is_diskless() {
            self.node = None;
        }
    }

    /// Starts a generation on this node in the entry `seq`. `is_restart` means that the previous generation may still
    /// be running there and is killed first.
    pub(super) fn start_generation(&mut self, node: NodeId, reason: &str, is_restart: bool, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.generation += 1;
        self.unfenced_before = is_restart && (self.unfenced_before || !self.fenced);
        self.actual = ActualState::Starting;
        (self.reserved, self.placement_reason) = (None, Some(truncate_message(reason, ERROR_BYTES_MAX)));
        (self.allocated_bytes, self.allocated_cpus) = (self.spec.memory_bytes, self.spec.cpus);
        self.fenced = self.spec.ha == HaPolicy::Restart;
        (self.started_spec, self.cloud_init, self.failed_targets) = (None, None, Vec::new());
        (self.pid, self.started, self.guest_ready) = (None, None, false);
        (self.retry_at_ms, self.stop_grace_ms) = (None, self.spec.grace_ms);
        EventKind::Starting { generation: self.generation }
    }

    /// Checks that the VM has no process. `action` is a clause for the error message, such as "a disk can be added".
    pub(super) fn check_not_active(&self, action: &str) -> Result<(), Refusal> {
        if self.actual == ActualState::Deleting {
            return self.being_deleted().map(drop);
        }
        if self.is_active() {
            let message =
                format!("vm {} is busy: it is {}, and {action} only when it is stopped", self.id, self.actual);
            return Err(Refusal::busy(message));
        }
        Ok(())
    }

    fn being_deleted(&self) -> Result<VmTransition, Refusal> {
        Err(Refusal::not_found(format!("vm {} was not found: it is being deleted", self.id)))
    }

    /// Handles an expected exit: the VM becomes `stopped`, or starts its next generation if it should be running.
    fn ended(&mut self) -> VmTransition {
        if matches!(self.desired, DesiredState::Running | DesiredState::Paused) {
            return VmTransition::Start;
        }
        (self.actual, self.pid, self.started, self.guest_ready) = (ActualState::Stopped, None, None, false);
        self.release_resources();
        (self.retry_at_ms, self.reserved, self.unfenced_before) = (None, None, false);
        VmTransition::Changed(EventKind::Stopped)
    }

    /// True if the VM can be stopped and started elsewhere now. One that is already stopping is not moved.
    pub(super) fn may_move(&self) -> bool {
        matches!(self.actual, ActualState::Starting | ActualState::Running | ActualState::Paused)
    }
}
