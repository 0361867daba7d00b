//! Jobs that are made again and again: what a schedule makes, once, whoever says that it is time.

use super::schedule::{Due, MADE_UP_MAX};
use super::{Job, JobChange, Runs};
use crate::engine::state::apply::Work;
use crate::engine::state::event::bounded;
use crate::engine::state::vm::ERROR_BYTES_MAX;
use crate::engine::state::{About, JobAsk, JobId, JobSpec, JobState, Operation, Reply, State, What};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, planted};
use std::sync::Arc;
use thin_vec::ThinVec;

/// How soon a schedule is looked at again whose queue, or whose user's share, was full, in milliseconds.
const FULL_AGAIN_MS: u64 = 30_000;

impl State {
    /// When the schedules are due, in milliseconds of the cluster's time, and of which jobs; the first comes first.
    pub fn scheduled(&self) -> impl Iterator<Item = (u64, JobId)> {
        self.jobs.scheduled.iter().copied()
    }

    /// What the schedule of a job makes, if it is that time; with the job's version.
    pub fn runs_due(&self, id: JobId, now_ms: u64) -> Option<(u64, Due)> {
        let job = self.job(id)?;
        let (schedule, runs) = (job.spec.schedule.as_ref()?, job.runs.as_ref()?);
        // No more at once than there is room for, and the others when there is some again.
        let fits = |count: &usize| self.jobs.queue.room(&job.spec.queue, &job.owner, *count as u64).is_ok();
        let most = (1..=MADE_UP_MAX).take_while(fits).count();
        Some((job.version, schedule.due(runs.done_ms, now_ms, self.last_runs(runs), most.max(1))))
    }

    /// Is the last one that was made not over?
    fn last_runs(&self, runs: &Runs) -> bool {
        let last = runs.last.and_then(|last| self.job(last)).filter(|_| !planted(Mutant::RunOverlap));
        last.is_some_and(|last| !last.state.is_final())
    }

    /// The run that holds back one that is due of this job's schedule.
    pub fn held_by(&self, job: &Job) -> Option<JobId> {
        let schedule = job.spec.schedule.as_ref().filter(|schedule| schedule.is_one_by_one())?;
        let runs = job.runs.as_ref().filter(|runs| self.last_runs(runs))?;
        schedule.next_after(runs.done_ms).filter(|due| *due <= self.now.millis())?;
        runs.last
    }
}

impl Job {
    /// When its schedule is to be looked at.
    pub(crate) fn scheduled_ms(&self) -> Option<u64> {
        self.runs.as_ref().filter(|_| !self.state.is_final()).and_then(|runs| runs.next_ms)
    }
}

