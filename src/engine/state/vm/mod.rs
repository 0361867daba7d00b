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

use super::event::{EVENT_SENTENCE_BYTES_MAX, Event, Subject, What, bounded};
use super::keyword_enum::words;
use super::{DiskImage, Ha, History, NodeId, Promised, Restart, VmId, VmReport, VmSpec};
use crate::text::Refusal;
use crate::util::added;
use crate::util::clock::HybridTime;
use crate::util::mutants::{Mutant, planted};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::Arc;

/// Failures in a row after which a VM with `restart=on-failure` is no longer started by itself.
pub const FAILURES_MAX: u32 = 10;
/// The pause before the first retry, in milliseconds; it doubles with each failure.
pub const RETRY_FIRST_MS: u64 = 1_000;
/// The longest pause before a retry, in milliseconds.
pub const RETRY_MOST_MS: u64 = 60_000;
/// A VM that ran for so many milliseconds has worked: the failures before that don't count any more. Ten of the longest
/// pauses; a guest that crashes whenever it has come up is not taken for one that works.
pub const STEADY_MS: u64 = 600_000;
/// A guest that powers itself off sooner than this after its start, in milliseconds, has failed in the eyes of
/// `restart=always`: else one that can't boot would be started as fast as the machine can.
pub const QUICK_MS: u64 = 10_000;
/// The longest error sentence that is kept, in bytes.
pub const ERROR_BYTES_MAX: usize = 1_024;

