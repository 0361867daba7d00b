//! The VM: what is desired of it, what it actually does, and how one follows the other.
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
//!
//!   waiting: it is to run, nothing of it runs, and no node has room: whatever would have begun a generation without a user ends here,
//!   and it is begun as soon as there is room. It is the state of those whose node is lost, too, if their node is sure to have ended them.
//! ```
//!
//! Verbs set what is desired, the agent's reports say what is. Each start has a generation, and a report about another
//! generation is refused: the agent ends what is left of an older one before it begins, and says nothing of that.
//!
//! Every pair of a state and what can happen to it is in this table, which the tests walk:
//! ```text
#![doc = include_str!("transitions.txt")]
//! ```

mod apply;
mod boot;
mod cloud_init;
pub mod constraints;
mod disk;
mod disk_write;
mod lost;
pub mod spec;

pub use cloud_init::{CloudInit, CloudInitStatus};
pub use disk::{DiskId, DiskMove};
pub use disk_write::{DiskWrite, DiskWriteStatus};

use super::event::{EVENT_MESSAGE_BYTES_MAX, Event, EventKind, Subject, truncate_message};
use super::keyword_enum::words;
use super::{Allocation, DiskImage, HaPolicy, History, NodeId, RestartPolicy, VmId, VmReport, VmSpec};
use crate::text::Refusal;
use crate::util::added;
use crate::util::clock::HybridTime;
use crate::util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::Arc;

/// Failures in a row after which a VM with `restart=on-failure` is no longer started by itself.
pub const FAILURES_MAX: u32 = 10;
/// The pause before the first retry, in milliseconds; it doubles with each failure.
pub const RETRY_FIRST_MS: u64 = 1_000;
/// The longest pause before a retry, in milliseconds.
pub const RETRY_MAX_MS: u64 = 60_000;
/// A VM that ran for so many milliseconds has worked: the failures before that don't count any more. Ten of the longest
/// pauses; a guest that crashes whenever it has come up is not taken for one that works.
pub const STABLE_UPTIME_MS: u64 = 600_000;
/// A guest that powers itself off sooner than this after its start, in milliseconds, has failed in the eyes of
/// `restart=always`: else one that can't boot would be started as fast as the machine can.
pub const EARLY_POWER_OFF_MS: u64 = 10_000;
/// The longest error sentence that is kept, in bytes.
pub const ERROR_BYTES_MAX: usize = 1_024;

words!(
    /// What the user wants.
    DesiredState: "desired state" {
        /// Running.
        Running = "running",
        /// There, CPUs stopped.
        Paused = "paused",
        /// Not running.
        Stopped = "stopped",
        /// Gone.
        Deleted = "deleted",
    }
);
words!(
    /// What is, as far as the agents have reported.
    ActualState: "state" {
        /// Never started.
        Defined = "defined",
        /// The agent is at work on it.
        Starting = "starting",
        /// It runs.
        Running = "running",
        /// It is there, CPUs stopped.
        Paused = "paused",
        /// The agent is ending it.
        Stopping = "stopping",
        /// It ran and doesn't any more.
        Stopped = "stopped",
        /// It could not be started or crashed; `error` says why.
        Failed = "failed",
        /// The agent is clearing up what is left of it.
        Deleting = "deleting",
        /// It is to run, and no node has room for it; `why` says what is wanting.
        Waiting = "waiting",
    }
);

