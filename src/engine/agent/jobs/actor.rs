//! One job: begins its attempt here or takes it back, gives it what it is to read, ends it when it is told to, says how it ended, and
//! clears up what is no more wanted of it. It can be cut off at any point and begun again.

use super::{JobsShared, RunningGuard, files};
use crate::engine::adapters::registry::{AdapterRegistry, StartedAttempt};
use crate::engine::adapters::{AdapterError, Attempt, AttemptExit, AttemptOutcome, AttemptSpec, vm};
use crate::engine::state::job::spec::VM_JOB_MEMORY_BYTES_MIN;
use crate::engine::state::{ExitKind, InputMode, Isolation, Job, JobExit, JobId, JobReport, JobSpec, JobState};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, injected};
use futures::FutureExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The longest that is said of files which could not be kept, in bytes.
const LOST_MESSAGE_BYTES_MAX: usize = 1 << 10;

/// That an attempt has begun is told so long after: of one that is over by then one entry tells both, and a commit is spared.
const START_REPORT_DELAY: Duration = Duration::from_millis(10);

// What would be refused here is refused when it is asked for.
const _: () = assert!(vm::MEMORY_BYTES_MIN == VM_JOB_MEMORY_BYTES_MIN);

/// What an actor that has done its work is to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassOutcome {
    /// Nothing, unless its job has one for this host again.
    Done,
    /// The job has gone on without the attempt that was here.
    Recheck,
}

pub(super) struct JobActor {
    shared: Arc<JobsShared>,
    id: JobId,
    changed: Arc<Notify>,
}

impl JobActor {
    pub(super) fn new(shared: Arc<JobsShared>, id: JobId, changed: Arc<Notify>) -> JobActor {
        JobActor { shared, id, changed }
    }

    /// Until nothing is to be done here, or something else is; an attempt that runs goes on beyond `stop`.
    pub(super) async fn run(&self, stop: CancellationToken) -> Result<PassOutcome, String> {
        tokio::select! {
            () = stop.cancelled() => Ok(PassOutcome::Done),
            next = self.reconcile() => next,
        }
    }

    async fn reconcile(&self) -> Result<PassOutcome, String> {
        let state = self.shared.engine.state();
        let job = state.job(self.id).cloned();
        let keep = self.shared.attempt_to_keep(job.as_ref());
        drop(state);
        remove_attempts(&self.shared.adapters, self.id, keep).await?;
        match job {
            Some(job) if self.shared.is_active_here(&job) => self.run_attempt(&job).await,
            Some(job) if self.shared.is_lost_here(&job) => self.stop_lost_attempt(&job).await,
            _ => Ok(PassOutcome::Done),
        }
    }

    /// Its attempt here was given up for lost: it ends, and what it has printed stays.
    async fn stop_lost_attempt(&self, job: &Job) -> Result<PassOutcome, String> {
        if injected(Mutant::JobGoesOn) {
            return Ok(PassOutcome::Done);
        }
        let attempt = match self.shared.adapters.adopt(self.id.0, job.attempt).await {
            Ok(Some(launched)) => launched.attempt,
            Ok(None) | Err(AdapterError::Unavailable(_)) => return Ok(PassOutcome::Done),
            Err(error) => return Err(error.to_string()),
        };
        attempt.cancel(job.spec.grace_ms).await.map_err(|error| error.to_string())?;
        tokio::select! {
            exit = attempt.ended() => exit.map(|_exit| PassOutcome::Done).map_err(|error| error.to_string()),
            () = self.changed.notified() => Ok(PassOutcome::Recheck),
        }
    }

    async fn run_attempt(&self, job: &Job) -> Result<PassOutcome, String> {
        let adapters = &self.shared.adapters;
        let found = match adapters.adopt(self.id.0, job.attempt).await {
            // This host could run it when it got it, and can't look after it any more.
            Err(AdapterError::Unavailable(reason)) => {
                return self
                    .report(job.attempt, JobReport::Lost { message: format!("it is out of reach: {reason}") })
                    .await;
            }
            found => found.map_err(|error| error.to_string())?,
        };
        if found.is_some() && job.state == JobState::Assigned && injected(Mutant::JobBegunAgain) {
            remove_attempts(adapters, self.id, None).await?;
            return self.start(job).await;
        }
        match (found, job.state) {
            (Some(launched), _) => self.supervise(&launched, job).await,
            (None, JobState::Assigned) => {
                // A former life may have been cut off between what it wrote down and the process: nothing has run, and it is in the way.
                remove_attempts(adapters, self.id, None).await?;
                self.start(job).await
            }
            (None, _) => {
                let message = "nothing is left of it on its node".to_owned();
                self.report(job.attempt, JobReport::Lost { message }).await
            }
        }
    }

