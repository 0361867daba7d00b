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

use super::event::{Event, Subject, What, bounded};
use super::keyword_enum::words;
use super::route::Matched;
use super::vm::ERROR_BYTES_MAX;
use super::{History, JobAsk, JobId, JobReport, JobSpec, Members, NodeId, OnLost, When};
use crate::text::Refusal;
use crate::util::clock::HybridTime;
use crate::util::mutants::{Mutant, planted};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The longest pause before a retry, in milliseconds.
pub const BACKOFF_MOST_MS: u64 = 600_000;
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
pub enum Ending {
    /// Somebody has said so.
    Cancelled,
    /// Its deadline has passed.
    Deadline,
}

/// How the process of an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitHow {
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
impl std::fmt::Display for ExitHow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ExitHow::Code(code) => write!(f, "code {code}"),
            ExitHow::Signal(signal) => write!(f, "signal {signal}"),
            ExitHow::TimedOut => f.write_str("timed out"),
            ExitHow::Ended => f.write_str("ended"),
        }
    }
}

/// What an attempt came to. Times are of its node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobExit {
    /// How it has ended.
    pub how: ExitHow,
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
pub struct Runs {
    /// All that was due until then is made or left out, in milliseconds of the cluster's time.
    pub done_ms: u64,
    /// When the next one is due. None: never again, or when the last one has ended.
    pub next_ms: Option<u64>,
    /// The last job that was made.
    pub last: Option<JobId>,
    /// How many were made.
    pub made: u64,
    /// What was asked for, without its command and variables, which are in the job: each that is made is routed anew.
    pub ask: Arc<JobAsk>,
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its number.
    pub id: JobId,
    /// What it is, as the routes made it of what was asked for.
    pub spec: Arc<JobSpec>,
    /// The rule that did.
    pub rule: Option<Arc<Matched>>,
    /// Who made it.
    pub owner: Arc<str>,
    /// What is.
    pub state: JobState,
    /// To end, since this.
    pub ending: Option<Ending>,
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
    pub unmet: u32,
    /// Not before this, in milliseconds of the cluster's time.
    pub not_before_ms: Option<u64>,
    /// With a schedule: how far it is carried out.
    pub runs: Option<Arc<Runs>>,
    /// The job whose schedule has made it.
    pub run_of: Option<JobId>,
    /// For what time of the schedule, in milliseconds since the Unix epoch.
    pub run_for_ms: Option<u64>,
    /// Those that it stands for.
    pub array: Option<Members>,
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
    Nothing,
    /// It is so now.
    Now(What),
    /// It is to vanish.
    Remove,
}

impl Job {
    /// One that has just been made. `unmet`: how many of those that it waits for have not ended.
    pub(super) fn new(
        id: JobId,
        spec: impl Into<Arc<JobSpec>>,
        rule: Option<Arc<Matched>>,
        owner: &str,
        unmet: u32,
        now: HybridTime,
    ) -> Job {
        let spec = spec.into();
        let mut job = Job {
            id,
            not_before_ms: spec.at_ms.filter(|at| *at > now.millis() && !planted(Mutant::JobTooEarly)),
            spec,
            rule,
            owner: owner.into(),
            state: JobState::Pending,
            ending: None,
            attempt: 0,
            version: 0,
            node: None,
            failures: 0,
            losses: 0,
            unmet,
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
        if job.is_unhindered() {
            job.state = JobState::Ready;
        }
        job
    }

    fn is_unhindered(&self) -> bool {
        self.unmet == 0 && self.not_before_ms.is_none() && self.spec.schedule.is_none()
    }

    /// May a node have a process of it?
    pub fn active(&self) -> bool {
        matches!(self.state, JobState::Assigned | JobState::Running)
    }

    /// Has it been tried as often as it may, more than once, and in vain?
    pub fn is_dead_letter(&self) -> bool {
        let tries = self.spec.retries > 0 && self.failures > self.spec.retries;
        self.state == JobState::Dead || (self.state == JobState::TimedOut && tries)
    }

    /// Its last events, oldest first, at most [`super::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Job(self.id);
        self.history.iter().map(move |(seq, at, what)| Event { seq, at, subject: subject.clone(), what })
    }

    /// When time will bring something, in milliseconds of the cluster's time: the end of its pause, its deadline, the end of its result.
    pub fn due_ms(&self) -> Option<u64> {
        match self.state {
            // What time brings, it brings to those that it stands for.
            JobState::Pending if self.array.is_some() => None,
            JobState::Pending => self.not_before_ms.into_iter().chain(self.spec.deadline_ms).min(),
            JobState::Ready => self.spec.deadline_ms,
            JobState::Assigned | JobState::Running if planted(Mutant::JobDeadline) => None,
            JobState::Assigned | JobState::Running => self.spec.deadline_ms.filter(|_| self.ending.is_none()),
            _ => Some(self.changed.millis().saturating_add(self.spec.keep_ms)),
        }
    }

