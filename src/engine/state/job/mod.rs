//! The job: a command that runs to its end once, and what becomes of it.
//!
//! ```text
//!              its time has come,            a node       Started
//!              all it waits for have ended   has room              code 0
//!   pending ─────────────────────▶ ready ─────────▶ assigned ─────▶ running ─────▶ succeeded
//!      ▲                                               │               │
//!      │   failed, or its node was lost: the next try  │               │ no try is left:
//!      └───────────────────────────────────────────────┴───────────────┤
//!                                                                      └─────▶ failed (there was one), dead (there were several),
//!   cancel: pending, ready ─▶ cancelled;  assigned, running: told to           timed-out (the last, or its deadline), cancelled
//!   end, and cancelled when they have.  retry: failed, dead, timed-out, cancelled ─▶ pending.  delete: those and succeeded ─▶ gone
//! ```
//!
//! Each try is an attempt with a number. A report about another attempt is refused, and so is one from another node: whoever was given up
//! for lost can't say what became of the job.
//!
//! What a job is promised: with `on-lost=retry` it runs at least once, and ends; with `retries=0 on-lost=fail` at most once. The attempt is
//! written down before its process is made, and one that was written down and of which nothing is found counts as lost.
//!
//! Every pair of a state and what can happen to it is in this table, which the tests walk:
//! ```text
#![doc = include_str!("transitions.txt")]
//! ```

pub mod adapters;
pub(super) mod apply;
pub mod arrays;
pub mod cron;
pub(super) mod input;
mod invariants;
mod quota;
mod recurring;
pub mod schedule;
pub mod spec;

use super::event::{Event, EventKind, Subject, truncate_message};
use super::keyword_enum::words;
use super::route::MatchedRule;
use super::vm::ERROR_BYTES_MAX;
use super::{ArrayCounts, DependencyCondition, History, JobId, JobReport, JobRequest, JobSpec, NodeId, OnLost};
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use crate::util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The longest pause before a retry, in milliseconds.
pub const BACKOFF_MAX_MS: u64 = 600_000;
/// How often a job may be lost with its node, or not be begun there by no fault of its own; then it is dead.
pub const LOSSES_MAX: u32 = 10;

words!(
    /// What is of a job.
    JobState: "state" {
        /// It waits: for its time, for other jobs, for the pause before its next try.
        Pending = "pending",
        /// It waits for its turn, and for a node with room.
        Ready = "ready",
        /// It has a node, which is to begin it.
        Assigned = "assigned",
        /// It runs.
        Running = "running",
        /// It has ended with code 0.
        Succeeded = "succeeded",
        /// It has failed, and there was no other try.
        Failed = "failed",
        /// Somebody has ended it, or it waited for one that did not succeed.
        Cancelled = "cancelled",
        /// It took too long.
        TimedOut = "timed-out",
        /// It has failed, as often as it may.
        Dead = "dead",
    }
);

impl JobState {
    /// Has it ended otherwise than well?
    pub fn may_be_retried(self) -> bool {
        self.is_final() && self != JobState::Succeeded
    }

    /// Is this its end?
    pub fn is_final(self) -> bool {
        !matches!(self, JobState::Pending | JobState::Ready | JobState::Assigned | JobState::Running)
    }
}

/// Why a job that has a node is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStopReason {
    /// Somebody has said so.
    Cancelled,
    /// Its deadline has passed.
    Deadline,
}

/// How the process of an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitKind {
    /// By itself, with this code.
    Code(u8),
    /// By this signal, which nobody here has sent.
    Signal(u8),
    /// Its time was over.
    TimedOut,
    /// It was told to.
    Ended,
}

/// `code 3`, `signal 9`, `timed out`, `ended`.
impl std::fmt::Display for ExitKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ExitKind::Code(code) => write!(f, "code {code}"),
            ExitKind::Signal(signal) => write!(f, "signal {signal}"),
            ExitKind::TimedOut => f.write_str("timed out"),
            ExitKind::Ended => f.write_str("ended"),
        }
    }
}