    async fn start(&self, job: &Job) -> Result<PassOutcome, String> {
        let refused = |message: String, may_retry| JobReport::Refused { message, may_retry };
        // It may have been told to end, or be elsewhere, while the adapter looked.
        let current = self.shared.engine.state().job(self.id).cloned();
        let Some(job) = current.filter(|now| self.shared.is_active_here(now) && now.attempt == job.attempt) else {
            return Ok(PassOutcome::Recheck);
        };
        let job = &*job;
        if job.stop_reason.is_some() {
            return self.report(job.attempt, refused("it was told to end before it had begun".to_owned(), true)).await;
        }
        let started = match self.attempt_spec(job).await {
            Ok(attempt_spec) => {
                let candidates = self.shared.engine.state().adapters_on(self.shared.node, &job.spec);
                self.shared.adapters.start(&candidates, attempt_spec).await
            }
            Err(reason) => Err(AdapterError::Failed(reason)),
        };
        match started {
            Ok(launched) => self.supervise(&launched, job).await,
            Err(error) => {
                // It may have begun: whoever finds nothing of it, after an end of this process, must not begin it.
                if matches!(error, AdapterError::Indeterminate(_)) {
                    let launched = JobReport::Started { pid: 0, adapter: String::new() };
                    if self.report(job.attempt, launched).await? == PassOutcome::Recheck {
                        return Ok(PassOutcome::Recheck);
                    }
                }
                let cleared = remove_attempts(&self.shared.adapters, self.id, None).await;
                cleared.map_err(|cleanup_error| format!("{error}; and then: {cleanup_error}"))?;
                let report = match error {
                    AdapterError::Refused(message) => refused(message, false),
                    error @ AdapterError::Indeterminate(_) => JobReport::Lost { message: error.to_string() },
                    error => JobReport::Returned { message: error.to_string() },
                };
                self.report(job.attempt, report).await
            }
        }
    }

    /// The error is a sentence.
    async fn attempt_spec(&self, job: &Job) -> Result<AttemptSpec, String> {
        let spec = &job.spec;
        let boot = match boot_image(spec) {
            Some(image) => Some(self.shared.images.read(image).await.map_err(|error| error.to_string())?),
            None => None,
        };
        Ok(AttemptSpec {
            job: self.id.0,
            attempt: job.attempt,
            index: job.index,
            scheduled_ms: job.run_for_ms,
            argv: argv_of(spec),
            env: spec.env.to_vec(),
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: spec.disk_bytes,
            network: spec.network,
            timeout_ms: spec.timeout_ms,
            grace_ms: spec.grace_ms,
            output_bytes_max: spec.output_bytes,
            input: spec.input != InputMode::None,
            boot,
            shared_vm_dir: spec.vm.and_then(|vm| self.shared.run_dir(vm)),
            run_dir: PathBuf::new(),
        })
    }