    /// That time has come.
    pub(super) fn due(&mut self, now: HybridTime) -> JobChange {
        let has_come = |ms: Option<u64>| ms.is_some_and(|ms| ms <= now.millis());
        if self.state.is_final() {
            return if has_come(self.due_ms()) { JobChange::Remove } else { JobChange::Nothing };
        }
        if self.array.is_some() {
            return JobChange::Nothing;
        }
        if has_come(self.spec.deadline_ms) {
            return self.end(Ending::Deadline);
        }
        if !has_come(self.not_before_ms) {
            return JobChange::Nothing;
        }
        self.not_before_ms = None;
        self.go_on()
    }

    /// One that it waits for has ended, with success or not.
    pub(super) fn met(&mut self, by: JobId, succeeded: bool) -> JobChange {
        if self.state != JobState::Pending || self.unmet == 0 {
            return JobChange::Nothing;
        }
        self.unmet -= 1;
        if !succeeded && self.spec.when == When::AllOk && !planted(Mutant::JobAfterFailed) {
            self.error = Some(bounded(
                &format!("job {by}, for which it waited, did not succeed; when=any-end would not mind"),
                ERROR_BYTES_MAX,
            ));
            self.unmet = 0;
            return self.finish(JobState::Cancelled);
        }
        self.go_on()
    }

    /// Out of `pending`, if nothing holds it any more.
    fn go_on(&mut self) -> JobChange {
        if self.state != JobState::Pending || !self.is_unhindered() {
            return JobChange::Now(What::Set);
        }
        self.state = JobState::Ready;
        JobChange::Now(What::Ready)
    }

    /// It has a node.
    pub(super) fn assign(&mut self, node: NodeId) -> What {
        self.attempt += 1;
        (self.state, self.node, self.pid, self.exit) = (JobState::Assigned, Some(node), None, None);
        self.adapter = None;
        What::Starting { generation: self.attempt }
    }

    /// There is no place for it any more.
    pub(super) fn never(&mut self, sentence: &str) -> What {
        self.say(sentence);
        self.over(JobState::Failed)
    }

    pub(super) fn cancel(&mut self) -> JobChange {
        self.end(Ending::Cancelled)
    }

