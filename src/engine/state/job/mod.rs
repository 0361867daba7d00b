//! The job state machine. A job is a command that runs to completion.
//!
//! ```text
//!            start time reached,      a node has        Started
//!            dependencies finished    capacity                         code 0
//!   pending ──────────────────▶ ready ────────▶ assigned ─────▶ running ─────▶ succeeded
//!      ▲                                           │               │
//!      │   failed, or its node was lost: retry     │               │
//!      └───────────────────────────────────────────┴───────────────┤ no retries left
//!                                                                  ▼
//!                                   failed (retries=0), dead (after several attempts),
//!                                   timed-out (last attempt or deadline), cancelled
//!
//!   cancel: pending, ready ─▶ cancelled; assigned, running ─▶ cancelled once the attempt has stopped
//!   retry:  failed, dead, timed-out, cancelled ─▶ pending
//!   retry lost=yes: any final state, if its node is lost ─▶ pending
//!   delete: any final state ─▶ removed
//! ```
//!
//! Attempts are numbered. Reports about another attempt or from another node are rejected, so a node that was declared
//! lost cannot decide the job's outcome.
//!
//! Delivery guarantees: with `on-lost=retry` a job runs at least once and terminates; with `retries=0 on-lost=fail` it
//! runs at most once. An attempt is recorded before its process is created, and a recorded attempt that left no trace
//! counts as lost.
//!
//! This table has every pair of state and input, and the tests check each:
//! ```text
#![doc = include_str!("transitions.txt")]
//! ```

mod access;
pub mod adapters;
mod admission;
pub(super) mod apply;
pub mod arrays;
mod attempt;
pub(crate) mod clock_step;
mod dependencies;
pub mod earlier_attempts;
pub(super) mod eviction;
pub(super) mod input;
pub(super) mod invariants;
pub(super) mod lifecycle;
mod lost_results;
pub(super) mod quota;
pub(super) mod recurring;
mod restore;
pub(super) mod retry;
mod retry_dependents;
pub(super) mod running_max;
pub mod spec;
pub mod stored_input;
pub(super) mod table;

use super::{
    ArrayCounts, DependencyCondition, Event, EventKind, History, JobId, JobRequest, JobSpec, MatchedRule, NodeId,
    Subject,
};
use crate::rules::Rules;
use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use blixard_text::Refusal;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use earlier_attempts::FormerNode;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use thin_vec::ThinVec;

/// The longest delay before a retry, excluding jitter.
pub const BACKOFF_MAX_MS: u64 = 600_000;
/// How many attempts may be lost or returned through a node's fault before the job is dead.
pub const LOSSES_MAX: u32 = 10;

words!(
    JobState: "state" {
        /// Waiting for its start time, its dependencies, its files or a retry backoff.
        Pending = "pending",
        /// Queued for a node with capacity.
        Ready = "ready",
        /// Assigned to a node, which has yet to start it.
        Assigned = "assigned",
        Running = "running",
        /// Exited with code 0, and no limit killed or cut anything.
        Succeeded = "succeeded",
        /// Failed and was not retried.
        Failed = "failed",
        /// Cancelled by a user or because a dependency did not succeed.
        Cancelled = "cancelled",
        /// Exceeded its timeout or deadline.
        TimedOut = "timed-out",
        /// Exhausted its retries.
        Dead = "dead",
    }
);

impl JobState {
    /// True if the job finished without success.
    pub fn may_be_retried(self) -> bool {
        self.is_final() && self != JobState::Succeeded
    }

    pub fn is_final(self) -> bool {
        !matches!(self, JobState::Pending | JobState::Ready | JobState::Assigned | JobState::Running)
    }
}

/// Why an assigned or running job must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStopReason {
    Cancelled,
    Deadline,
    /// Its input could not be stored. It is also set for a job that was still waiting.
    InputFailed,
    /// A job in its `after=` did not succeed. Only a waiting job ends for this reason.
    DependencyFailed,
}

/// How an attempt's process terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitKind {
    /// It exited with this code.
    Code(u8),
    /// It was killed by a signal that Blixard did not send.
    Signal(u8),
    /// It exceeded its timeout.
    TimedOut,
    /// It was stopped on request.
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

