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
pub(super) mod change;
mod cloud_init;
pub mod constraints;
pub(super) mod create;
mod delete;
pub mod device;
mod edit;
pub(super) mod expiry;
pub mod file_systems;
pub(super) mod follow_up;
mod health;
pub mod health_check;
mod identity;
mod image_names;
pub(super) mod invariants;
mod last_boot;
pub(super) mod lifecycle;
mod node_failure;
mod pending;
mod qemu_ga;
mod report;
mod restore;
mod run;
pub(super) mod service;
pub(super) mod sleep;
pub mod spec;
pub mod ssh_keys;
mod start_order;
mod stored;
pub(super) mod table;
pub(super) mod upgrade;
mod verbs;

pub use cloud_init::{CloudInit, CloudInitStatus};
pub use health::{HEALTH_RESTARTS_MAX, HealthPolicy, VmHealth};
pub use identity::VmIdentity;
pub use last_boot::LastBoot;
pub use run::{Retries, Run};
pub use service::ServiceStatus;

use super::{
    Allocation, DiskImage, Event, EventKind, HaPolicy, History, NodeId, OperationKind, Subject, VmId, VmOperations,
    VmSpec, Volume,
};
use crate::backup::BackupRecord;
use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, EVENT_MESSAGE_BYTES_MAX, truncate_message};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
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
#[serde(from = "stored::StoredVm", into = "stored::StoredVm")]
pub struct Vm {
    pub id: VmId,
    /// Unique among VMs.
    pub name: Option<Arc<str>>,
    pub owner: Arc<str>,
    pub spec: Arc<VmSpec>,
    /// The disk image that it boots from, pinned when it was created. None for a kernel image.
    pub boot: Option<Arc<DiskImage>>,
    /// The name of that image, once `set image=` has given a container's VM another.
    pub first_image: Option<Arc<str>>,
    /// None until a container's entry point has run.
    pub last_boot: Option<Arc<LastBoot>>,
    /// Its cloud-init user data. It may hold secrets: only the `userdata` file shows it.
    pub userdata: Option<Arc<str>>,
    /// None if it is the VM's UUID; see [`Vm::instance_id()`].
    pub instance_id: Option<Arc<str>>,
    /// One for each plan that saves it.
    pub backups: Vec<BackupRecord>,
    pub recovery: Option<Arc<crate::recovery::RecoveryRecord>>,
    /// Oldest first.
    pub abandoned: Vec<crate::recovery::AbandonedPeriod>,
    pub ssh_key_changes: Option<Arc<ssh_keys::SshKeyChanges>>,
    /// Its address, leased from creation until the deletion is complete.
    pub ip: Option<IpAddr>,
    pub volume: Volume,
    /// None under older rules; see [`Vm::devices()`].
    pub devices: Option<Arc<device::Devices>>,

    /// Ordered by slot.
    pub plugs: Vec<device::Plug>,
    pub desired: DesiredState,
    pub actual: ActualState,
    /// The number of starts so far.
    pub generation: u64,
    /// Its current or last node. None if it was never started, is waiting, or was unassigned by a drain.
    pub node: Option<NodeId>,
    /// Why it is on its node, or has none. None before its first start.
    pub placement_reason: Option<Arc<str>>,
    pub run: Run,
    /// The memory that its next start loads.
    pub resume: Option<crate::Resume>,
    /// When it is deleted, in cluster time.
    pub expires_at_ms: Option<u64>,
    pub retries: Retries,
    pub operations: VmOperations,
    /// The last result of its checks; see [`Vm::health`].
    pub health: Option<Arc<VmHealth>>,
    /// The last error message.
    pub error: Option<Arc<str>>,

    /// Incremented by every change; `version=` is compared with it.
    pub version: u64,
    pub created: HybridTime,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    pub history: History,
}

/// A waiting VM's place in the scheduling order: highest priority first, then lowest ID.
pub(super) type WaitKey = (u8, VmId);

/// The outcome of an edit of a VM, which decides how the edited copy is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VmTransition {
    /// Discard the copy.
    Unchanged,
    /// Store it as a new version, and emit this event.
    Changed(EventKind),
    /// Store an observation, such as progress. It has no event, and does not make a user's `version=` stale.
    Observed,
    /// Like `Observed`, and the modification times of its files stay too.
    Bookkeeping,
    /// Place the VM and start its next generation. It waits if no node can take it.
    Start,
    /// Like `Start`, but refuse the request if no node can take it.
    StartOrRefuse,
    /// Replace the current generation with a new one on the same node.
    Restart,
    Remove,
}