    fn end(&mut self, why: Ending) -> JobChange {
        match self.state {
            JobState::Pending | JobState::Ready => {
                if why == Ending::Deadline {
                    let begun = if self.attempt > 0 { "its next try had begun" } else { "it had begun" };
                    let last = self.error.take().map(|last| format!("; the last one: {last}")).unwrap_or_default();
                    self.say(&format!("its deadline passed before {begun}{last}"));
                }
                self.finish(final_of(why))
            }
            JobState::Assigned | JobState::Running if self.ending.is_none() => {
                self.ending = Some(why);
                JobChange::Now(What::Stopping)
            }
            _ => JobChange::Nothing,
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
                (self.state, self.failures, self.losses, self.ending) = (JobState::Pending, 0, 0, None);
                (self.error, self.exit, self.unmet) = (None, None, unmet);
                self.not_before_ms = self.spec.at_ms.filter(|at| *at > now.millis());
                self.schedule_from(now);
                Ok(self.go_on())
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
        let may_say = self.active() || (planted(Mutant::JobGivenUp) && !self.state.is_final());
        if !may_say {
            return JobChange::Nothing;
        }
        match report {
            JobReport::Started { .. } if self.state == JobState::Running => JobChange::Nothing,
            JobReport::Started { pid, adapter } => {
                (self.state, self.pid) = (JobState::Running, Some(*pid));
                self.adapter = Some(adapter.as_str().into()).filter(|_| !adapter.is_empty());
                JobChange::Now(What::Running { generation: self.attempt })
            }
            JobReport::Ended { exit } => {
                self.exit = Some(Arc::new(exit.clone()));
                match exit.how {
                    ExitHow::Code(0) => self.finish(JobState::Succeeded),
                    ExitHow::TimedOut => self.fail("it took longer than its timeout", JobState::TimedOut, now, seed),
                    how => self.fail(&sentence_of(how, exit.out_of_memory), JobState::Failed, now, seed),
                }
            }
            JobReport::Refused { sentence, may_retry: true } => self.fail(sentence, JobState::Failed, now, seed),
            JobReport::Refused { sentence, may_retry: false } => {
                self.say(sentence);
                self.finish(self.ending.map_or(JobState::Failed, final_of))
            }
            JobReport::Returned { sentence } => self.returned(sentence, now, seed),
            JobReport::Lost { sentence } => self.lost(sentence, now, seed),
        }
    }

    /// Nobody knows what became of its attempt.
    pub(super) fn lost(&mut self, sentence: &str, now: HybridTime, seed: u64) -> JobChange {
        if !self.active() {
            return JobChange::Nothing;
        }
        self.say(sentence);
        if let Some(why) = self.ending {
            return self.finish(final_of(why));
        }
        if self.spec.on_lost == OnLost::Fail && !planted(Mutant::JobLostAgain) {
            return self.finish(JobState::Failed);
        }
        self.next_node(sentence, now, seed)
    }

    /// Nothing of it has run: that another node begins it is no second time.
    fn returned(&mut self, sentence: &str, now: HybridTime, seed: u64) -> JobChange {
        self.say(sentence);
        match self.ending {
            Some(why) => self.finish(final_of(why)),
            None => self.next_node(sentence, now, seed),
        }
    }

    /// Its node is the reason that it has to begin once more.
    fn next_node(&mut self, sentence: &str, now: HybridTime, seed: u64) -> JobChange {
        self.losses = self.losses.saturating_add(1);
        if self.losses > LOSSES_MAX {
            return self.finish(JobState::Dead);
        }
        self.pause(self.losses, now, seed, sentence)
    }

    /// The attempt has failed: the next one, or the end.
    fn fail(&mut self, sentence: &str, last: JobState, now: HybridTime, seed: u64) -> JobChange {
        self.say(sentence);
        if let Some(why) = self.ending {
            if why == Ending::Deadline {
                self.say("its deadline passed while it ran");
            }
            return self.finish(final_of(why));
        }
        self.failures = self.failures.saturating_add(1);
        if self.failures <= self.spec.retries || planted(Mutant::JobRetries) {
            return self.pause(self.failures, now, seed, sentence);
        }
        self.finish(if last == JobState::Failed && self.spec.retries > 0 { JobState::Dead } else { last })
    }

    fn pause(&mut self, nth: u32, now: HybridTime, seed: u64, sentence: &str) -> JobChange {
        let doubled = self.spec.backoff_ms.saturating_mul(1 << nth.saturating_sub(1).min(20)).min(BACKOFF_MOST_MS);
        // Up to a quarter more, so that those that failed together are not tried together.
        let pause_ms = doubled + mixed(seed ^ self.id.0) % (doubled / 4 + 1);
        (self.state, self.pid) = (JobState::Pending, None);
        self.not_before_ms = Some(now.millis().saturating_add(pause_ms));
        JobChange::Now(What::waiting(sentence))
    }

    pub(super) fn say(&mut self, sentence: &str) {
        self.error = Some(bounded(sentence, ERROR_BYTES_MAX));
    }

    pub(super) fn finish(&mut self, state: JobState) -> JobChange {
        JobChange::Now(self.over(state))
    }

    fn over(&mut self, state: JobState) -> What {
        (self.state, self.pid, self.not_before_ms, self.unmet) = (state, None, None, 0);
        let sentence = self.error.as_deref().unwrap_or_default();
        match state {
            JobState::Succeeded => {
                self.error = None;
                What::Succeeded
            }
            JobState::Cancelled => What::Cancelled,
            JobState::TimedOut => What::TimedOut,
            JobState::Dead => What::dead(sentence),
            _ => What::failed(sentence),
        }
    }
}

fn final_of(why: Ending) -> JobState {
    match why {
        Ending::Cancelled => JobState::Cancelled,
        Ending::Deadline => JobState::TimedOut,
    }
}

fn sentence_of(how: ExitHow, out_of_memory: bool) -> String {
    let memory = if out_of_memory { ": it wanted more memory than memory= gives it" } else { "" };
    match how {
        ExitHow::Code(code) => format!("it ended with code {code}{memory}"),
        ExitHow::Signal(signal) => format!("it was ended by signal {signal}{memory}"),
        ExitHow::TimedOut => "it took longer than its timeout".to_owned(),
        ExitHow::Ended => "it was ended".to_owned(),
    }
}

/// All bits of a number depend on all bits of this one: splitmix64's last steps (Steele 2014).
fn mixed(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

impl Job {
    /// What was due of its schedule before, while there was none, is not made up for.
    fn schedule_from(&mut self, now: HybridTime) {
        let now_ms = now.millis();
        let anew = |runs: &Arc<Runs>| Arc::new(Runs { done_ms: now_ms, next_ms: Some(now_ms), ..Runs::clone(runs) });
        self.runs = self.runs.as_ref().map(anew);
    }

    /// It is in a backup of another cluster: nobody knows what became of it there. A schedule goes on from now on.
    pub(super) fn left_behind(&mut self, now: HybridTime) -> What {
        self.node = None;
        if self.state.is_final() {
            return What::TakenOff;
        }
        if self.runs.is_some() {
            self.schedule_from(now);
            return What::Set;
        }
        self.say("it had not ended when the backup was made, which is of another cluster: retry begins it here");
        self.ending = None;
        self.over(JobState::Cancelled)
    }
}