/// What an attempt came to. Times are of its node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobExit {
    /// How it has ended.
    pub how: ExitKind,
    /// The kernel ended it, or a part of it, since it wanted more memory than it may have.
    pub out_of_memory: bool,
    /// What its processes used of the CPUs, in milliseconds.
    pub cpu_ms: u64,
    /// The most memory that they had at a time, in bytes; 0: not known.
    pub memory_peak_bytes: u64,
    /// When it began, in milliseconds since the epoch.
    pub started_ms: u64,
    /// When it had ended.
    pub ended_ms: u64,
    /// What it wrote to stdout, in bytes, with what was not kept.
    pub out_bytes: u64,
    /// The same of stderr.
    pub err_bytes: u64,
    /// What of its folder could not be kept, and why.
    pub files_lost: Option<Arc<str>>,
}

/// How far a schedule is carried out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// All that was due until then is made or left out, in milliseconds of the cluster's time.
    pub done_ms: u64,
    /// When the next one is due. None: never again, or when the last one has ended.
    pub next_ms: Option<u64>,
    /// The last job that was made.
    pub last: Option<JobId>,
    /// How many were made.
    #[serde(rename = "made")]
    pub created: u64,
    /// What was asked for, without its command and variables, which are in the job: each that is made is routed anew.
    #[serde(rename = "ask")]
    pub request: Arc<JobRequest>,
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its number.
    pub id: JobId,
    /// What it is, as the routes made it of what was asked for.
    pub spec: Arc<JobSpec>,
    /// The rule that did.
    pub rule: Option<Arc<MatchedRule>>,
    /// Who made it.
    pub owner: Arc<str>,
    /// What is.
    pub state: JobState,
    /// To end, since this.
    #[serde(rename = "ending")]
    pub stop_reason: Option<JobStopReason>,
    /// Counts the attempts that were given to a node; 0 before the first.
    pub attempt: u64,
    /// Counts the changes of this object; `version=` compares it.
    pub version: u64,
    /// Where its current attempt is, or its last one was.
    pub node: Option<NodeId>,
    /// Tries that have failed since it was made, or since `retry`.
    pub failures: u32,
    /// How often it was lost with its node in that time, or could not be begun there by no fault of its own.
    pub losses: u32,
    /// How many of those that it waits for have not ended.
    #[serde(rename = "unmet")]
    pub unmet_deps: u32,
    /// Not before this, in milliseconds of the cluster's time.
    pub not_before_ms: Option<u64>,
    /// With a schedule: how far it is carried out.
    pub runs: Option<Arc<RunProgress>>,
    /// The job whose schedule has made it.
    pub run_of: Option<JobId>,
    /// For what time of the schedule, in milliseconds since the Unix epoch.
    pub run_for_ms: Option<u64>,
    /// Those that it stands for.
    pub array: Option<ArrayCounts>,
    /// Which of an array it is, from 0 on.
    pub index: Option<u32>,
    /// The process on its node, for people to look at.
    pub pid: Option<u32>,
    /// What its last attempt runs with, or ran.
    pub adapter: Option<Arc<str>>,
    /// What the last attempt came to.
    pub exit: Option<Arc<JobExit>>,
    /// What was wrong with it, a whole sentence.
    pub error: Option<Arc<str>>,
    /// When it was made.
    pub created: HybridTime,
    /// When it last changed.
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// Its last events.
    pub history: History,
}

/// What a verb or a report leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JobChange {
    /// It was so already.
    Unchanged,
    /// It is so now.
    Changed(EventKind),
    /// It is to vanish.
    Remove,
}

impl Job {
    /// One that has just been made. `unmet_deps`: how many of those that it waits for have not ended.
    pub(super) fn new(
        id: JobId,
        spec: impl Into<Arc<JobSpec>>,
        rule: Option<Arc<MatchedRule>>,
        owner: &str,
        unmet_deps: u32,
        now: HybridTime,
    ) -> Job {
        let spec = spec.into();
        let mut job = Job {
            id,
            not_before_ms: spec.at_ms.filter(|at| *at > now.millis() && !injected(Mutant::JobTooEarly)),
            spec,
            rule,
            owner: owner.into(),
            state: JobState::Pending,
            stop_reason: None,
            attempt: 0,
            version: 0,
            node: None,
            failures: 0,
            losses: 0,
            unmet_deps,
            runs: None,
            run_of: None,
            run_for_ms: None,
            array: None,
            index: None,
            pid: None,
            adapter: None,
            exit: None,
            error: None,
            created: now,
            changed: now,
            changed_seq: 0,
            history: History::default(),
        };
        if job.is_unblocked() {
            job.state = JobState::Ready;
        }
        job
    }