impl VmTransition {
    /// The transition as the answer to a request, whose sender should learn at once that there is no capacity.
    pub(super) fn without_waiting(self) -> VmTransition {
        if self == VmTransition::Start { VmTransition::StartOrRefuse } else { self }
    }
}

/// The ids of these VMs. A loop that edits VMs cannot borrow them from the state.
pub(super) fn ids<'v>(vms: impl IntoIterator<Item = &'v Arc<Vm>>) -> Vec<VmId> {
    vms.into_iter().map(|vm| vm.id).collect()
}

impl Vm {
    /// A VM that has never been started.
    pub(super) fn new(id: VmId, name: Option<&str>, spec: &VmSpec, owner: &str, ip: IpAddr, now: HybridTime) -> Vm {
        Vm {
            id,
            name: name.map(Arc::from),
            owner: owner.into(),
            spec: Arc::new(spec.clone()),
            boot: None,
            first_image: None,
            last_boot: None,
            userdata: None,
            instance_id: None,
            backups: Vec::new(),
            recovery: None,
            abandoned: Vec::new(),
            ssh_key_changes: None,
            ip: Some(ip),
            volume: Volume::default(),
            devices: None,
            plugs: Vec::new(),
            desired: DesiredState::Stopped,
            actual: ActualState::Defined,
            generation: 0,
            node: None,
            placement_reason: None,
            run: Run { stop_grace_ms: spec.grace_ms, ..Run::default() },
            resume: None,
            expires_at_ms: spec.expiry_ms(now),
            retries: Retries::default(),
            operations: VmOperations::default(),
            health: None,
            error: None,
            version: 0,
            created: now,
            changed: now,
            changed_seq: 0,
            history: History::default(),
        }
    }

    /// True if it is in its desired state, or has failed with no retry pending. Reading `wait` blocks until then.
    pub fn is_settled(&self) -> bool {
        match (self.desired, self.actual) {
            _ if self.is_disk_being_written() || self.operations.has(OperationKind::Devices) => false,
            _ if self.operations.has(OperationKind::MoveStorage) || self.operations.has(OperationKind::Recover) => {
                false
            }
            _ if self.operations.disk_job().is_some() && self.node.is_some() => false,
            (_, ActualState::Running) if self.operations.migration().is_some() => false,
            (DesiredState::Running, ActualState::Running) | (DesiredState::Paused, ActualState::Paused) => true,
            (DesiredState::Stopped, ActualState::Stopped | ActualState::Defined) => true,
            (_, ActualState::Failed) => self.retries.due_ms.is_none(),
            _ => false,
        }
    }

