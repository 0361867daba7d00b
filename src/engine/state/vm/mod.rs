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
//! new one, and reports that only for a VM with `after=`.
//!
//! This table has every pair of state and input, and the tests check each:
//! ```text
#![doc = include_str!("transitions.txt")]
//! ```

pub(super) mod affinity;
pub(super) mod apply;
pub(crate) mod boot;
pub(super) mod change;
mod cloud_init;
pub mod constraints;
pub(super) mod create;
mod delete;
pub mod device;
mod draft;
mod edit;
mod error;
pub(super) mod expiry;
pub mod file_systems;
pub(super) mod follow_up;
mod health;
pub mod health_check;
mod identity;
pub(crate) mod image_names;
mod index;
pub(super) mod invariants;
pub(crate) mod last_boot;
pub(super) mod lifecycle;
mod node_failure;
pub(crate) mod pending;
mod power;
mod previous_image;
mod qemu_ga;
mod report;
mod restore;
mod run;
pub(crate) mod saved_container;
pub(super) mod service;
pub mod shares;
pub(super) mod sleep;
pub mod spec;
pub mod ssh_keys;
mod start_order;
mod stored;
pub(super) mod table;
pub(super) mod upgrade;
pub(super) mod uploads;
mod verbs;
pub mod version;
pub mod visitors;

pub use affinity::breaks_anti_affinity;
pub use boot::{Boot, needs_image, wanted_images};
pub use cloud_init::{CloudInit, CloudInitStatus, check_takes_userdata};
pub use device::{VmDevices, has_foreign_guest_devices};
pub(crate) use draft::{VmDraft, VmTransition};
pub use error::{ConditionKind, VmError};
pub use health::{HEALTH_RESTARTS_MAX, HealthPolicy, VmHealth, is_checked, is_left_unhealthy, needs_health_restart};
pub use identity::{VmIdentity, generation_id};
pub use last_boot::LastBoot;
pub use node_failure::is_disk_unused;
pub use pending::{next_start, next_start_with_secrets};
pub use power::Power;
pub use run::{Retries, Run};
pub use saved_container::SavedContainer;
pub use service::{ServiceStatus, needs_supervisor, service_state, usable_secrets};
pub use sleep::{check_wake, is_at_rest, kept_awake_by, sleep_obstacle};
pub(crate) use start_order::broken_predecessor;
pub use start_order::stopping_dependent;

use super::{Allocation, Event, History, NodeId, OperationKind, Subject, VmId, VmOperations, VmSpec, Volume};
use crate::recovery::RecoveryState;
use crate::support::keyword_enum::words;
use blixard_text::{Message, Refusal, message};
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

/// A virtual machine: an immutable value, made of parts. Other crates read a part through its queries.
///
/// What concerns one part is a method of that part. `Vm` has only the queries that span parts and that several features
/// share, and [`VmDraft`] has such transitions. The rest are functions in the module of their feature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "stored::StoredVm", into = "stored::StoredVm")]
pub struct Vm {
    pub id: VmId,
    /// Unique among VMs.
    pub name: Option<Arc<str>>,
    /// The name that its last rename has replaced.
    pub former_name: Option<Arc<str>>,
    pub owner: Arc<str>,
    /// Its address, leased from creation until the deletion is complete.
    pub ip: Option<IpAddr>,
    /// When it is deleted, in cluster time.
    pub expires_at_ms: Option<u64>,

