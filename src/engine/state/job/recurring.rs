//! Recurring jobs. Each scheduled run is created exactly once, however many nodes report that it is due.

use super::admission::{check_job_environment, new_job_id};
use super::lifecycle::store_job;
use crate::rules::{RULES_RISKS, Rules};
use crate::schedule::{CATCH_UP_RUNS_MAX, DueRuns};
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::{
    AccessTarget, EventKind, InputMode, Job, JobId, JobRequest, JobSpec, JobState, Jobs, Permission, Reply,
    RunProgress, State, frozen_messages,
};
use blixard_text::{Code, Refusal};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;
use thin_vec::ThinVec;

/// How soon to retry a schedule whose queue or owner's quota was full.
const FULL_RETRY_DELAY_MS: u64 = 30_000;

impl JobSpec {
    /// `Command::since` cannot decide this, because older logs have such requests and refused them with EINVAL.
    pub(super) fn check_schedule_request(&self, rules: Rules) -> Result<(), Refusal> {
        if self.schedule.is_some() && self.input == InputMode::Files && !rules.awaits_job_files() {
            return Err(Refusal::invalid(format!(
                "invalid every=: a schedule takes no files until every node is upgraded (rules {RULES_RISKS})"
            )));
        }
        Ok(())
    }
}

impl Job {
    /// When the job's schedule must next be checked.
    pub(super) fn scheduled_ms(&self) -> Option<u64> {
        if self.state.is_final() || self.awaits_files {
            return None;
        }
        self.runs.as_ref()?.next_ms
    }

    /// When the next run will be created. The next check may be earlier: one is due at once after a schedule is
    /// created, retried or restored, and after a run ends. Not for `apply`, because it evaluates cron expressions.
    pub fn next_run_ms(&self) -> Option<u64> {
        let check_ms = self.scheduled_ms()?;
        let due_ms = self.spec.schedule.as_ref()?.next_after(self.runs.as_ref()?.done_ms)?;
        Some(due_ms.max(check_ms))
    }
}

impl State {
    /// The job's version, and the runs of its schedule that are due at `now_ms`.
    pub fn runs_due(&self, id: JobId, now_ms: u64) -> Option<(u64, DueRuns)> {
        let job = self.jobs.get(id)?;
        let (schedule, runs) = (job.spec.schedule.as_ref()?, job.runs.as_ref()?);
        // Create only as many as there is room for; the rest follow later.
        let fits = |count: &usize| self.has_room_for_runs(job, *count as u64);
        let capacity = (1..=CATCH_UP_RUNS_MAX).take_while(fits).count();
        Some((job.version, schedule.due(runs.done_ms, now_ms, self.jobs.is_last_run_unfinished(runs), capacity.max(1))))
    }

    /// True if the queue and the owner's quota admit `count` more runs of this recurring job.
    fn has_room_for_runs(&self, job: &Job, count: u64) -> bool {
        self.queues.ready().check_admission(&job.spec.queue, &job.owner, count).is_ok()
            && self.check_may_queue(&job.owner, &job.spec, count).is_ok()
    }

    /// The unfinished run that is delaying a due run of this recurring job.
    pub fn blocking_run(&self, job: &Job) -> Option<JobId> {
        let schedule = job.spec.schedule.as_ref().filter(|schedule| schedule.forbids_overlap())?;
        let runs = job.runs.as_ref().filter(|runs| self.jobs.is_last_run_unfinished(runs))?;
        schedule.next_after(runs.done_ms).filter(|due| *due <= self.wall_ms())?;
        runs.last
    }
}

impl Jobs {
    /// True if the most recent run has not finished.
    fn is_last_run_unfinished(&self, runs: &RunProgress) -> bool {
        let last = runs.last.and_then(|last| self.get(last)).filter(|_| !injected(Mutant::RunOverlap));
        last.is_some_and(|last| !last.state.is_final())
    }
}

/// Stores a new recurring job. It is due for a check at once, which computes the time of the first run.
pub(super) fn create_recurring_job(tx: &mut Transaction<'_>, mut job: Job, request: &JobRequest) {
    let done_ms = tx.state.wall_ms();
    let spec = JobSpec { argv: ThinVec::new(), env: ThinVec::new(), ..request.spec.clone() };
    let request = Arc::new(JobRequest { spec, ..request.clone() });
    job.runs = Some(Arc::new(RunProgress { done_ms, next_ms: Some(done_ms), request, ..RunProgress::default() }));
    debug_assert_eq!(job.state, JobState::Pending);
    store_job(tx, job, EventKind::Created);
}