words!(
    /// What the user wants.
    Desired: "desired state" {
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
    Actual: "state" {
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
    pub begun_with: Option<Arc<VmSpec>>,
    /// Who made it.
    pub owner: Arc<str>,
    /// What the user wants.
    pub desired: Desired,
    /// What is.
    pub actual: Actual,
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
    pub disk_trouble: Option<Arc<str>>,
    /// Where it goes when it has ended where it is: room is kept for it there.
    pub reserved: Option<NodeId>,
    /// Why it is where it is, or nowhere; None before its first start.
    pub why: Option<Arc<str>>,
    /// Memory promised to it there, in bytes; 0 when it holds none.
    pub promised_bytes: u64,
    /// Virtual CPUs promised to it there; 0 when it holds none.
    pub promised_cpus: u32,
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
pub(super) enum Change {
    /// It was so already.
    Nothing,
    /// It is so now.
    Now(What),
    /// The next generation is to begin: place it.
    Begin,
    /// The next generation is to begin where this one is, after its end.
    Again,
    /// It is to vanish.
    Remove,
}

fn busy(sentence: String) -> Result<Change, Refusal> {
    Err(Refusal::busy(sentence))
}

impl Vm {
    /// One that was never started.
    pub(super) fn new(id: VmId, name: Option<&str>, spec: &VmSpec, owner: &str, ip: IpAddr, now: HybridTime) -> Vm {
        Vm {
            id,
            name: name.map(Arc::from),
            begun_with: None,
            spec: Arc::new(spec.clone()),
            owner: owner.into(),
            desired: Desired::Stopped,
            actual: Actual::Defined,
            generation: 0,
            version: 0,
            node: None,
            disk: DiskId::default(),
            disk_move: None,
            disk_trouble: None,
            reserved: None,
            why: None,
            promised_bytes: 0,
            promised_cpus: 0,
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
    pub fn settled(&self) -> bool {
        match (self.desired, self.actual) {
            _ if self.is_disk_being_written() => false,
            (Desired::Running, Actual::Running) | (Desired::Paused, Actual::Paused) => true,
            (Desired::Stopped, Actual::Stopped | Actual::Defined) => true,
            (_, Actual::Failed) => self.retry_at_ms.is_none(),
            _ => false,
        }
    }

    /// What it runs with; if it does not run, what it will.
    pub fn runs_with(&self) -> &VmSpec {
        self.begun_with.as_ref().filter(|_| self.active()).unwrap_or(&self.spec)
    }

    /// Is there, or may there be, a process of it?
    pub fn active(&self) -> bool {
        matches!(self.actual, Actual::Starting | Actual::Running | Actual::Paused | Actual::Stopping)
    }

    /// Its last events, oldest first, at most [`super::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Vm(self.id);
        self.history.iter().map(move |(seq, at, what)| Event { seq, at, subject: subject.clone(), what })
    }

    /// `vm 42 (web)`.
    pub(super) fn called(&self) -> String {
        match &self.name {
            Some(name) => format!("vm {} ({name})", self.id),
            None => format!("vm {}", self.id),
        }
    }

    pub(super) fn start(&mut self) -> Result<Change, Refusal> {
        match self.actual {
            Actual::Defined | Actual::Stopped | Actual::Failed => Ok(self.begin_afresh()),
            // What starts or runs goes on; what is paused is resumed; what is being ended is started again after its end.
            Actual::Starting | Actual::Running | Actual::Paused | Actual::Stopping | Actual::Waiting => {
                Ok(self.desire(Desired::Running))
            }
            Actual::Deleting => self.being_deleted(),
        }
    }

    /// `grace_ms`: 0 is a kill.
    pub(super) fn stop(&mut self, grace_ms: u64) -> Result<Change, Refusal> {
        match self.actual {
            Actual::Starting | Actual::Running | Actual::Paused => {
                (self.desired, self.actual, self.stop_grace_ms) = (Desired::Stopped, Actual::Stopping, grace_ms);
                Ok(Change::Now(What::Stopping))
            }
            Actual::Stopping => {
                let sooner = grace_ms < self.stop_grace_ms;
                let unchanged = self.desired == Desired::Stopped && !sooner;
                self.desired = Desired::Stopped;
                self.stop_grace_ms = self.stop_grace_ms.min(grace_ms);
                self.reserved = None;
                Ok(if unchanged { Change::Nothing } else { Change::Now(What::Stopping) })
            }
            Actual::Failed | Actual::Waiting => {
                self.desired = Desired::Stopped;
                Ok(self.ended())
            }
            Actual::Defined | Actual::Stopped => Ok(Change::Nothing),
            Actual::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn restart(&mut self) -> Result<Change, Refusal> {
        match self.actual {
            Actual::Starting | Actual::Running | Actual::Paused => {
                self.begin_afresh();
                Ok(Change::Again)
            }
            Actual::Stopping => busy(format!("{} is stopping and busy: wait for it, then start it", self.called())),
            Actual::Defined | Actual::Stopped | Actual::Failed => {
                busy(format!("{} is {}, so it can't be restarted (busy): start it", self.called(), self.actual))
            }
            Actual::Waiting => {
                busy(format!("{} is waiting and busy with that: it starts when there is room", self.called()))
            }
            Actual::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn pause(&mut self) -> Result<Change, Refusal> {
        match self.actual {
            Actual::Starting | Actual::Running | Actual::Paused | Actual::Waiting => Ok(self.desire(Desired::Paused)),
            Actual::Deleting => self.being_deleted(),
            actual => busy(format!("{} is {actual} and can't be paused (busy): only a running one can", self.called())),
        }
    }

    pub(super) fn resume(&mut self) -> Result<Change, Refusal> {
        match self.actual {
            Actual::Starting | Actual::Running | Actual::Paused | Actual::Waiting => Ok(self.desire(Desired::Running)),
            Actual::Deleting => self.being_deleted(),
            actual => busy(format!("{} is {actual} and can't be resumed (busy): only a paused one can", self.called())),
        }
    }

    pub(super) fn delete(&mut self) -> Result<Change, Refusal> {
        match self.actual {
            // No node has anything of it.
            Actual::Defined => Ok(Change::Remove),
            Actual::Stopped | Actual::Failed if self.node.is_none() => Ok(Change::Remove),
            Actual::Stopped | Actual::Failed => {
                (self.desired, self.actual, self.retry_at_ms) = (Desired::Deleted, Actual::Deleting, None);
                self.give_back();
                self.name = None;
                Ok(Change::Now(What::Deleting))
            }
            Actual::Deleting => Ok(Change::Nothing),
            actual => busy(format!("{} is {actual} and so it is busy: stop it first", self.called())),
        }
    }

    /// Takes a name and a spec that have been checked. What the machine is made of takes effect at its next start.
    pub(super) fn set(&mut self, name: Option<Arc<str>>, spec: Arc<VmSpec>) -> Result<Change, Refusal> {
        if self.actual == Actual::Deleting {
            return self.being_deleted();
        }
        if (&self.name, &self.spec) == (&name, &spec) {
            return Ok(Change::Nothing);
        }
        let before = std::mem::replace(&mut self.spec, spec);
        self.name = name;
        if self.active() && before != self.spec {
            self.begun_with.get_or_insert(before);
        }
        if self.spec.restart == Restart::Never && self.retry_at_ms.take().is_some() {
            self.give_back();
        }
        Ok(Change::Now(What::Set))
    }

    /// What the agent of its node saw of the current generation.
    pub(super) fn report(&mut self, report: &VmReport, now: HybridTime) -> Result<Change, Refusal> {
        let generation = self.generation;
        match (report, self.actual) {
            (VmReport::Started { .. }, _) if self.disk_move.is_some() => {
                Err(Refusal::invalid(format!("invalid report: the disk of {} is not there yet", self.called())))
            }
            (VmReport::DiskLate { copy, why }, _) => {
                Ok(self.disk_is_late(*copy, why).map_or(Change::Nothing, Change::Now))
            }
            (VmReport::DiskHere { copy }, _) => Ok(self.disk_arrived(*copy).map_or(Change::Nothing, Change::Now)),
            (VmReport::DiskGrown { bytes }, _) => Ok(self.disk_grown(*bytes)),
            (VmReport::CloudInit(report), _) => Ok(self.cloud_init_reported(report)),
            (VmReport::Started { pid }, Actual::Starting) => {
                (self.actual, self.pid, self.started) = (Actual::Running, Some(*pid), Some(now));
                // Its node ends what is left of earlier ones before it starts another.
                self.unfenced_before = false;
                Ok(Change::Now(What::Running { generation }))
            }
            (VmReport::GuestReady, _) if self.started.is_some() && !self.guest_ready => {
                (self.guest_ready, self.error) = (true, None);
                Ok(Change::Now(What::GuestReady { generation }))
            }
            (VmReport::GuestReset, _) if self.guest_ready => {
                (self.guest_ready, self.cloud_init) = (false, None);
                Ok(Change::Now(What::GuestReset { generation }))
            }
            (VmReport::Paused, Actual::Running) => {
                self.actual = Actual::Paused;
                Ok(Change::Now(What::Paused))
            }
            (VmReport::Resumed, Actual::Paused) => {
                self.actual = Actual::Running;
                Ok(Change::Now(What::Resumed))
            }
            (VmReport::PoweredOff | VmReport::Ended, Actual::Stopping) => Ok(self.ended()),
            (VmReport::Failed { sentence, .. }, Actual::Stopping) => {
                self.error = Some(bounded(sentence, ERROR_BYTES_MAX));
                Ok(self.ended())
            }
            (VmReport::PoweredOff, Actual::Starting | Actual::Running | Actual::Paused) => Ok(self.powered_off(now)),
            (VmReport::Ended, Actual::Starting | Actual::Running | Actual::Paused) => {
                Ok(self.fail("its process was ended, and nobody had asked for that here; start it", true, now))
            }
            (VmReport::Failed { sentence, may_retry }, Actual::Starting | Actual::Running | Actual::Paused) => {
                Ok(self.fail(sentence, *may_retry, now))
            }
            (VmReport::Fenced, Actual::Stopping) => Ok(self.ended()),
            // Whoever sets ha=restart has asked for this: it is no failure, and restart= is not asked.
            (VmReport::Fenced, Actual::Starting | Actual::Running | Actual::Paused) => Ok(self.ended()),
            (VmReport::RetryDue, Actual::Failed) if self.retry_at_ms.is_some() => Ok(Change::Begin),
            (VmReport::Removed, Actual::Deleting) => Ok(Change::Remove),
            (VmReport::Removed, actual) => {
                let sentence = format!("invalid report: {} is {actual} and can't have been removed", self.called());
                Err(Refusal::invalid(sentence))
            }
            (VmReport::Trouble { sentence }, _) if sentence.is_empty() && self.error.is_none() => Ok(Change::Nothing),
            // A failure stays explained.
            (VmReport::Trouble { sentence }, Actual::Failed) if sentence.is_empty() => Ok(Change::Nothing),
            (VmReport::Trouble { sentence }, _) => {
                self.error = Some(bounded(sentence, ERROR_BYTES_MAX)).filter(|sentence| !sentence.is_empty());
                Ok(Change::Now(What::trouble(sentence)))
            }
            // It says what is known already, or what a later event has overtaken.
            _ => Ok(Change::Nothing),
        }
    }

    /// Is there nothing of it that only its node has?
    pub fn is_free(&self) -> bool {
        self.spec.disk_bytes.is_none()
    }

    /// What it holds, and where.
    pub(super) fn holds(&self) -> impl Iterator<Item = (NodeId, Promised)> {
        let machine = Promised { bytes: self.promised_bytes, cpus: u64::from(self.promised_cpus), disk_bytes: 0 };
        let disk = Promised { disk_bytes: self.spec.disk_bytes.unwrap_or_default(), ..Promised::default() };
        let asked = Promised { bytes: self.spec.memory_bytes, cpus: u64::from(self.spec.cpus), ..disk };
        let is_late = planted(Mutant::PromiseLate);
        let machine = if is_late && self.actual == Actual::Starting { Promised::default() } else { machine };
        let here = self.node.map(|node| (node, machine.and(disk)));
        let there = self.disk_move.map(|from| (from.from, disk));
        here.into_iter()
            .chain(there)
            .chain(self.reserved.filter(|_| !is_late).map(|node| (node, asked)))
            .filter(|(_, promised)| *promised != Promised::default())
    }

    /// It holds no memory and no CPUs of a node any more.
    fn give_back(&mut self) {
        if planted(Mutant::PromiseKept) {
            return;
        }
        (self.promised_bytes, self.promised_cpus) = (0, 0);
    }

    /// It is to run, and there is no room.
    pub(super) fn wait(&mut self, why: &str) -> What {
        self.leave();
        self.actual = Actual::Waiting;
        self.why = Some(bounded(why, ERROR_BYTES_MAX));
        What::Waiting(bounded(why, EVENT_SENTENCE_BYTES_MAX))
    }

    /// Nothing of it runs; what only its node has ties it to that.
    fn leave(&mut self) {
        self.give_back();
        (self.pid, self.started, self.guest_ready, self.retry_at_ms) = (None, None, false, None);
        (self.reserved, self.unfenced_before) = (None, false);
        self.disk_stays();
        if self.is_free() {
            self.node = None;
        }
    }

    /// A generation begins on this node, by the entry `seq`. `over`: one that may still run there, and is ended first.
    pub(super) fn begin(&mut self, node: NodeId, why: &str, over: bool, seq: u64) -> What {
        self.go_to(node, seq);
        self.generation += 1;
        self.unfenced_before = over && (self.unfenced_before || !self.fenced);
        self.actual = Actual::Starting;
        (self.reserved, self.why) = (None, Some(bounded(why, ERROR_BYTES_MAX)));
        (self.promised_bytes, self.promised_cpus) = (self.spec.memory_bytes, self.spec.cpus);
        self.fenced = self.spec.ha == Ha::Restart;
        (self.begun_with, self.cloud_init) = (None, None);
        (self.pid, self.started, self.guest_ready) = (None, None, false);
        (self.retry_at_ms, self.stop_grace_ms) = (None, self.spec.grace_ms);
        What::Starting { generation: self.generation }
    }

    /// Its process is gone, or never came, and nobody had asked for that.
    pub(super) fn fail(&mut self, sentence: &str, may_retry: bool, now: HybridTime) -> Change {
        self.forget_failures(now);
        self.failures = self.failures.saturating_add(1);
        (self.actual, self.pid, self.started, self.guest_ready) = (Actual::Failed, None, None, false);
        self.error = Some(bounded(sentence, ERROR_BYTES_MAX));
        let is_often = self.failures >= FAILURES_MAX;
        let retried = match self.spec.restart {
            Restart::Never => false,
            Restart::OnFailure => may_retry && !is_often,
            Restart::Always => true,
        };
        if self.spec.restart == Restart::OnFailure && may_retry && is_often {
            let sentence = format!("given up after {FAILURES_MAX} failures in a row: {sentence}");
            self.error = Some(bounded(&sentence, ERROR_BYTES_MAX));
        }
        let pause_ms = RETRY_FIRST_MS.saturating_mul(1 << self.failures.saturating_sub(1).min(16)).min(RETRY_MOST_MS);
        self.retry_at_ms = retried.then(|| now.millis().saturating_add(pause_ms));
        if !retried {
            self.give_back();
        }
        Change::Now(What::failed(sentence))
    }

    /// What was before it ran for a while doesn't count.
    pub(super) fn forget_failures(&mut self, now: HybridTime) {
        if self.ran_ms(now).is_some_and(|ms| ms >= STEADY_MS) {
            self.failures = 0;
        }
    }

    /// A user wants it to begin: what was before doesn't count.
    fn begin_afresh(&mut self) -> Change {
        (self.desired, self.failures, self.error) = (Desired::Running, 0, None);
        Change::Begin
    }

    fn desire(&mut self, desired: Desired) -> Change {
        if self.desired == desired {
            return Change::Nothing;
        }
        self.desired = desired;
        Change::Now(match (desired, self.actual) {
            (Desired::Running, Actual::Stopping) => What::StartingAgain,
            (Desired::Running, _) => What::Resuming,
            (Desired::Paused, _) => What::Pausing,
            (Desired::Stopped | Desired::Deleted, _) => What::Stopping,
        })
    }

    /// It has been without a disk, and gets one where it begins next.
    pub(super) fn add_disk(&mut self) -> Result<(), Refusal> {
        self.check_off("it can be given a disk")?;
        if self.actual == Actual::Waiting || self.retry_at_ms.is_some() {
            let sentence = format!("vm {} is busy waiting to be started: stop it, and give it a disk then", self.id);
            return Err(Refusal::busy(sentence));
        }
        (self.node, self.why) = (None, None);
        Ok(())
    }

    /// Is there no machine of it? `what`: what can be done when there is none.
    pub(super) fn check_off(&self, what: &str) -> Result<(), Refusal> {
        if self.actual == Actual::Deleting {
            return self.being_deleted().map(drop);
        }
        if self.active() {
            let sentence = format!("vm {} is busy being {}: {what} when it is off", self.id, self.actual);
            return Err(Refusal::busy(sentence));
        }
        Ok(())
    }

    fn being_deleted(&self) -> Result<Change, Refusal> {
        Err(Refusal::not_found(format!("vm {} was not found: it is being deleted", self.id)))
    }

    /// The guest powered itself off.
    fn powered_off(&mut self, now: HybridTime) -> Change {
        if self.spec.restart != Restart::Always {
            self.desired = Desired::Stopped;
            return self.ended();
        }
        match self.ran_ms(now) {
            Some(ms) if ms >= QUICK_MS => Change::Begin,
            _ => self.fail("the guest powered itself off as soon as it was started", true, now),
        }
    }

    /// Its process is gone, as was asked for; or whoever asks for another one gets it.
    fn ended(&mut self) -> Change {
        if matches!(self.desired, Desired::Running | Desired::Paused) {
            return Change::Begin;
        }
        (self.actual, self.pid, self.started, self.guest_ready) = (Actual::Stopped, None, None, false);
        self.give_back();
        (self.retry_at_ms, self.reserved, self.unfenced_before) = (None, None, false);
        Change::Now(What::Stopped)
    }

    fn ran_ms(&self, now: HybridTime) -> Option<u64> {
        self.started.map(|started| now.millis().saturating_sub(started.millis()))
    }
}