    pub spec: Arc<VmSpec>,
    pub boot: Boot,
    pub power: Power,
    pub volume: Volume,
    pub devices: VmDevices,
    pub operations: VmOperations,
    pub recovery: RecoveryState,
    pub shares: shares::Shares,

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
            former_name: None,
            owner: owner.into(),
            spec: Arc::new(spec.clone()),
            ip: Some(ip),
            expires_at_ms: spec.expiry_ms(now),
            boot: Boot::default(),
            power: Power::new(spec.grace_ms),
            volume: Volume::default(),
            devices: VmDevices::default(),
            operations: VmOperations::default(),
            recovery: RecoveryState::default(),
            shares: shares::Shares::default(),
            version: 0,
            created: now,
            changed: now,
            changed_seq: 0,
            history: History::default(),
        }
    }

    /// True if it is in its desired state, or has failed with no retry pending. Reading `wait` blocks until then.
    pub fn is_settled(&self) -> bool {
        match (self.power.desired, self.power.actual) {
            _ if self.operations.is_disk_being_written() || self.operations.has(OperationKind::Devices) => false,
            _ if self.operations.has(OperationKind::MoveStorage) || self.operations.has(OperationKind::Recover) => {
                false
            }
            _ if self.operations.has(OperationKind::Update) || self.operations.has(OperationKind::UndoRecovery) => {
                false
            }
            _ if self.operations.disk_job().is_some() && self.power.node.is_some() => false,
            (_, ActualState::Running) if self.operations.migration().is_some() => false,
            (DesiredState::Running, ActualState::Running) | (DesiredState::Paused, ActualState::Paused) => true,
            (DesiredState::Stopped, ActualState::Stopped | ActualState::Defined) => true,
            (_, ActualState::Failed) => self.power.retries.due_ms.is_none(),
            _ => false,
        }
    }

    /// True if it keeps its memory and CPUs although it is stopped, so that nothing else takes them before its start.
    pub(crate) fn keeps_allocation(&self) -> bool {
        let is_updating = self.operations.has(OperationKind::Update) && self.power.run.allocated_bytes > 0;
        is_updating || self.sleeps_reserved()
    }

    /// The spec that it is running with, or will next start with if it is not running.
    pub fn effective_spec(&self) -> &VmSpec {
        self.power.run.started_spec.as_ref().filter(|_| self.power.is_active()).unwrap_or(&self.spec)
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
    pub fn label(&self) -> String {
        self.name.as_deref().map_or_else(|| self.id.to_string(), str::to_owned)
    }

    /// True if it has data that exists on only one node.
    pub fn has_local_disk(&self) -> bool {
        !self.spec.is_diskless() && self.volume.shared_storage.is_none()
    }

    pub(super) fn being_deleted(&self) -> Result<VmTransition, Refusal> {
        Err(Refusal::not_found(message!("vm ", self.id, " was not found: it is being deleted")))
    }
}

/// Its allocations: on its node, on the source of a disk copy, and on the node that it is moving to.
pub(super) fn allocations(vm: &Vm) -> impl Iterator<Item = (NodeId, Allocation)> {
    let compute = Allocation {
        memory_bytes: vm.power.run.allocated_bytes,
        cpus: u64::from(vm.power.run.allocated_cpus),
        disk_bytes: 0,
    };
    let disk_bytes = vm.spec.disk_bytes.filter(|_| vm.has_local_disk()).unwrap_or_default();
    let disk = Allocation { disk_bytes, ..Allocation::default() };
    let reserved = vm.operations.relocation().map(|to| (to.target, to.size.unwrap_or(vm.spec.size()).plus(disk)));
    let is_late = injected(Mutant::PromiseLate);
    let compute = if is_late && vm.power.actual == ActualState::Starting { Allocation::default() } else { compute };
    let on_node = vm.power.node.map(|node| (node, compute.plus(disk)));
    let on_disk_source = vm.operations.disk_move().map(|from| (from.from, disk));
    on_node
        .into_iter()
        .chain(on_disk_source)
        .chain(vm.operations.migration_target().map(|node| (node, compute.plus(disk))))
        .chain(reserved.filter(|_| !is_late))
        .chain(vm.operations.recovery().map(|recovery| (recovery.target, recovery.reserved)))
        .filter(|(_, allocation)| *allocation != Allocation::default())
}

/// Checks that the VM has no process. `action` is a clause for the error message, such as "a disk can be added".
pub(super) fn check_not_active(vm: &Vm, action: &str) -> Result<(), Refusal> {
    if vm.power.actual == ActualState::Deleting {
        return vm.being_deleted().map(drop);
    }
    if vm.power.is_active() {
        let message = message!(
            "vm ",
            vm.id,
            format!(" is busy: it is {}, and {action} only when it is stopped", vm.power.actual)
        );
        return Err(Refusal::busy(message));
    }
    Ok(())
}

/// Refuses to destroy the data of a VM with `protect=yes`.
pub(super) fn check_unprotected(vm: &Vm) -> Result<(), Refusal> {
    if !vm.spec.is_protected() {
        return Ok(());
    }
    let remedy = Message::write(format!("vms/{}/ctl", vm.id), "set protect=no");
    Err(Refusal::busy(message!("VM ", vm.id, " is protected; lift that with ", remedy)))
}