pub(crate) fn create_due_runs(
    tx: &mut Transaction<'_>,
    id: JobId,
    version: u64,
    runs_ms: &[u64],
    (done_ms, next_ms): (u64, Option<u64>),
) -> Result<Reply, Refusal> {
    let is_same_version = |job: &Job| job.version == version || injected(Mutant::RunTwice);
    let is_current = |job: &&Arc<Job>| !job.state.is_final() && !job.awaits_files && is_same_version(job);
    let Some(job) = tx.state.jobs.get(id).filter(is_current).cloned() else { return Ok(Reply::Unchanged) };
    let Some(runs) = &job.runs else { return Ok(Reply::Unchanged) };
    let from_ms = runs.done_ms;
    if runs_ms.len() > CATCH_UP_RUNS_MAX || next_ms.is_some_and(|next| next < done_ms) {
        return Err(Refusal::invalid(format!(
            "invalid runs for job {id}: there are too many, or the times are out of order"
        )));
    }
    // Another node has already reported these runs, or the submitter's clock is ahead of cluster time.
    if done_ms < from_ms || done_ms > tx.state.wall_ms() {
        return Ok(Reply::Unchanged);
    }
    let mut runs = RunProgress { done_ms, next_ms, ..RunProgress::clone(runs) };
    if (runs_ms.len(), done_ms, next_ms) == (0, from_ms, job.scheduled_ms()) {
        return Ok(Reply::Unchanged);
    }
    // The queue or the quota has filled up since the submitter checked. The next check will request fewer runs.
    let count = runs_ms.len() as u64;
    if count > 1 && !tx.state.has_room_for_runs(&job, count) {
        return Ok(Reply::Unchanged);
    }
    let (mut event, mut error) = (EventKind::Set, job.error.clone());
    let created_before = runs.created;
    for for_ms in runs_ms {
        match create_run(tx, &job, &runs.request, *for_ms) {
            // A temporary failure: the runs stay due until the retry, or are missed according to `missed=`.
            Err(refusal)
                if matches!(refusal.code, Code::NoSpace | Code::OverQuota) && runs.created == created_before =>
            {
                let retry_ms = tx.state.wall_ms().saturating_add(FULL_RETRY_DELAY_MS);
                let sooner = next_ms.filter(|next| *next > tx.state.wall_ms() && *next < retry_ms);
                (runs.done_ms, runs.next_ms) = (from_ms, Some(sooner.unwrap_or(retry_ms)));
                let new_error = Some(truncate_message(&frozen_messages::run_delayed(&refusal), ERROR_BYTES_MAX));
                // Report the problem once, not on every retry.
                event = if error == new_error { EventKind::Set } else { EventKind::trouble(&refusal.message) };
                error = new_error;
                break;
            }
            Ok(run) => {
                (runs.last, runs.created) = (Some(run), runs.created.saturating_add(1));
                error = None;
            }
            Err(refusal) => {
                event = EventKind::trouble(&refusal.message);
                error =
                    Some(truncate_message(&format!("it failed to create a run: {}", refusal.message), ERROR_BYTES_MAX));
            }
        }
    }
    store_job(tx, Job { runs: Some(Arc::new(runs)), error, ..Job::clone(&job) }, event);
    Ok(Reply::Done)
}

/// Creates one run, routed by the current rules.
fn create_run(tx: &mut Transaction<'_>, parent: &Job, request: &JobRequest, for_ms: u64) -> Result<JobId, Refusal> {
    let route = tx.state.routes.route(&request.route_query(&parent.owner, tx.rules())).into_result()?;
    let (argv, env) = (parent.spec.argv.clone(), parent.spec.env.clone());
    let spec = JobSpec { argv, env, schedule: None, at_ms: None, ..request.routed(&route) };
    spec.check()?;
    check_job_environment(tx, &spec)?;
    tx.state.check_may_queue(&parent.owner, &spec, 1)?;
    tx.state.jobs.check_quota(&parent.owner, &spec)?;
    let may = |about, permission| tx.state.may(&parent.owner, about, permission);
    let may_use_vm = spec.vm.is_none_or(|vm| may(AccessTarget::Vm(vm), Permission::Control));
    if !(may(AccessTarget::Cluster, Permission::Create) && may_use_vm) {
        let message =
            format!("no permission: the schedule's owner '{}' is no longer allowed to create this job", parent.owner);
        return Err(Refusal::denied(message));
    }
    let id = new_job_id(tx, &spec.queue, &parent.owner)?;
    let rule = route.rule.map(Arc::new);
    let run = Job::new(id, spec, rule, &parent.owner, 0, tx.cx.now);
    let run = Job { run_of: Some(parent.id), run_for_ms: Some(for_ms), ..run };
    store_job(tx, run, EventKind::Created);
    Ok(id)
}