    fn is_unblocked(&self) -> bool {
        self.unmet_deps == 0 && self.not_before_ms.is_none() && self.spec.schedule.is_none()
    }

    /// May a node have a process of it?
    pub fn is_active(&self) -> bool {
        matches!(self.state, JobState::Assigned | JobState::Running)
    }

    /// Has it been tried as often as it may, more than once, and in vain?
    pub fn is_dead_letter(&self) -> bool {
        let exhausted = self.spec.retries > 0 && self.failures > self.spec.retries;
        self.state == JobState::Dead || (self.state == JobState::TimedOut && exhausted)
    }

    /// Its last events, oldest first, at most [`super::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Job(self.id);
        self.history.iter().map(move |(seq, at, kind)| Event { seq, at, subject: subject.clone(), kind })
    }

    /// When time will bring something, in milliseconds of the cluster's time: the end of its pause, its deadline, the end of its result.
    pub fn due_ms(&self) -> Option<u64> {
        match self.state {
            // What time brings, it brings to those that it stands for.
            JobState::Pending if self.array.is_some() => None,
            JobState::Pending => self.not_before_ms.into_iter().chain(self.spec.deadline_ms).min(),
            JobState::Ready => self.spec.deadline_ms,
            JobState::Assigned | JobState::Running if injected(Mutant::JobDeadline) => None,
            JobState::Assigned | JobState::Running => self.spec.deadline_ms.filter(|_| self.stop_reason.is_none()),
            _ => Some(self.changed.millis().saturating_add(self.spec.keep_ms)),
        }
    }

    /// That time has come.
    pub(super) fn on_timer(&mut self, now: HybridTime) -> JobChange {
        let is_due = |ms: Option<u64>| ms.is_some_and(|ms| ms <= now.millis());
        if self.state.is_final() {
            return if is_due(self.due_ms()) { JobChange::Remove } else { JobChange::Unchanged };
        }
        if self.array.is_some() {
            return JobChange::Unchanged;
        }
        if is_due(self.spec.deadline_ms) {
            return self.request_stop(JobStopReason::Deadline);
        }
        if !is_due(self.not_before_ms) {
            return JobChange::Unchanged;
        }
        self.not_before_ms = None;
        self.ready_if_unblocked()
    }

    /// One that it waits for has ended, with success or not.
    pub(super) fn dependency_finished(&mut self, dependency: JobId, succeeded: bool) -> JobChange {
        if self.state != JobState::Pending || self.unmet_deps == 0 {
            return JobChange::Unchanged;
        }
        self.unmet_deps -= 1;
        if !succeeded && self.spec.when == DependencyCondition::AllOk && !injected(Mutant::JobAfterFailed) {
            self.error = Some(truncate_message(
                &format!("job {dependency}, for which it waited, did not succeed; when=any-end would not mind"),
                ERROR_BYTES_MAX,
            ));
            self.unmet_deps = 0;
            return self.finish(JobState::Cancelled);
        }
        self.ready_if_unblocked()
    }

    /// Out of `pending`, if nothing holds it any more.
    fn ready_if_unblocked(&mut self) -> JobChange {
        if self.state != JobState::Pending || !self.is_unblocked() {
            return JobChange::Changed(EventKind::Set);
        }
        self.state = JobState::Ready;
        JobChange::Changed(EventKind::Ready)
    }

    /// It has a node.
    pub(super) fn assign(&mut self, node: NodeId) -> EventKind {
        self.attempt += 1;
        (self.state, self.node, self.pid, self.exit) = (JobState::Assigned, Some(node), None, None);
        self.adapter = None;
        EventKind::Starting { generation: self.attempt }
    }

    /// There is no place for it any more.
    pub(super) fn fail_unplaceable(&mut self, message: &str) -> EventKind {
        self.set_error(message);
        self.enter_final_state(JobState::Failed)
    }

    pub(super) fn cancel(&mut self) -> JobChange {
        self.request_stop(JobStopReason::Cancelled)
    }

    fn request_stop(&mut self, reason: JobStopReason) -> JobChange {
        match self.state {
            JobState::Pending | JobState::Ready => {
                if reason == JobStopReason::Deadline {
                    let start = if self.attempt > 0 { "its next try had begun" } else { "it had begun" };
                    let last = self.error.take().map(|last| format!("; the last one: {last}")).unwrap_or_default();
                    self.set_error(&format!("its deadline passed before {start}{last}"));
                }
                self.finish(final_state_for(reason))
            }
            JobState::Assigned | JobState::Running if self.stop_reason.is_none() => {
                self.stop_reason = Some(reason);
                JobChange::Changed(EventKind::Stopping)
            }
            _ => JobChange::Unchanged,
        }
    }

    /// Once more, as if it had just been made. `unmet`: how many of those that it waits for have not ended; how the others ended is not asked.
    pub(super) fn retry(&mut self, unmet: u32, now: HybridTime) -> Result<JobChange, Refusal> {
        match self.state {
            JobState::Succeeded => {
                Err(Refusal::busy(format!("job {} has succeeded and is busy with nothing: make a new one", self.id)))
            }
            state if !state.is_final() => {
                Err(Refusal::busy(format!("job {} is {state} and busy with that: wait for it, or cancel it", self.id)))
            }
            _ if self.spec.deadline_ms.is_some_and(|deadline| deadline <= now.millis()) => Err(Refusal::busy(format!(
                "job {} can't be tried again (busy): its deadline has passed; make a new one",
                self.id
            ))),
            _ => {
                (self.state, self.failures, self.losses, self.stop_reason) = (JobState::Pending, 0, 0, None);
                (self.error, self.exit, self.unmet_deps) = (None, None, unmet);
                self.not_before_ms = self.spec.at_ms.filter(|at| *at > now.millis());
                self.schedule_from(now);
                Ok(self.ready_if_unblocked())
            }
        }
    }

    pub(super) fn delete(&self) -> Result<JobChange, Refusal> {
        if self.state.is_final() {
            return Ok(JobChange::Remove);
        }
        Err(Refusal::busy(format!("job {} is {} and so it is busy: cancel it first", self.id, self.state)))
    }

    /// What its node says of the current attempt. `seed`: a number that is this entry's alone, for the pause.
    pub(super) fn report(&mut self, report: &JobReport, now: HybridTime, seed: u64) -> JobChange {
        let accepts_reports = self.is_active() || (injected(Mutant::JobGivenUp) && !self.state.is_final());
        if !accepts_reports {
            return JobChange::Unchanged;
        }
        match report {
            JobReport::Started { .. } if self.state == JobState::Running => JobChange::Unchanged,
            JobReport::Started { pid, adapter } => {
                (self.state, self.pid) = (JobState::Running, Some(*pid));
                self.adapter = Some(adapter.as_str().into()).filter(|_| !adapter.is_empty());
                JobChange::Changed(EventKind::Running { generation: self.attempt })
            }
            JobReport::Ended { exit } => {
                self.exit = Some(Arc::new(exit.clone()));
                match exit.how {
                    ExitKind::Code(0) => self.finish(JobState::Succeeded),
                    ExitKind::TimedOut => self.fail("it took longer than its timeout", JobState::TimedOut, now, seed),
                    how => self.fail(&exit_message(how, exit.out_of_memory), JobState::Failed, now, seed),
                }
            }
            JobReport::Refused { message, may_retry: true } => self.fail(message, JobState::Failed, now, seed),
            JobReport::Refused { message, may_retry: false } => {
                self.set_error(message);
                self.finish(self.stop_reason.map_or(JobState::Failed, final_state_for))
            }
            JobReport::Returned { message } => self.attempt_returned(message, now, seed),
            JobReport::Lost { message } => self.attempt_lost(message, now, seed),
        }
    }

    /// Nobody knows what became of its attempt.
    pub(super) fn attempt_lost(&mut self, message: &str, now: HybridTime, seed: u64) -> JobChange {
        if !self.is_active() {
            return JobChange::Unchanged;
        }
        self.set_error(message);
        if let Some(reason) = self.stop_reason {
            return self.finish(final_state_for(reason));
        }
        if self.spec.on_lost == OnLost::Fail && !injected(Mutant::JobLostAgain) {
            return self.finish(JobState::Failed);
        }
        self.retry_after_loss(message, now, seed)
    }

    /// Nothing of it has run: that another node begins it is no second time.
    fn attempt_returned(&mut self, message: &str, now: HybridTime, seed: u64) -> JobChange {
        self.set_error(message);
        match self.stop_reason {
            Some(reason) => self.finish(final_state_for(reason)),
            None => self.retry_after_loss(message, now, seed),
        }
    }

    /// Its node is the reason that it has to begin once more.
    fn retry_after_loss(&mut self, message: &str, now: HybridTime, seed: u64) -> JobChange {
        self.losses = self.losses.saturating_add(1);
        if self.losses > LOSSES_MAX {
            return self.finish(JobState::Dead);
        }
        self.back_off(self.losses, now, seed, message)
    }

    /// The attempt has failed: the next one, or the end.
    fn fail(&mut self, message: &str, last: JobState, now: HybridTime, seed: u64) -> JobChange {
        self.set_error(message);
        if let Some(reason) = self.stop_reason {
            if reason == JobStopReason::Deadline {
                self.set_error("its deadline passed while it ran");
            }
            return self.finish(final_state_for(reason));
        }
        self.failures = self.failures.saturating_add(1);
        if self.failures <= self.spec.retries || injected(Mutant::JobRetries) {
            return self.back_off(self.failures, now, seed, message);
        }
        self.finish(if last == JobState::Failed && self.spec.retries > 0 { JobState::Dead } else { last })
    }

    fn back_off(&mut self, count: u32, now: HybridTime, seed: u64, message: &str) -> JobChange {
        let doubled = self.spec.backoff_ms.saturating_mul(1 << count.saturating_sub(1).min(20)).min(BACKOFF_MAX_MS);
        // Up to a quarter more, so that those that failed together are not tried together.
        let delay_ms = doubled + mix64(seed ^ self.id.0) % (doubled / 4 + 1);
        (self.state, self.pid) = (JobState::Pending, None);
        self.not_before_ms = Some(now.millis().saturating_add(delay_ms));
        JobChange::Changed(EventKind::waiting(message))
    }

    pub(super) fn set_error(&mut self, message: &str) {
        self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
    }

    pub(super) fn finish(&mut self, state: JobState) -> JobChange {
        JobChange::Changed(self.enter_final_state(state))
    }

    fn enter_final_state(&mut self, state: JobState) -> EventKind {
        (self.state, self.pid, self.not_before_ms, self.unmet_deps) = (state, None, None, 0);
        let message = self.error.as_deref().unwrap_or_default();
        match state {
            JobState::Succeeded => {
                self.error = None;
                EventKind::Succeeded
            }
            JobState::Cancelled => EventKind::Cancelled,
            JobState::TimedOut => EventKind::TimedOut,
            JobState::Dead => EventKind::dead(message),
            _ => EventKind::failed(message),
        }
    }
}