/// A limit that has killed or cut a part of an attempt. The attempt then fails, whatever its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobLimit {
    /// The kernel has killed one of its processes.
    Memory,
    /// `/tmp` was full.
    TempDir,
    /// Its working directory was full.
    WorkDir,
    /// It wrote more than the default `output=`.
    Output,
    /// Its node could not save all of its output or files.
    Saving,
}

/// The result of an attempt. Times are from its node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobExit {
    pub how: ExitKind,
    /// The kernel killed one or more of its processes for exceeding the memory limit.
    pub out_of_memory: bool,
    /// The CPU time of all its processes.
    pub cpu_ms: u64,
    /// 0 if unknown.
    pub memory_peak_bytes: u64,
    /// Milliseconds since the Unix epoch.
    pub started_ms: u64,
    pub ended_ms: u64,
    /// Bytes written to stdout, including any that were discarded.
    pub out_bytes: u64,
    /// Bytes written to stderr, including any that were discarded.
    pub err_bytes: u64,
    /// Describes the files of its working directory that could not be saved, and why.
    pub files_lost: Option<Arc<str>>,
    /// The processes that were still running when its command exited, and were killed then.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub leftover_processes: u32,
    /// The processes that the kernel killed for exceeding the memory limit; 0 if unknown.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub oom_kills: u32,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub limit: Option<JobLimit>,
}

impl JobExit {
    /// Whether it counts any killed processes, which older rules do not store.
    pub(crate) fn has_counts(&self) -> bool {
        self.leftover_processes > 0 || self.oom_kills > 0
    }
}

/// The progress of a recurring job's schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    /// All runs due up to this cluster time have been created or skipped.
    pub done_ms: u64,
    /// When the next run is due. None if there is none, or if it waits for the previous run to finish.
    pub next_ms: Option<u64>,
    /// The most recently created run.
    pub last: Option<JobId>,
    /// The number of runs created.
    #[serde(rename = "made")]
    pub created: u64,
    /// The original request, kept because each run is routed separately. The command and environment are omitted, since
    /// the job's spec has them.
    #[serde(rename = "ask")]
    pub request: Arc<JobRequest>,
    /// How many of its latest runs have failed in a row. A cancelled run does not count.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub failed_runs: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub id: JobId,
    /// The request after routing.
    pub spec: Arc<JobSpec>,
    /// The routing rule that matched.
    pub rule: Option<Arc<MatchedRule>>,
    pub owner: Arc<str>,
    pub state: JobState,
    /// Set when the current attempt has been asked to stop.
    #[serde(rename = "ending")]
    pub stop_reason: Option<JobStopReason>,
    /// The number of attempts assigned to a node so far.
    pub attempt: u64,
    /// Incremented by every change; `version=` is compared with it.
    pub version: u64,
    /// The node of the current or last attempt.
    pub node: Option<NodeId>,
    /// Failed attempts since creation or the last `retry`.
    pub failures: u32,
    /// Attempts lost or returned through a node's fault since creation or the last `retry`.
    pub losses: u32,
    /// The number of unfinished dependencies.
    #[serde(rename = "unmet")]
    pub unmet_deps: u32,
    /// The earliest start, in cluster time.
    pub not_before_ms: Option<u64>,
    /// Set for a recurring job.
    pub runs: Option<Arc<RunProgress>>,
    /// The recurring job that created this one.
    pub run_of: Option<JobId>,
    /// The scheduled time of this run, in milliseconds since the Unix epoch.
    pub run_for_ms: Option<u64>,
    /// Set for an array's parent job.
    pub array: Option<ArrayCounts>,
    /// The zero-based index of an array member.
    pub index: Option<u32>,
    /// The process on its node, for display only.
    pub pid: Option<u32>,
    /// The adapter of the current or last attempt.
    pub adapter: Option<Arc<str>>,
    /// The result of the last attempt.
    pub exit: Option<Arc<JobExit>>,
    /// The last error message.
    pub error: Option<Arc<str>>,
    pub created: HybridTime,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    pub history: History,
    /// Oldest first. It is empty if all attempts ran on one node.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub former_nodes: ThinVec<FormerNode>,
    /// It is pending until the archive of its `in=files` is complete.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub awaits_files: bool,
    /// It is a member without an expiry of its own, which is removed together with its array.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub expires_with_array: bool,
}

/// The effect of a verb or report on a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum JobChange {
    Unchanged,
    /// The job changed; store it and emit this event.
    Changed(EventKind),
    Remove,
}