/// A virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Its number.
    pub id: VmId,
    /// Its name, unique among VMs.
    pub name: Option<Arc<str>>,
    /// What was asked for.
    pub spec: Arc<VmSpec>,
    /// What it was begun with, if it was set otherwise since: some of that counts from its next start.
    #[serde(rename = "begun_with")]
    pub started_spec: Option<Arc<VmSpec>>,
    /// Who made it.
    pub owner: Arc<str>,
    /// What the user wants.
    pub desired: DesiredState,
    /// What is.
    pub actual: ActualState,
    /// Counts the starts; 0 before the first.
    pub generation: u64,
    /// Counts the changes of this object; `version=` compares it.
    pub version: u64,
    /// Where it is placed, or was last; None: nowhere, because it was never started, waits, or was taken off its node.
    pub node: Option<NodeId>,
    /// Which disk it has, if it has one.
    pub disk: DiskId,
    /// Its disk is not on its node yet: it can't begin.
    pub disk_move: Option<DiskMove>,
    /// Why its disk can't be copied yet, a whole sentence; None: it can, or is there.
    #[serde(rename = "disk_trouble")]
    pub disk_copy_error: Option<Arc<str>>,
    /// Where it goes when it has ended where it is: room is kept for it there.
    pub reserved: Option<NodeId>,
    /// Why it is where it is, or nowhere; None before its first start.
    #[serde(rename = "why")]
    pub placement_reason: Option<Arc<str>>,
    /// Memory promised to it there, in bytes; 0 when it holds none.
    #[serde(rename = "promised_bytes")]
    pub allocated_bytes: u64,
    /// Virtual CPUs promised to it there; 0 when it holds none.
    #[serde(rename = "promised_cpus")]
    pub allocated_cpus: u32,
    /// Was its generation begun under `ha=restart`? Its node ends it when it can't renew its lease; what the spec says by now counts
    /// from the next start.
    pub fenced: bool,
    /// May there still be a process of an earlier generation that was not fenced?
    pub unfenced_before: bool,
    /// Its address, leased from `new` to the end of `delete`.
    pub ip: Option<IpAddr>,
    /// The process on its node, for people to look at.
    pub pid: Option<u32>,
    /// Since when it runs.
    pub started: Option<HybridTime>,
    /// Has the guest answered in this generation?
    pub guest_ready: bool,
    /// The last error, a whole sentence.
    pub error: Option<Arc<str>>,
    /// Failures in a row.
    pub failures: u32,
    /// When the next try is due, in milliseconds of the cluster's time; the owning agent keeps the timer.
    pub retry_at_ms: Option<u64>,
    /// How long the current stop may take before it is by force, in milliseconds; 0: at once.
    pub stop_grace_ms: u64,
    /// When it was made.
    pub created: HybridTime,
    /// When it last changed.
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// Its last events.
    pub history: History,
    /// The disk image that it boots from, pinned when it was created. None for a kernel image.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub boot: Option<Arc<DiskImage>>,
    /// Its cloud-init user data. It may hold secrets: only the `userdata` file shows it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub userdata: Option<Arc<str>>,
    /// What the guest reported about cloud-init in this generation.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cloud_init: Option<CloudInit>,
    /// The last write to `vms/ID/disk`.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub disk_write: Option<DiskWrite>,
}

/// What a verb or a report leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VmTransition {
    /// It was so already.
    Unchanged,
    /// It is so now.
    Changed(EventKind),
    /// The next generation is to begin: place it.
    Start,
    /// The next generation is to begin where this one is, after its end.
    Restart,
    /// It is to vanish.
    Remove,
}

fn busy(message: String) -> Result<VmTransition, Refusal> {
    Err(Refusal::busy(message))
}