    /// From its begin to its end. That it runs is told while it does, or with its end.
    async fn supervise(
        &self,
        StartedAttempt { attempt, adapter }: &StartedAttempt,
        job: &Job,
    ) -> Result<PassOutcome, String> {
        let (attempt, number) = (&**attempt, job.attempt);
        let _running = RunningGuard::new(&self.shared, self.id, number);
        let started = || JobReport::Started { pid: attempt.pid().unwrap_or_default(), adapter: adapter.clone() };
        let launched = async {
            if job.state == JobState::Assigned {
                tokio::time::sleep(START_REPORT_DELAY).await;
                self.report(number, started()).await?;
            }
            std::future::pending::<Result<AttemptExit, String>>().await
        };
        let feeding = async {
            if job.spec.input != InputMode::None {
                self.feed(attempt, number).await?;
            }
            std::future::pending::<Result<AttemptExit, String>>().await
        };
        let ended = attempt.ended().map(|exit| exit.map_err(|error| error.to_string()));
        let exit = tokio::select! {
            biased;
            never = feeding => never?,
            exit = ended => exit?,
            never = launched => never?,
            moved = self.forward_cancel(attempt, number) => return moved.map(|()| PassOutcome::Recheck),
        };
        // A VM that does not answer says nothing of what jobs are run with.
        if job.spec.vm.is_none() {
            let boot_key = boot_image(&job.spec).map(|image| (image.to_owned(), job.spec.memory_bytes, job.spec.cpus));
            self.shared.adapters.record_outcome(adapter, &exit.outcome, boot_key);
        }
        // However soon it has ended, that it has begun is said before.
        let start_unreported =
            self.shared.engine.state().job(self.id).is_some_and(|job| job.state == JobState::Assigned);
        self.report_all(number, start_unreported.then(started).into_iter().chain([self.final_report(exit)]).collect())
            .await
    }

    /// What is to be said of this end.
    fn final_report(&self, exit: AttemptExit) -> JobReport {
        if exit.outcome == AttemptOutcome::Cancelled && self.has_truncated_archive() {
            let message = "its files are no whole tar archive: in= has ended before the archive's end".to_owned();
            return JobReport::Refused { message, may_retry: false };
        }
        if exit.outcome == AttemptOutcome::Cancelled && !self.is_cancel_requested() {
            // A former life ended it, since it did not say in time that it had begun.
            return JobReport::Lost { message: "its node ended it, not knowing whether it had begun".to_owned() };
        }
        exit_report(exit)
    }

    fn is_cancel_requested(&self) -> bool {
        self.shared.engine.state().job(self.id).is_none_or(|job| job.stop_reason.is_some())
    }

    /// What is to be in its folder has ended in the middle, as when whoever wrote it was killed. tar(1) does not notice it between two files.
    fn has_truncated_archive(&self) -> bool {
        let state = self.shared.engine.state();
        let input = state.job_input(self.id).filter(|input| input.is_closed());
        let is_archive = state.job(self.id).is_some_and(|job| job.spec.input == InputMode::Files);
        is_archive && input.is_some_and(|input| !files::is_complete(&input.chunks_from(0).collect::<Vec<_>>().concat()))
    }

    /// Ends the attempt when that is wanted; returns when it is not wanted here any more.
    async fn forward_cancel(&self, attempt: &dyn Attempt, number: u64) -> Result<(), String> {
        let is_ending = |job: &Arc<Job>| job.stop_reason.is_some();
        let mut cancelled =
            injected(Mutant::JobCancelForgotten) && self.shared.engine.state().job(self.id).is_some_and(is_ending);
        loop {
            let current = self.shared.engine.state().job(self.id).cloned();
            match current.filter(|job| self.shared.is_active_here(job) && job.attempt == number) {
                None => return Ok(()),
                Some(job) if job.stop_reason.is_some() && !cancelled => {
                    attempt.cancel(job.spec.grace_ms).await.map_err(|error| error.to_string())?;
                    cancelled = true;
                }
                Some(_) => {}
            }
            self.changed.notified().await;
        }
    }

    /// Gives it what it is to read, as it comes.
    async fn feed(&self, attempt: &dyn Attempt, number: u64) -> Result<(), String> {
        let mut changes = self.shared.engine.changes();
        let failed = |error: AdapterError| match error {
            // It reads no more, which is its own business.
            AdapterError::Ended | AdapterError::InputClosed(_) => None,
            error => Some(Err(error.to_string())),
        };
        let mut consumed = match attempt.input_accepted().await {
            Ok(consumed) => consumed,
            Err(error) => return failed(error).unwrap_or(Ok(())),
        };
        let consumed_at_start = consumed;
        loop {
            changes.borrow_and_update();
            let state = self.shared.engine.state();
            let Some(input) =
                state.job_input(self.id).filter(|_| state.job(self.id).is_some_and(|job| job.attempt == number))
            else {
                return Ok(());
            };
            let skipped = if injected(Mutant::JobInputAgain) { consumed_at_start } else { 0 };
            let (next, closed) = (input.chunks_from(consumed - skipped).next().map(<[u8]>::to_vec), input.is_closed());
            drop(state);
            let done = match next {
                Some(bytes) => attempt.feed(consumed, &bytes).await.map(|now| consumed = now),
                // It waits for more, so that its command does not begin.
                None if closed && self.has_truncated_archive() => {
                    return attempt.cancel(0).await.or_else(|error| failed(error).unwrap_or(Ok(())));
                }
                None if closed => return attempt.end_input().await.or_else(|error| failed(error).unwrap_or(Ok(()))),
                None => {
                    if changes.changed().await.is_err() {
                        return Ok(());
                    }
                    Ok(())
                }
            };
            if let Err(error) = done {
                return failed(error).unwrap_or(Ok(()));
            }
        }
    }