fn final_state_for(reason: JobStopReason) -> JobState {
    match reason {
        JobStopReason::Cancelled => JobState::Cancelled,
        JobStopReason::Deadline => JobState::TimedOut,
    }
}

fn exit_message(how: ExitKind, out_of_memory: bool) -> String {
    let memory = if out_of_memory { ": it wanted more memory than memory= gives it" } else { "" };
    match how {
        ExitKind::Code(code) => format!("it ended with code {code}{memory}"),
        ExitKind::Signal(signal) => format!("it was ended by signal {signal}{memory}"),
        ExitKind::TimedOut => "it took longer than its timeout".to_owned(),
        ExitKind::Ended => "it was ended".to_owned(),
    }
}

/// All bits of a number depend on all bits of this one: splitmix64's last steps (Steele 2014).
fn mix64(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

impl Job {
    /// What was due of its schedule before, while there was none, is not made up for.
    fn schedule_from(&mut self, now: HybridTime) {
        let now_ms = now.millis();
        let restart = |runs: &Arc<RunProgress>| {
            Arc::new(RunProgress { done_ms: now_ms, next_ms: Some(now_ms), ..RunProgress::clone(runs) })
        };
        self.runs = self.runs.as_ref().map(restart);
    }

    /// It is in a backup of another cluster: nobody knows what became of it there. A schedule goes on from now on.
    pub(super) fn reset_after_restore(&mut self, now: HybridTime) -> EventKind {
        self.node = None;
        if self.state.is_final() {
            return EventKind::Unassigned;
        }
        if self.runs.is_some() {
            self.schedule_from(now);
            return EventKind::Set;
        }
        self.set_error("it had not ended when the backup was made, which is of another cluster: retry begins it here");
        self.stop_reason = None;
        self.enter_final_state(JobState::Cancelled)
    }
}