impl Work<'_> {
    pub(crate) fn job_runs(
        &mut self,
        id: JobId,
        version: u64,
        runs_ms: &[u64],
        (done_ms, next_ms): (u64, Option<u64>),
    ) -> Result<Reply, Refusal> {
        let is_same = |job: &Job| job.version == version || planted(Mutant::RunTwice);
        let as_seen = |job: &&Arc<Job>| !job.state.is_final() && is_same(job);
        let Some(job) = self.state.job(id).filter(as_seen).cloned() else { return Ok(Reply::Unchanged) };
        let Some(runs) = &job.runs else { return Ok(Reply::Unchanged) };
        let from_ms = runs.done_ms;
        if runs_ms.len() > MADE_UP_MAX || next_ms.is_some_and(|next| next < done_ms) {
            return Err(Refusal::invalid(format!("invalid runs of job {id}: there are too many, or time goes back")));
        }
        // Another one has told of them already, or its clock is ahead of the cluster's.
        if done_ms < from_ms || done_ms > self.state.now.millis() {
            return Ok(Reply::Unchanged);
        }
        let mut runs = Runs { done_ms, next_ms, ..Runs::clone(runs) };
        if (runs_ms.len(), done_ms, next_ms) == (0, from_ms, job.scheduled_ms()) {
            return Ok(Reply::Unchanged);
        }
        // Others have taken the room meanwhile: whoever looks again asks for fewer.
        let count = runs_ms.len() as u64;
        if count > 1 && self.state.jobs.queue.room(&job.spec.queue, &job.owner, count).is_err() {
            return Ok(Reply::Unchanged);
        }
        let (mut what, mut error) = (What::Set, job.error.clone());
        let made_before = runs.made;
        for for_ms in runs_ms {
            match self.make_run(&job, &runs.ask, *for_ms) {
                // It passes: what was due is due until then, or missed as `missed=` says.
                Err(refusal) if refusal.code == Code::NoSpace && runs.made == made_before => {
                    let again_ms = self.state.now.millis().saturating_add(FULL_AGAIN_MS);
                    let sooner = next_ms.filter(|next| *next > self.state.now.millis() && *next < again_ms);
                    (runs.done_ms, runs.next_ms) = (from_ms, Some(sooner.unwrap_or(again_ms)));
                    let why = Some(bounded(&format!("it can't make a job yet: {}", refusal.sentence), ERROR_BYTES_MAX));
                    // Said once, however often it is looked.
                    what = if error == why { What::Set } else { What::trouble(&refusal.sentence) };
                    error = why;
                    break;
                }
                Ok(made) => {
                    (runs.last, runs.made) = (Some(made), runs.made.saturating_add(1));
                    error = None;
                }
                Err(refusal) => {
                    what = What::trouble(&refusal.sentence);
                    error = Some(bounded(&format!("it could not make a job: {}", refusal.sentence), ERROR_BYTES_MAX));
                }
            }
        }
        self.put_job(Job { runs: Some(Arc::new(runs)), error, ..Job::clone(&job) }, what);
        Ok(Reply::Done)
    }

    /// By the rules that hold now.
    fn make_run(&mut self, of: &Job, ask: &JobAsk, for_ms: u64) -> Result<JobId, Refusal> {
        let route = self.state.routes.route(&ask.question(&of.owner)).accepted()?;
        let (argv, env) = (of.spec.argv.clone(), of.spec.env.clone());
        let spec = JobSpec { argv, env, schedule: None, at_ms: None, ..ask.routed(&route) };
        spec.check()?;
        self.check_place(&spec)?;
        self.check_share(&of.owner, &spec)?;
        let may = |about, operation| self.state.may(&of.owner, about, operation);
        let uses_vm = spec.vm.is_none_or(|vm| may(About::Vm(vm), Operation::Control));
        if !(may(About::Cluster, Operation::Create) && uses_vm) {
            let sentence =
                format!("no permission: user '{}', whose schedule it is, may not do this any more", of.owner);
            return Err(Refusal::denied(sentence));
        }
        let id = self.new_job_id(&spec.queue, &of.owner)?;
        let rule = route.rule.map(Arc::new);
        let made = Job::new(id, spec, rule, &of.owner, 0, self.state.now);
        let made = Job { run_of: Some(of.id), run_for_ms: Some(for_ms), ..made };
        self.put_job(made, What::Created);
        Ok(id)
    }

    /// The end of what a schedule has made: what it held back may come now.
    pub(super) fn run_has_ended(&mut self, ended: &Job) {
        let now_ms = self.state.now.millis();
        let Some(of) = ended.run_of.and_then(|of| self.state.job(of)).cloned() else { return };
        let Some(runs) = of.runs.as_ref().filter(|runs| runs.last == Some(ended.id)) else { return };
        // It is looked at again now; whoever does finds out whether something was held back.
        let next_ms = Some(runs.next_ms.map_or(now_ms, |next| next.min(now_ms)));
        let runs = Runs { next_ms, ..Runs::clone(runs) };
        self.carry_out_job(Job { runs: Some(Arc::new(runs)), ..Job::clone(&of) }, JobChange::Now(What::Set));
    }

    /// One with a schedule. When it is due first, whoever looks at it next says: that is due now.
    pub(crate) fn schedule(&mut self, mut job: Job, ask: &JobAsk) {
        let done_ms = self.state.now.millis();
        let spec = JobSpec { argv: Box::default(), env: ThinVec::new(), ..ask.spec.clone() };
        let ask = Arc::new(JobAsk { spec, ..ask.clone() });
        job.runs = Some(Arc::new(Runs { done_ms, next_ms: Some(done_ms), ask, ..Runs::default() }));
        debug_assert_eq!(job.state, JobState::Pending);
        self.put_job(job, What::Created);
    }
}