    /// Reports. A refusal says that the job has gone on without this attempt: it is looked at anew.
    async fn report(&self, attempt: u64, report: JobReport) -> Result<PassOutcome, String> {
        self.report_all(attempt, vec![report]).await
    }

    async fn report_all(&self, attempt: u64, reports: Vec<JobReport>) -> Result<PassOutcome, String> {
        match self.shared.report(self.id, attempt, reports).await {
            Ok(()) => Ok(PassOutcome::Done),
            Err(Refusal { code: Code::Stale | Code::Denied | Code::NotFound, .. }) => Ok(PassOutcome::Recheck),
            Err(refusal) => Err(refusal.to_string()),
        }
    }
}

/// Ends and removes each attempt but this one.
pub(super) async fn remove_attempts(adapters: &AdapterRegistry, job: JobId, keep: Option<u64>) -> Result<(), String> {
    for attempt in adapters.attempts(job.0).into_iter().filter(|attempt| Some(*attempt) != keep) {
        adapters.remove(job.0, attempt).await.map_err(|error| format!("attempt {attempt} of job {job}: {error}"))?;
    }
    Ok(())
}

/// The image that it boots. A process sees its node's own files, and boots nothing.
fn boot_image(spec: &JobSpec) -> Option<&str> {
    spec.image.as_deref().filter(|_| spec.isolation != Isolation::Process)
}

/// What is run: with `in=files` its folder is unpacked first, by the tar(1) of wherever that is.
fn argv_of(spec: &JobSpec) -> Vec<String> {
    let unpack_prefix = ["/bin/sh", "-c", "tar -xof - && exec \"$@\" </dev/null", "sh"].map(str::to_owned);
    let prefix = unpack_prefix.into_iter().filter(|_| spec.input == InputMode::Files);
    prefix.chain(spec.argv.iter().cloned()).collect()
}

fn exit_report(exit: AttemptExit) -> JobReport {
    let how = match exit.outcome {
        AttemptOutcome::Code(code) => ExitKind::Code(code),
        AttemptOutcome::Signal(signal) => ExitKind::Signal(signal),
        AttemptOutcome::TimedOut => ExitKind::TimedOut,
        AttemptOutcome::Cancelled => ExitKind::Ended,
        AttemptOutcome::NotStarted(message) => return JobReport::Refused { message, may_retry: true },
        AttemptOutcome::HostFault(message) => return JobReport::Returned { message },
        AttemptOutcome::Lost(message) => return JobReport::Lost { message },
    };
    JobReport::Ended {
        exit: JobExit {
            how,
            out_of_memory: exit.out_of_memory,
            cpu_ms: exit.cpu_ms,
            memory_peak_bytes: exit.memory_peak_bytes.unwrap_or_default(),
            started_ms: exit.started_ms,
            ended_ms: exit.ended_ms,
            out_bytes: exit.out_bytes,
            err_bytes: exit.err_bytes,
            files_lost: lost_files_message(&exit.files_lost),
        },
    }
}

/// In one line, and not too long for the log: the names of files are in it.
fn lost_files_message(messages: &[String]) -> Option<Arc<str>> {
    let all = messages.join("; ").replace(char::is_control, " ");
    let end = all.floor_char_boundary(LOST_MESSAGE_BYTES_MAX);
    all.get(..end).filter(|text| !text.is_empty()).map(Arc::from)
}
