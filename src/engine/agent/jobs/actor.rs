//! The per-job actor. It starts or adopts the attempt, feeds its input, cancels it on request, reports its exit, and
//! removes obsolete attempts. It can be interrupted at any point and restarted.

use super::egress::{Admission, save_denied};
use super::feed::{feed, initial_timeout_ms};
use super::input::FeedError;
use super::{JobsShared, RunningGuard, environment};
use blixard_engine_adapters::JobEgress;
use blixard_engine_adapters::registry::{AdapterRegistry, StartedAttempt};
use blixard_engine_adapters::{AdapterError, Attempt, AttemptExit, AttemptOutcome, AttemptSpec, Shortage, vm};
use blixard_engine_host::files::is_out_of_descriptors;
use blixard_engine_state::job::spec::VM_JOB_MEMORY_BYTES_MIN;
use blixard_engine_state::{
    ExitKind, InputMode, Isolation, Job, JobExit, JobId, JobLimit, JobReport, JobSpec, JobState, JobSummary,
};
use blixard_guest::container::ContainerConfig;
use blixard_guest::trust;
use blixard_text::{Code, Refusal};
use blixard_util::mutants::{Mutant, injected};
use futures::FutureExt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The longest message about output files that could not be kept.
const LOST_MESSAGE_BYTES_MAX: usize = 1 << 10;

/// The delay before a start is reported. A short attempt then reports its start and exit in one entry, which saves a
/// commit.
const START_REPORT_DELAY: Duration = Duration::from_millis(10);

/// The delay before a pass is repeated while the daemon has no file descriptors left.
const SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);

// The spec is validated against the adapter's limit, so a job that is too small is rejected at submission.
const _: () = assert!(vm::MEMORY_BYTES_MIN == VM_JOB_MEMORY_BYTES_MIN);