    /// The spec that it is running with, or will next start with if it is not running.
    pub fn effective_spec(&self) -> &VmSpec {
        self.run.started_spec.as_ref().filter(|_| self.is_active()).unwrap_or(&self.spec)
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
    pub(crate) fn display_name(&self) -> String {
        match &self.name {
            Some(name) => format!("vm {} ({name})", self.id),
            None => format!("vm {}", self.id),
        }
    }

    /// Its name, or else its number.
    pub(super) fn label(&self) -> String {
        self.name.as_deref().map_or_else(|| self.id.to_string(), str::to_owned)
    }

    /// True if it has data that exists on only one node.
    pub fn has_local_disk(&self) -> bool {
        !self.is_diskless() && self.volume.shared_storage.is_none()
    }

    pub fn is_diskless(&self) -> bool {
        self.spec.disk_bytes.is_none()
    }

    /// Its allocations: on its node, on the source of a disk copy, and on the node that it is moving to.
    pub(super) fn allocations(&self) -> impl Iterator<Item = (NodeId, Allocation)> {
        let compute = Allocation {
            memory_bytes: self.run.allocated_bytes,
            cpus: u64::from(self.run.allocated_cpus),
            disk_bytes: 0,
        };
        let disk_bytes = self.spec.disk_bytes.filter(|_| self.has_local_disk()).unwrap_or_default();
        let disk = Allocation { disk_bytes, ..Allocation::default() };
        let reserved =
            self.operations.relocation().map(|to| (to.target, to.size.unwrap_or(self.spec.size()).plus(disk)));
        let is_late = injected(Mutant::PromiseLate);
        let compute = if is_late && self.actual == ActualState::Starting { Allocation::default() } else { compute };
        let on_node = self.node.map(|node| (node, compute.plus(disk)));
        let on_disk_source = self.operations.disk_move().map(|from| (from.from, disk));
        on_node
            .into_iter()
            .chain(on_disk_source)
            .chain(self.migration_target().map(|node| (node, compute.plus(disk))))
            .chain(reserved.filter(|_| !is_late))
            .chain(self.operations.recovery().map(|recovery| (recovery.target, recovery.reserved)))
            .filter(|(_, allocation)| *allocation != Allocation::default())
    }

    /// Releases its memory and CPUs.
    pub(super) fn release_resources(&mut self) {
        if injected(Mutant::PromiseKept) {
            return;
        }
        (self.run.allocated_bytes, self.run.allocated_cpus) = (0, 0);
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
        self.run.forget_process();
        self.run.unfenced_before = false;
        self.retries.due_ms = None;
        self.operations.end(OperationKind::Relocate, Err("no node can take the VM"));
        self.cancel_disk_move("no node can take the VM");
        if self.is_diskless() {
            self.node = None;
        }
    }

    /// Starts a generation on this node in the entry `seq`. `is_restart` means that the previous generation may still
    /// be running there and is killed first.
    pub(super) fn start_generation(&mut self, node: NodeId, reason: &str, is_restart: bool, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.generation += 1;
        self.complete_additions();
        if !is_restart {
            // Its last process is gone, and its new node may lack the device.
            self.plugs.retain(|plug| plug.hostdev().is_none() || plug.phase == device::PlugPhase::Present);
        }
        self.actual = ActualState::Starting;
        self.operations.end(OperationKind::Relocate, Ok(()));
        self.placement_reason = Some(truncate_message(reason, ERROR_BYTES_MAX));
        let started_spec = self.resuming_spec();
        let spec = started_spec.as_ref().unwrap_or(&self.spec);
        self.run = Run {
            allocated_bytes: spec.memory_bytes,
            allocated_cpus: spec.cpus,
            started_spec,
            fenced: self.spec.ha != HaPolicy::Stay,
            unfenced_before: is_restart && (self.run.unfenced_before || !self.run.fenced),
            stop_grace_ms: self.spec.grace_ms,
            hardware: self.run.hardware.take(),
            file_systems: self.run.file_systems.clone(),
            migration_epoch: self.run.migration_epoch,
            ..Run::default()
        };
        self.retries.due_ms = None;
        self.retries.failed_targets.clear();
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

    /// Refuses to destroy the data of a VM with `protect=yes`.
    pub(super) fn check_unprotected(&self) -> Result<(), Refusal> {
        if !self.spec.is_protected() {
            return Ok(());
        }
        Err(Refusal::busy(format!(
            "{} is protected (busy): write 'set protect=no' to its ctl first",
            self.display_name()
        )))
    }

    /// Ends a start that cannot succeed until a user acts, whatever the restart policy.
    pub(super) fn refuse_start(&mut self, message: &str) -> EventKind {
        self.vacate_node();
        self.actual = ActualState::Failed;
        self.retries.failures = self.retries.failures.max(1);
        self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
        self.placement_reason = None;
        EventKind::failed(message)
    }

    pub(super) fn being_deleted(&self) -> Result<VmTransition, Refusal> {
        Err(Refusal::not_found(format!("vm {} was not found: it is being deleted", self.id)))
    }

    /// Handles an expected exit: the VM becomes `stopped`, or starts its next generation if it should be running.
    pub(super) fn ended(&mut self) -> VmTransition {
        if matches!(self.desired, DesiredState::Running | DesiredState::Paused) {
            return VmTransition::Start;
        }
        self.actual = ActualState::Stopped;
        self.run.forget_process();
        if !self.sleeps_reserved() {
            self.release_resources();
        }
        self.run.unfenced_before = false;
        self.retries.due_ms = None;
        self.operations.end(OperationKind::Relocate, Err("the VM was stopped"));
        VmTransition::Changed(if self.is_asleep() { EventKind::Asleep } else { EventKind::Stopped })
    }

    /// True if the VM can be stopped and started elsewhere now. One that is already stopping is not moved.
    pub(super) fn may_move(&self) -> bool {
        matches!(self.actual, ActualState::Starting | ActualState::Running | ActualState::Paused)
    }
}