impl Vm {
    /// One that was never started.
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
        }
    }

    /// Is it as it was asked to be, or failed with no retry due? `wait` waits for this.
    pub fn is_settled(&self) -> bool {
        match (self.desired, self.actual) {
            _ if self.is_disk_being_written() => false,
            (DesiredState::Running, ActualState::Running) | (DesiredState::Paused, ActualState::Paused) => true,
            (DesiredState::Stopped, ActualState::Stopped | ActualState::Defined) => true,
            (_, ActualState::Failed) => self.retry_at_ms.is_none(),
            _ => false,
        }
    }

    /// What it runs with; if it does not run, what it will.
    pub fn effective_spec(&self) -> &VmSpec {
        self.started_spec.as_ref().filter(|_| self.is_active()).unwrap_or(&self.spec)
    }

    /// Is there, or may there be, a process of it?
    pub fn is_active(&self) -> bool {
        matches!(
            self.actual,
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Stopping
        )
    }

    /// Its last events, oldest first, at most [`super::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Vm(self.id);
        self.history.iter().map(move |(seq, at, action)| Event { seq, at, subject: subject.clone(), kind: action })
    }

    /// `vm 42 (web)`.
    pub(super) fn display_name(&self) -> String {
        match &self.name {
            Some(name) => format!("vm {} ({name})", self.id),
            None => format!("vm {}", self.id),
        }
    }

    pub(super) fn start(&mut self) -> Result<VmTransition, Refusal> {
        match self.actual {
            ActualState::Defined | ActualState::Stopped | ActualState::Failed => Ok(self.start_by_user()),
            // What starts or runs goes on; what is paused is resumed; what is being ended is started again after its end.
            ActualState::Starting
            | ActualState::Running
            | ActualState::Paused
            | ActualState::Stopping
            | ActualState::Waiting => Ok(self.set_desired(DesiredState::Running)),
            ActualState::Deleting => self.being_deleted(),
        }
    }

    /// `grace_ms`: 0 is a kill.
    pub(super) fn stop(&mut self, grace_ms: u64) -> Result<VmTransition, Refusal> {
        match self.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused => {
                (self.desired, self.actual, self.stop_grace_ms) =
                    (DesiredState::Stopped, ActualState::Stopping, grace_ms);
                Ok(VmTransition::Changed(EventKind::Stopping))
            }
            ActualState::Stopping => {
                let sooner = grace_ms < self.stop_grace_ms;
                let unchanged = self.desired == DesiredState::Stopped && !sooner;
                self.desired = DesiredState::Stopped;
                self.stop_grace_ms = self.stop_grace_ms.min(grace_ms);
                self.reserved = None;
                Ok(if unchanged { VmTransition::Unchanged } else { VmTransition::Changed(EventKind::Stopping) })
            }
            ActualState::Failed | ActualState::Waiting => {
                self.desired = DesiredState::Stopped;
                Ok(self.ended())
            }
            ActualState::Defined | ActualState::Stopped => Ok(VmTransition::Unchanged),
            ActualState::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn restart(&mut self) -> Result<VmTransition, Refusal> {
        match self.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused => {
                self.start_by_user();
                Ok(VmTransition::Restart)
            }
            ActualState::Stopping => {
                busy(format!("{} is stopping and busy: wait for it, then start it", self.display_name()))
            }
            ActualState::Defined | ActualState::Stopped | ActualState::Failed => {
                busy(format!("{} is {}, so it can't be restarted (busy): start it", self.display_name(), self.actual))
            }
            ActualState::Waiting => {
                busy(format!("{} is waiting and busy with that: it starts when there is room", self.display_name()))
            }
            ActualState::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn pause(&mut self) -> Result<VmTransition, Refusal> {
        match self.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Waiting => {
                Ok(self.set_desired(DesiredState::Paused))
            }
            ActualState::Deleting => self.being_deleted(),
            actual => {
                busy(format!("{} is {actual} and can't be paused (busy): only a running one can", self.display_name()))
            }
        }
    }

    pub(super) fn resume(&mut self) -> Result<VmTransition, Refusal> {
        match self.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Waiting => {
                Ok(self.set_desired(DesiredState::Running))
            }
            ActualState::Deleting => self.being_deleted(),
            actual => {
                busy(format!("{} is {actual} and can't be resumed (busy): only a paused one can", self.display_name()))
            }
        }
    }

    pub(super) fn delete(&mut self) -> Result<VmTransition, Refusal> {
        match self.actual {
            // No node has anything of it.
            ActualState::Defined => Ok(VmTransition::Remove),
            ActualState::Stopped | ActualState::Failed if self.node.is_none() => Ok(VmTransition::Remove),
            ActualState::Stopped | ActualState::Failed => {
                (self.desired, self.actual, self.retry_at_ms) = (DesiredState::Deleted, ActualState::Deleting, None);
                self.release_resources();
                self.name = None;
                Ok(VmTransition::Changed(EventKind::Deleting))
            }
            ActualState::Deleting => Ok(VmTransition::Unchanged),
            actual => busy(format!("{} is {actual} and so it is busy: stop it first", self.display_name())),
        }
    }

    /// Takes a name and a spec that have been checked. What the machine is made of takes effect at its next start.
    pub(super) fn set(&mut self, name: Option<Arc<str>>, spec: Arc<VmSpec>) -> Result<VmTransition, Refusal> {
        if self.actual == ActualState::Deleting {
            return self.being_deleted();
        }
        if (&self.name, &self.spec) == (&name, &spec) {
            return Ok(VmTransition::Unchanged);
        }
        let before = std::mem::replace(&mut self.spec, spec);
        self.name = name;
        if self.is_active() && before != self.spec {
            self.started_spec.get_or_insert(before);
        }
        if self.spec.restart == RestartPolicy::Never && self.retry_at_ms.take().is_some() {
            self.release_resources();
        }
        Ok(VmTransition::Changed(EventKind::Set))
    }

    /// What the agent of its node saw of the current generation.
    pub(super) fn report(&mut self, report: &VmReport, now: HybridTime) -> Result<VmTransition, Refusal> {
        let generation = self.generation;
        match (report, self.actual) {
            (VmReport::Started { .. }, _) if self.disk_move.is_some() => {
                Err(Refusal::invalid(format!("invalid report: the disk of {} is not there yet", self.display_name())))
            }
            (VmReport::DiskLate { copy, reason }, _) => {
                Ok(self.disk_copy_stalled(*copy, reason).map_or(VmTransition::Unchanged, VmTransition::Changed))
            }
            (VmReport::DiskHere { copy }, _) => {
                Ok(self.disk_arrived(*copy).map_or(VmTransition::Unchanged, VmTransition::Changed))
            }
            (VmReport::DiskGrown { bytes }, _) => Ok(self.disk_grown(*bytes)),
            (VmReport::CloudInit(report), _) => Ok(self.cloud_init_reported(report)),
            (VmReport::Started { pid }, ActualState::Starting) => {
                (self.actual, self.pid, self.started) = (ActualState::Running, Some(*pid), Some(now));
                // Its node ends what is left of earlier ones before it starts another.
                self.unfenced_before = false;
                Ok(VmTransition::Changed(EventKind::Running { generation }))
            }
            (VmReport::GuestReady, _) if self.started.is_some() && !self.guest_ready => {
                (self.guest_ready, self.error) = (true, None);
                Ok(VmTransition::Changed(EventKind::GuestReady { generation }))
            }
            (VmReport::GuestReset, _) if self.guest_ready => {
                (self.guest_ready, self.cloud_init) = (false, None);
                Ok(VmTransition::Changed(EventKind::GuestReset { generation }))
            }
            (VmReport::Paused, ActualState::Running) => {
                self.actual = ActualState::Paused;
                Ok(VmTransition::Changed(EventKind::Paused))
            }
            (VmReport::Resumed, ActualState::Paused) => {
                self.actual = ActualState::Running;
                Ok(VmTransition::Changed(EventKind::Resumed))
            }
            (VmReport::PoweredOff | VmReport::Ended, ActualState::Stopping) => Ok(self.ended()),
            (VmReport::Failed { message, .. }, ActualState::Stopping) => {
                self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
                Ok(self.ended())
            }
            (VmReport::PoweredOff, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                Ok(self.powered_off(now))
            }
            (VmReport::Ended, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                Ok(self.fail("its process was ended, and nobody had asked for that here; start it", true, now))
            }
            (
                VmReport::Failed { message, may_retry },
                ActualState::Starting | ActualState::Running | ActualState::Paused,
            ) => Ok(self.fail(message, *may_retry, now)),
            (VmReport::Fenced, ActualState::Stopping) => Ok(self.ended()),
            // Whoever sets ha=restart has asked for this: it is no failure, and restart= is not asked.
            (VmReport::Fenced, ActualState::Starting | ActualState::Running | ActualState::Paused) => Ok(self.ended()),
            (VmReport::RetryDue, ActualState::Failed) if self.retry_at_ms.is_some() => Ok(VmTransition::Start),
            (VmReport::Removed, ActualState::Deleting) => Ok(VmTransition::Remove),
            (VmReport::Removed, actual) => {
                let message =
                    format!("invalid report: {} is {actual} and can't have been removed", self.display_name());
                Err(Refusal::invalid(message))
            }
            (VmReport::Trouble { message }, _) if message.is_empty() && self.error.is_none() => {
                Ok(VmTransition::Unchanged)
            }
            // A failure stays explained.
            (VmReport::Trouble { message }, ActualState::Failed) if message.is_empty() => Ok(VmTransition::Unchanged),
            (VmReport::Trouble { message }, _) => {
                self.error = Some(truncate_message(message, ERROR_BYTES_MAX)).filter(|message| !message.is_empty());
                Ok(VmTransition::Changed(EventKind::trouble(message)))
            }
            // It says what is known already, or what a later event has overtaken.
            _ => Ok(VmTransition::Unchanged),
        }
    }

    /// Is there nothing of it that only its node has?
    pub fn is_diskless(&self) -> bool {
        self.spec.disk_bytes.is_none()
    }

    /// What it holds, and where.
    pub(super) fn allocations(&self) -> impl Iterator<Item = (NodeId, Allocation)> {
        let compute =
            Allocation { memory_bytes: self.allocated_bytes, cpus: u64::from(self.allocated_cpus), disk_bytes: 0 };
        let disk = Allocation { disk_bytes: self.spec.disk_bytes.unwrap_or_default(), ..Allocation::default() };
        let requested = Allocation { memory_bytes: self.spec.memory_bytes, cpus: u64::from(self.spec.cpus), ..disk };
        let is_late = injected(Mutant::PromiseLate);
        let compute = if is_late && self.actual == ActualState::Starting { Allocation::default() } else { compute };
        let on_node = self.node.map(|node| (node, compute.plus(disk)));
        let on_disk_source = self.disk_move.map(|from| (from.from, disk));
        on_node
            .into_iter()
            .chain(on_disk_source)
            .chain(self.reserved.filter(|_| !is_late).map(|node| (node, requested)))
            .filter(|(_, allocation)| *allocation != Allocation::default())
    }

    /// It holds no memory and no CPUs of a node any more.
    fn release_resources(&mut self) {
        if injected(Mutant::PromiseKept) {
            return;
        }
        (self.allocated_bytes, self.allocated_cpus) = (0, 0);
    }

    /// It is to run, and there is no room.
    pub(super) fn enter_waiting(&mut self, reason: &str) -> EventKind {
        self.vacate_node();
        self.actual = ActualState::Waiting;
        self.placement_reason = Some(truncate_message(reason, ERROR_BYTES_MAX));
        EventKind::Waiting(truncate_message(reason, EVENT_MESSAGE_BYTES_MAX))
    }

    /// Nothing of it runs; what only its node has ties it to that.
    fn vacate_node(&mut self) {
        self.release_resources();
        (self.pid, self.started, self.guest_ready, self.retry_at_ms) = (None, None, false, None);
        (self.reserved, self.unfenced_before) = (None, false);
        self.cancel_disk_move();
        if self.is_diskless() {
            self.node = None;
        }
    }

    /// A generation begins on this node, by the entry `seq`. `is_restart`: one that may still run there, and is ended first.
    pub(super) fn start_generation(&mut self, node: NodeId, reason: &str, is_restart: bool, seq: u64) -> EventKind {
        self.assign_node(node, seq);
        self.generation += 1;
        self.unfenced_before = is_restart && (self.unfenced_before || !self.fenced);
        self.actual = ActualState::Starting;
        (self.reserved, self.placement_reason) = (None, Some(truncate_message(reason, ERROR_BYTES_MAX)));
        (self.allocated_bytes, self.allocated_cpus) = (self.spec.memory_bytes, self.spec.cpus);
        self.fenced = self.spec.ha == HaPolicy::Restart;
        (self.started_spec, self.cloud_init) = (None, None);
        (self.pid, self.started, self.guest_ready) = (None, None, false);
        (self.retry_at_ms, self.stop_grace_ms) = (None, self.spec.grace_ms);
        EventKind::Starting { generation: self.generation }
    }

    /// Its process is gone, or never came, and nobody had asked for that.
    pub(super) fn fail(&mut self, message: &str, may_retry: bool, now: HybridTime) -> VmTransition {
        self.reset_failures_if_stable(now);
        self.failures = self.failures.saturating_add(1);
        (self.actual, self.pid, self.started, self.guest_ready) = (ActualState::Failed, None, None, false);
        self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
        let is_exhausted = self.failures >= FAILURES_MAX;
        let retried = match self.spec.restart {
            RestartPolicy::Never => false,
            RestartPolicy::OnFailure => may_retry && !is_exhausted,
            RestartPolicy::Always => true,
        };
        if self.spec.restart == RestartPolicy::OnFailure && may_retry && is_exhausted {
            let message = format!("given up after {FAILURES_MAX} failures in a row: {message}");
            self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        }
        let delay_ms = RETRY_FIRST_MS.saturating_mul(1 << self.failures.saturating_sub(1).min(16)).min(RETRY_MAX_MS);
        self.retry_at_ms = retried.then(|| now.millis().saturating_add(delay_ms));
        if !retried {
            self.release_resources();
        }
        VmTransition::Changed(EventKind::failed(message))
    }

    /// What was before it ran for a while doesn't count.
    pub(super) fn reset_failures_if_stable(&mut self, now: HybridTime) {
        if self.uptime_ms(now).is_some_and(|ms| ms >= STABLE_UPTIME_MS) {
            self.failures = 0;
        }
    }

    /// A user wants it to begin: what was before doesn't count.
    fn start_by_user(&mut self) -> VmTransition {
        (self.desired, self.failures, self.error) = (DesiredState::Running, 0, None);
        VmTransition::Start
    }

    fn set_desired(&mut self, desired: DesiredState) -> VmTransition {
        if self.desired == desired {
            return VmTransition::Unchanged;
        }
        self.desired = desired;
        VmTransition::Changed(match (desired, self.actual) {
            (DesiredState::Running, ActualState::Stopping) => EventKind::StartingAgain,
            (DesiredState::Running, _) => EventKind::Resuming,
            (DesiredState::Paused, _) => EventKind::Pausing,
            (DesiredState::Stopped | DesiredState::Deleted, _) => EventKind::Stopping,
        })
    }

    /// It has been without a disk, and gets one where it begins next.
    pub(super) fn add_disk(&mut self) -> Result<(), Refusal> {
        self.check_not_active("it can be given a disk")?;
        if self.actual == ActualState::Waiting || self.retry_at_ms.is_some() {
            let message = format!("vm {} is busy waiting to be started: stop it, and give it a disk then", self.id);
            return Err(Refusal::busy(message));
        }
        (self.node, self.placement_reason) = (None, None);
        Ok(())
    }

    /// Is there no machine of it? `action`: what can be done when there is none.
    pub(super) fn check_not_active(&self, action: &str) -> Result<(), Refusal> {
        if self.actual == ActualState::Deleting {
            return self.being_deleted().map(drop);
        }
        if self.is_active() {
            let message = format!("vm {} is busy being {}: {action} when it is off", self.id, self.actual);
            return Err(Refusal::busy(message));
        }
        Ok(())
    }

    fn being_deleted(&self) -> Result<VmTransition, Refusal> {
        Err(Refusal::not_found(format!("vm {} was not found: it is being deleted", self.id)))
    }

    /// The guest powered itself off.
    fn powered_off(&mut self, now: HybridTime) -> VmTransition {
        if self.spec.restart != RestartPolicy::Always {
            self.desired = DesiredState::Stopped;
            return self.ended();
        }
        match self.uptime_ms(now) {
            Some(ms) if ms >= EARLY_POWER_OFF_MS => VmTransition::Start,
            _ => self.fail("the guest powered itself off as soon as it was started", true, now),
        }
    }

    /// Its process is gone, as was asked for; or whoever asks for another one gets it.
    fn ended(&mut self) -> VmTransition {
        if matches!(self.desired, DesiredState::Running | DesiredState::Paused) {
            return VmTransition::Start;
        }
        (self.actual, self.pid, self.started, self.guest_ready) = (ActualState::Stopped, None, None, false);
        self.release_resources();
        (self.retry_at_ms, self.reserved, self.unfenced_before) = (None, None, false);
        VmTransition::Changed(EventKind::Stopped)
    }

    fn uptime_ms(&self, now: HybridTime) -> Option<u64> {
        self.started.map(|started| now.millis().saturating_sub(started.millis()))
    }
}
