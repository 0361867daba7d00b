//! The transitions that follow from the outcome of an attempt, including retries and their backoff.

use super::{BACKOFF_MAX_MS, JobChange, LOSSES_MAX, final_state_for};
use crate::{EventKind, ExitKind, Job, JobExit, JobLimit, JobReport, JobSpec, JobState, JobStopReason, OnLost};
use blixard_text::size;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

impl Job {
    /// Applies a report about the current attempt. `seed` is unique to the entry and determines the backoff jitter.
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
                    ExitKind::Code(0) if exit.limit.is_none() => self.finish(JobState::Succeeded),
                    ExitKind::TimedOut => self.fail("it exceeded its timeout", JobState::TimedOut, now, seed),
                    _ => self.fail(&exit_message(&self.spec, exit), JobState::Failed, now, seed),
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

    /// The job for a preview: it has the attempt's result, but is `pending`. A job has exactly one final state, and the
    /// cluster may still declare this attempt lost.
    pub(crate) fn after_exit(&self, report: &JobReport, now: HybridTime, seed: u64) -> Job {
        let mut job = self.clone();
        job.report(report, now, seed);
        Job { state: JobState::Pending, not_before_ms: None, ..job }
    }

    /// Handles an attempt whose outcome is unknown.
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

    /// Handles an attempt that never ran, so starting it elsewhere keeps the at-most-once guarantee.
    fn attempt_returned(&mut self, message: &str, now: HybridTime, seed: u64) -> JobChange {
        self.set_error(message);
        match self.stop_reason {
            Some(reason) => self.finish(final_state_for(reason)),
            None => self.retry_after_loss(message, now, seed),
        }
    }

    /// Retries after a failure of the node, which counts against [`LOSSES_MAX`] instead of `retries=`.
    fn retry_after_loss(&mut self, message: &str, now: HybridTime, seed: u64) -> JobChange {
        self.losses = self.losses.saturating_add(1);
        if self.losses > LOSSES_MAX {
            return self.finish(JobState::Dead);
        }
        self.back_off(self.losses, now, seed, message)
    }

    /// Handles a failed attempt: schedules a retry or finishes the job.
    fn fail(&mut self, message: &str, last: JobState, now: HybridTime, seed: u64) -> JobChange {
        self.set_error(message);
        if let Some(reason) = self.stop_reason {
            if reason == JobStopReason::Deadline {
                self.set_error("its deadline passed while it was running");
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
        // Add up to 25% jitter so that jobs that failed together are not retried together.
        let delay_ms = doubled + mix64(seed ^ self.id.0) % (doubled / 4 + 1);
        (self.state, self.pid) = (JobState::Pending, None);
        self.not_before_ms = Some(now.millis().saturating_add(delay_ms));
        JobChange::Changed(EventKind::waiting(message))
    }
}

fn exit_message(spec: &JobSpec, exit: &JobExit) -> String {
    let cause = match exit.limit {
        Some(limit) if exit.how == ExitKind::Code(0) => return limit_message(spec, exit, limit),
        _ if exit.out_of_memory => ": it exceeded the limit set by memory=".to_owned(),
        Some(limit) => format!(", and {}", limit_message(spec, exit, limit)),
        None => String::new(),
    };
    match exit.how {
        ExitKind::Code(code) => format!("it exited with code {code}{cause}"),
        ExitKind::Signal(signal) => format!("it was killed by signal {signal}{cause}"),
        ExitKind::TimedOut => "it exceeded its timeout".to_owned(),
        ExitKind::Ended => "it was stopped".to_owned(),
    }
}

fn limit_message(spec: &JobSpec, exit: &JobExit, limit: JobLimit) -> String {
    let (memory, disk) = (size::print(spec.memory_bytes), size::print(spec.disk_bytes));
    match limit {
        JobLimit::Memory if spec.vm.is_some() => {
            "its VM killed a process for lack of memory; raise the VM's memory=".to_owned()
        }
        JobLimit::Memory => format!("the memory limit killed one of its processes; raise memory={memory}"),
        JobLimit::TempDir => format!("its files outside /work filled their share of memory; raise memory={memory}"),
        JobLimit::WorkDir => format!("its working directory was full; raise disk={disk}"),
        JobLimit::Output => {
            let needed_mib = exit.out_bytes.max(exit.err_bytes).div_ceil(1 << 20);
            format!(
                "its output was cut at the default of {}; it needs output={needed_mib}M",
                size::print(spec.output_bytes)
            )
        }
        JobLimit::Saving => "its node could not save all of its output and files".to_owned(),
    }
}

/// The splitmix64 finalizer (Steele 2014): every output bit depends on every input bit.
fn mix64(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