/// What to do after the actor finishes a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassOutcome {
    /// Exit, unless the job has a new attempt for this host.
    Done,
    /// The job has moved on from this attempt: run another pass.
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

    /// Runs one pass. A running attempt is not stopped by `stop`.
    pub(super) async fn run(&self, stop: CancellationToken) -> Result<PassOutcome, String> {
        tokio::select! {
            () = stop.cancelled() => Ok(PassOutcome::Done),
            next = self.reconcile_despite_shortage() => next,
        }
    }

    /// Waits out a shortage of file descriptors. It would otherwise use up the actor's restarts in a fraction of a
    /// second, and a healthy attempt would be killed and reported lost.
    async fn reconcile_despite_shortage(&self) -> Result<PassOutcome, String> {
        loop {
            match self.reconcile().await {
                Err(error) if is_out_of_descriptors() => {
                    blixard_util::warn!(job = %self.id, error, "out of file descriptors; retrying");
                }
                outcome => return outcome,
            }
            tokio::time::sleep(SHORTAGE_RETRY_DELAY).await;
        }
    }

    async fn reconcile(&self) -> Result<PassOutcome, String> {
        let state = self.shared.engine.state();
        let (summary, resident) = (state.jobs.summary(self.id), state.jobs.get(self.id).cloned());
        drop(state);
        self.keep_output_of(summary.map_or(0..0, JobSummary::earlier_attempts)).await?;
        remove_attempts(&self.shared.adapters, self.id, self.shared.attempt_to_keep(summary)).await?;
        match (summary, resident) {
            (Some(summary), Some(job)) if self.shared.is_active_here(summary) => self.run_attempt(&job).await,
            (Some(summary), job) if self.shared.is_lost_here(summary) => {
                // An evicted job's own grace period is in the archive, which must not delay this.
                let grace_ms = job.map_or_else(|| JobSpec::default().grace_ms, |job| job.spec.grace_ms);
                self.stop_lost_attempt(summary.attempt, grace_ms).await
            }
            _ => Ok(PassOutcome::Done),
        }
    }

    /// Saves the output of these attempts, and removes the saved output of all others.
    async fn keep_output_of(&self, earlier: Range<u64>) -> Result<(), String> {
        let adapters = &self.shared.adapters;
        for attempt in adapters.attempts(self.id.0).into_iter().filter(|attempt| earlier.contains(attempt)) {
            // The next attempt matters more than this output.
            if let Err(error) = adapters.save_output(self.id.0, attempt).await {
                blixard_util::warn!(job = %self.id, attempt, %error, "cannot keep the output of an earlier attempt");
            }
        }
        adapters.remove_saved_output(self.id.0, &earlier).map_err(|error| error.to_string())
    }

    /// Stops an attempt that was declared lost, and keeps its output.
    async fn stop_lost_attempt(&self, number: u64, grace_ms: u64) -> Result<PassOutcome, String> {
        if injected(Mutant::JobGoesOn) {
            return Ok(PassOutcome::Done);
        }
        let attempt = match self.shared.adapters.adopt(self.id.0, number).await {
            Ok(Some(launched)) => launched.attempt,
            Ok(None) | Err(AdapterError::Unavailable(_)) => return Ok(PassOutcome::Done),
            Err(error) => return Err(error.to_string()),
        };
        attempt.cancel(grace_ms).await.map_err(|error| error.to_string())?;
        tokio::select! {
            exit = attempt.ended() => exit.map(|_exit| PassOutcome::Done).map_err(|error| error.to_string()),
            () = self.changed.notified() => Ok(PassOutcome::Recheck),
        }
    }

    async fn run_attempt(&self, job: &Job) -> Result<PassOutcome, String> {
        let adapters = &self.shared.adapters;
        let found = match adapters.adopt(self.id.0, job.attempt).await {
            // The adapter that started the attempt is no longer available.
            Err(AdapterError::Unavailable(reason)) => {
                return self
                    .report(job.attempt, JobReport::Lost { message: format!("it is unreachable: {reason}") })
                    .await;
            }
            found => found.map_err(|error| error.to_string())?,
        };
        if found.is_some() && job.state == JobState::Assigned && injected(Mutant::JobStartedAgain) {
            remove_attempts(adapters, self.id, None).await?;
            return self.start(job).await;
        }
        match (found, job.state) {
            (Some(launched), _) => tokio::select! {
                biased;
                outcome = self.supervise(&launched, job) => outcome,
                never = Admission::resume(&self.shared, job, &*launched.attempt) => never,
            },
            (None, JobState::Assigned) => {
                // A previous run may have died between writing the record and spawning the process. Nothing ran, but
                // the record would block the start.
                remove_attempts(adapters, self.id, None).await?;
                self.start(job).await
            }
            (None, _) => {
                let message = "no trace of it is left on its node".to_owned();
                self.report(job.attempt, JobReport::Lost { message }).await
            }
        }
    }

    async fn start(&self, job: &Job) -> Result<PassOutcome, String> {
        let refused = |message: String, may_retry| JobReport::Refused { message, may_retry };
        let variables = environment::variables(&self.shared, job).await;
        let container = environment::await_container(&self.shared, job).await;
        // The job may have been cancelled or moved during those waits, or while the adapter was searching for it.
        let current = self.shared.engine.state().jobs.get(self.id).cloned();
        let Some(job) = current.filter(|now| self.shared.is_active_here(now.summary()) && now.attempt == job.attempt)
        else {
            return Ok(PassOutcome::Recheck);
        };
        let job = &*job;
        if job.stop_reason.is_some() {
            return self.report(job.attempt, refused("it was cancelled before it started".to_owned(), true)).await;
        }
        let started = async {
            let variables = variables?;
            let (admission, egress) = Admission::for_start(&self.shared, job).await?.unzip();
            let attempt_spec =
                self.attempt_spec(job, variables, container?, egress).await.map_err(AdapterError::Failed)?;
            let candidates = self.shared.engine.state().adapters_on(self.shared.node, &job.spec);
            Ok((self.shared.adapters.start(&candidates, attempt_spec).await?, admission))
        };
        match started.await {
            Ok((launched, _admission)) => self.supervise(&launched, job).await,
            Err(error) => {
                // The attempt may have started. Record that first, so that a restarted daemon that finds no trace of it
                // does not start it again.
                if matches!(error, AdapterError::Indeterminate(_)) {
                    let launched = JobReport::Started { pid: 0, adapter: String::new() };
                    if self.report(job.attempt, launched).await? == PassOutcome::Recheck {
                        return Ok(PassOutcome::Recheck);
                    }
                }
                let cleared = remove_attempts(&self.shared.adapters, self.id, None).await;
                cleared.map_err(|cleanup_error| format!("{error}; cleanup also failed: {cleanup_error}"))?;
                let report = match error {
                    AdapterError::Refused(message) => refused(message, false),
                    error @ AdapterError::Indeterminate(_) => JobReport::Lost { message: error.to_string() },
                    error => JobReport::Returned { message: error.to_string() },
                };
                self.report(job.attempt, report).await
            }
        }
    }

    /// Builds the attempt spec for the adapter.
    async fn attempt_spec(
        &self,
        job: &Job,
        variables: environment::Variables,
        container: Option<(PathBuf, ContainerConfig)>,
        egress: Option<JobEgress>,
    ) -> Result<AttemptSpec, String> {
        let spec = &job.spec;
        let (container, config) = container.unzip();
        let boot = match &spec.image {
            _ if spec.isolation == Isolation::Process => None,
            Some(_) if container.is_some() => Some(environment::container_kernel(&self.shared, spec).await),
            Some(image) => Some(self.shared.images.read(image).await),
            None => None,
        };
        let mut env = config.as_ref().map(ContainerConfig::variables).unwrap_or_default();
        if egress.as_ref().is_some_and(|egress| !egress.authorities.is_empty()) {
            // The image's own bundle lacks the gateway's authorities.
            env.retain(|(name, _)| !trust::is_variable(name));
        }
        env.extend(variables.env);
        env.extend(config.as_ref().and_then(|image| environment::workdir_variable(spec, image)));
        Ok(AttemptSpec {
            job: self.id.0,
            attempt: job.attempt,
            index: job.index,
            scheduled_ms: job.run_for_ms,
            argv: environment::argv(spec, config.as_ref()),
            env,
            secrets: variables.secrets,
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: spec.disk_bytes,
            network: spec.network,
            timeout_ms: initial_timeout_ms(spec),
            grace_ms: spec.grace_ms,
            output_bytes_max: spec.output_bytes,
            input: spec.input != InputMode::None,
            boot: boot.transpose().map_err(|error| error.to_string())?,
            container,
            has_tree: spec.has_tree(),
            egress,
            shared_vm_dir: spec.vm.and_then(|vm| self.shared.run_dir(vm)),
            run_dir: PathBuf::new(),
        })
    }

    /// Supervises the attempt until it exits. The start is reported while it runs, or together with the exit.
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
        let input_failure = OnceLock::new();
        let feeding = async {
            if job.spec.input != InputMode::None {
                self.feed(attempt, job, &input_failure).await?;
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
        save_denied(&self.shared, job).await;
        // An unresponsive VM is no evidence about the adapter's health.
        if job.spec.vm.is_none() {
            let boot_key = job
                .spec
                .image
                .as_deref()
                .filter(|_| job.spec.isolation != Isolation::Process)
                .map(|image| (image.to_owned(), job.spec.memory_bytes, job.spec.cpus));
            self.shared.adapters.record_outcome(adapter, &exit.outcome, boot_key);
        }
        // The start is always reported before the exit, however short the run.
        let start_unreported =
            self.shared.engine.state().jobs.get(self.id).is_some_and(|job| job.state == JobState::Assigned);
        let last = self.final_report(&job.spec, exit, input_failure.get());
        self.report_all(number, start_unreported.then(started).into_iter().chain([last]).collect()).await
    }

    fn final_report(&self, spec: &JobSpec, exit: AttemptExit, input_failure: Option<&JobReport>) -> JobReport {
        if let Some(report) = input_failure.filter(|_| exit.outcome == AttemptOutcome::Cancelled) {
            return report.clone();
        }
        if exit.outcome == AttemptOutcome::Cancelled && !self.is_cancel_requested() {
            // A previous run cancelled it, because it did not confirm its start in time.
            return JobReport::Lost { message: "its node killed it, not knowing whether it had started".to_owned() };
        }
        // A node of the last release could not read the limit.
        let limit = reached_limit(spec, &exit).filter(|_| self.shared.engine.state().rules().has_safe_job_defaults());
        exit_report(exit, limit)
    }

    fn is_cancel_requested(&self) -> bool {
        self.shared.engine.state().jobs.get(self.id).is_none_or(|job| job.stop_reason.is_some())
    }

    /// Cancels the attempt on request. Returns when it is no longer the job's active attempt on this node.
    async fn forward_cancel(&self, attempt: &dyn Attempt, number: u64) -> Result<(), String> {
        let is_ending = |job: &Arc<Job>| job.stop_reason.is_some();
        let mut cancelled =
            injected(Mutant::JobCancelForgotten) && self.shared.engine.state().jobs.get(self.id).is_some_and(is_ending);
        loop {
            let current = self.shared.engine.state().jobs.get(self.id).cloned();
            match current.filter(|job| self.shared.is_active_here(job.summary()) && job.attempt == number) {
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

    /// Feeds the job's input to the attempt. If the input is at fault, kills the attempt and keeps the report for that.
    async fn feed(&self, attempt: &dyn Attempt, job: &Job, failure: &OnceLock<JobReport>) -> Result<(), String> {
        let kill = |message, may_retry| {
            failure.get_or_init(|| JobReport::Refused { message, may_retry });
            // The input stays open, so that the job does not take a part of it for the whole.
            attempt.cancel(0)
        };
        let fed = match feed(&self.shared, job, attempt).await {
            Ok(()) | Err(FeedError::Obsolete) => Ok(()),
            Err(FeedError::Adapter(error)) => Err(error),
            Err(FeedError::Invalid(message)) => kill(message, false).await,
            Err(FeedError::Unavailable(message)) => kill(message, true).await,
        };
        match fed {
            // A job is free to stop reading its input.
            Ok(()) | Err(AdapterError::Ended | AdapterError::InputClosed(_)) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Submits a report. A rejection means that the job has moved on from this attempt, and needs another pass.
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

/// Kills and removes every attempt except `keep`.
pub(super) async fn remove_attempts(adapters: &AdapterRegistry, job: JobId, keep: Option<u64>) -> Result<(), String> {
    for attempt in adapters.attempts(job.0).into_iter().filter(|attempt| Some(*attempt) != keep) {
        adapters.remove(job.0, attempt).await.map_err(|error| format!("attempt {attempt} of job {job}: {error}"))?;
    }
    Ok(())
}

/// The first limit that has killed or cut something, apart from an `output=` that the user has chosen.
fn reached_limit(spec: &JobSpec, exit: &AttemptExit) -> Option<JobLimit> {
    if exit.out_of_memory {
        return Some(JobLimit::Memory);
    }
    match exit.shortage {
        Some(Shortage::WorkDir) => return Some(JobLimit::WorkDir),
        Some(Shortage::TempDir) => return Some(JobLimit::TempDir),
        Some(Shortage::Saving) => return Some(JobLimit::Saving),
        None => {}
    }
    for (is_cut, bytes) in [(exit.out_truncated, exit.out_bytes), (exit.err_truncated, exit.err_bytes)] {
        // Only a full disk of the host cuts output below its limit.
        if is_cut && bytes <= spec.output_bytes {
            return Some(JobLimit::Saving);
        }
        if is_cut && !spec.has_own_output_limit() {
            return Some(JobLimit::Output);
        }
    }
    None
}

fn exit_report(exit: AttemptExit, limit: Option<JobLimit>) -> JobReport {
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
            leftover_processes: exit.leftover_processes,
            oom_kills: exit.oom_kills,
            limit,
        },
    }
}

/// Joins the messages into one line, truncated for the log because they contain file names.
fn lost_files_message(messages: &[String]) -> Option<Arc<str>> {
    let all = messages.join("; ").replace(char::is_control, " ");
    let end = all.floor_char_boundary(LOST_MESSAGE_BYTES_MAX);
    all.get(..end).filter(|text| !text.is_empty()).map(Arc::from)
}