impl Job {
    /// `unmet_deps` is the number of unfinished dependencies.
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
            former_nodes: ThinVec::new(),
            awaits_files: false,
            expires_with_array: false,
        };
        if job.is_unblocked() {
            job.state = JobState::Ready;
        }
        job
    }

    fn is_unblocked(&self) -> bool {
        // Only `release_members` makes a member of a limited array ready.
        let needs_slot = self.spec.extras.running_max.is_some();
        !self.waits_for_others() && self.spec.schedule.is_none() && !needs_slot
    }

    /// True while it lacks a dependency, its start time or its files.
    fn waits_for_others(&self) -> bool {
        self.unmet_deps > 0 || self.not_before_ms.is_some() || self.awaits_files
    }

    /// True if a node may have a process for this job.
    pub fn is_active(&self) -> bool {
        matches!(self.state, JobState::Assigned | JobState::Running)
    }

    /// True if the job was retried and has exhausted its retries.
    pub fn is_dead_letter(&self) -> bool {
        let exhausted = self.spec.retries > 0 && self.failures > self.spec.retries;
        self.state == JobState::Dead || (self.state == JobState::TimedOut && exhausted)
    }

    /// Its most recent events, oldest first; at most [`crate::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Job(self.id);
        self.history.iter().map(move |(seq, at, kind)| Event { seq, at, subject: subject.clone(), kind })
    }

    /// The cluster time of the job's next timer: its start time or end of backoff, its deadline, or the expiry of its
    /// result.
    pub fn due_ms(&self) -> Option<u64> {
        match self.state {
            // An array's members have the timers.
            JobState::Pending if self.array.is_some() => None,
            JobState::Pending => {
                [self.not_before_ms, self.spec.deadline_ms, self.upload_deadline_ms()].into_iter().flatten().min()
            }
            JobState::Ready => self.spec.deadline_ms,
            JobState::Assigned | JobState::Running if injected(Mutant::JobDeadline) => None,
            JobState::Assigned | JobState::Running => self.spec.deadline_ms.filter(|_| self.stop_reason.is_none()),
            _ if self.expires_with_array => None,
            _ => Some(self.changed.millis().saturating_add(self.spec.keep_ms)),
        }
    }

    /// Handles the timer from [`Job::due_ms`].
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
        if is_due(self.upload_deadline_ms()) {
            self.set_error("its files did not arrive in time; submit it anew");
            return self.finish(JobState::TimedOut);
        }
        if !is_due(self.not_before_ms) {
            return JobChange::Unchanged;
        }
        self.not_before_ms = None;
        self.ready_if_unblocked()
    }

    /// Records that a dependency has finished.
    pub(super) fn dependency_finished(&mut self, dependency: JobId, succeeded: bool, rules: Rules) -> JobChange {
        if self.state != JobState::Pending || self.unmet_deps == 0 {
            return JobChange::Unchanged;
        }
        self.unmet_deps -= 1;
        if !succeeded && self.spec.when == DependencyCondition::AllOk && !injected(Mutant::JobAfterFailed) {
            self.error = Some(truncate_message(
                &format!("its dependency, job {dependency}, did not succeed; use when=any-end to run regardless"),
                ERROR_BYTES_MAX,
            ));
            self.unmet_deps = 0;
            if rules.marks_failed_dependencies() {
                self.stop_reason = Some(JobStopReason::DependencyFailed);
            }
            return self.finish(JobState::Cancelled);
        }
        self.ready_if_unblocked()
    }

    /// Moves the job from `pending` to `ready` if nothing blocks it.
    fn ready_if_unblocked(&mut self) -> JobChange {
        if self.state != JobState::Pending || !self.is_unblocked() {
            return JobChange::Changed(EventKind::Set);
        }
        self.state = JobState::Ready;
        JobChange::Changed(EventKind::Ready)
    }

    /// Starts a new attempt on a node.
    pub(super) fn assign(&mut self, node: NodeId) -> EventKind {
        self.attempt += 1;
        (self.state, self.node, self.pid, self.exit) = (JobState::Assigned, Some(node), None, None);
        self.adapter = None;
        EventKind::Starting { generation: self.attempt }
    }

    /// Fails a job that can no longer be placed on any node.
    pub(super) fn fail_unplaceable(&mut self, message: &str) -> EventKind {
        self.set_error(message);
        self.enter_final_state(JobState::Failed)
    }

    pub(super) fn cancel(&mut self) -> JobChange {
        self.request_stop(JobStopReason::Cancelled)
    }

    /// Fails the job because its input cannot be completed.
    pub(super) fn fail_for_input(&mut self, message: &str) -> JobChange {
        self.set_error(&format!("its input could not be stored: {message}"));
        let change = self.request_stop(JobStopReason::InputFailed);
        self.stop_reason = Some(JobStopReason::InputFailed);
        change
    }

    fn request_stop(&mut self, reason: JobStopReason) -> JobChange {
        match self.state {
            JobState::Pending | JobState::Ready => {
                if reason == JobStopReason::Deadline {
                    let start = if self.attempt > 0 { "its next attempt started" } else { "it started" };
                    let last = self.error.take().map(|last| format!("; last error: {last}")).unwrap_or_default();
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

    /// Resets the job to its initial state. `unmet` is the number of unfinished dependencies; the outcome of the
    /// finished ones is ignored.
    pub(super) fn retry(&mut self, unmet: u32, now: HybridTime) -> Result<JobChange, Refusal> {
        match self.state {
            JobState::Succeeded => {
                Err(Refusal::busy(format!("job {} cannot be retried: it has succeeded; create a new job", self.id)))
            }
            state if !state.is_final() => {
                Err(Refusal::busy(format!("job {} is busy: it is {state}; wait for it or cancel it", self.id)))
            }
            _ if self.spec.deadline_ms.is_some_and(|deadline| deadline <= now.millis()) => Err(Refusal::busy(format!(
                "job {} cannot be retried: its deadline has passed; create a new job",
                self.id
            ))),
            _ => {
                (self.state, self.failures, self.losses, self.stop_reason) = (JobState::Pending, 0, 0, None);
                (self.error, self.exit, self.unmet_deps) = (None, None, unmet);
                self.not_before_ms = self.spec.at_ms.filter(|at| *at > now.millis());
                self.schedule_from(now.millis());
                Ok(self.ready_if_unblocked())
            }
        }
    }

    pub(super) fn delete(&self) -> Result<JobChange, Refusal> {
        if self.state.is_final() {
            return Ok(JobChange::Remove);
        }
        Err(Refusal::busy(format!("job {} is busy: it is {}; cancel it first", self.id, self.state)))
    }

    pub(super) fn set_error(&mut self, message: &str) {
        // How the attempt ends after a failed upload says less than that failure.
        if self.stop_reason != Some(JobStopReason::InputFailed) {
            self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
        }
    }

    pub(super) fn finish(&mut self, state: JobState) -> JobChange {
        JobChange::Changed(self.enter_final_state(state))
    }

    fn enter_final_state(&mut self, state: JobState) -> EventKind {
        (self.state, self.pid, self.not_before_ms, self.unmet_deps) = (state, None, None, 0);
        self.awaits_files = false;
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

    /// Restarts the schedule at this time, without catching up on missed runs.
    fn schedule_from(&mut self, now_ms: u64) {
        let restart = |runs: &Arc<RunProgress>| {
            Arc::new(RunProgress { done_ms: now_ms, next_ms: Some(now_ms), ..RunProgress::clone(runs) })
        };
        self.runs = self.runs.as_ref().map(restart);
    }

    /// Adjusts a job restored from another cluster's backup. An unfinished job is cancelled because its outcome there
    /// is unknown; a recurring job continues from now.
    pub(super) fn reset_after_restore(&mut self, now: HybridTime) -> EventKind {
        self.node = None;
        self.former_nodes.clear();
        if self.state.is_final() {
            return EventKind::Unassigned;
        }
        if self.runs.is_some() {
            self.schedule_from(now.millis());
            return EventKind::Set;
        }
        self.set_error("it was unfinished in the backup that this cluster was restored from; use retry to run it here");
        self.stop_reason = None;
        self.enter_final_state(JobState::Cancelled)
    }
}

pub(super) fn final_state_for(reason: JobStopReason) -> JobState {
    match reason {
        JobStopReason::Cancelled | JobStopReason::DependencyFailed => JobState::Cancelled,
        JobStopReason::Deadline => JobState::TimedOut,
        JobStopReason::InputFailed => JobState::Failed,
    }
}
