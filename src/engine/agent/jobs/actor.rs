//! One job: begins its attempt here or takes it back, gives it what it is to read, ends it when it is told to, says how it ended, and
//! clears up what is no more wanted of it. It can be cut off at any point and begun again.

use super::{Running, Shared, files};
use crate::engine::adapters::registry::{Begun, Registry};
use crate::engine::adapters::{AdapterError, Attempt, Exit, How, Order, vm};
use crate::engine::state::job::spec::MACHINE_MEMORY_BYTES_MIN;
use crate::engine::state::{ExitHow, Input, Isolation, Job, JobExit, JobId, JobReport, JobSpec, JobState};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, planted};
use futures::FutureExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The longest that is said of files which could not be kept, in bytes.
const LOST_BYTES_MAX: usize = 1 << 10;

/// That an attempt has begun is told so long after: of one that is over by then one entry tells both, and a commit is spared.
const BEGIN_TOLD_AFTER: Duration = Duration::from_millis(10);

// What would be refused here is refused when it is asked for.
const _: () = assert!(vm::MEMORY_BYTES_MIN == MACHINE_MEMORY_BYTES_MIN);

/// What an actor that has done its work is to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing, unless its job has one for this host again.
    Rest,
    /// The job has gone on without the attempt that was here.
    LookAgain,
}

pub(super) struct Actor {
    shared: Arc<Shared>,
    id: JobId,
    changed: Arc<Notify>,
}

impl Actor {
    pub(super) fn new(shared: Arc<Shared>, id: JobId, changed: Arc<Notify>) -> Actor {
        Actor { shared, id, changed }
    }

    /// Until nothing is to be done here, or something else is; an attempt that runs goes on beyond `stop`.
    pub(super) async fn run(&self, stop: CancellationToken) -> Result<Next, String> {
        tokio::select! {
            () = stop.cancelled() => Ok(Next::Rest),
            next = self.work() => next,
        }
    }

    async fn work(&self) -> Result<Next, String> {
        let state = self.shared.engine.state();
        let job = state.job(self.id).cloned();
        let stays = self.shared.stays(job.as_ref());
        drop(state);
        clear(&self.shared.adapters, self.id, stays).await?;
        match job {
            Some(job) if self.shared.is_active_here(&job) => self.attempt(&job).await,
            Some(job) if self.shared.is_given_up_here(&job) => self.end(&job).await,
            _ => Ok(Next::Rest),
        }
    }

    /// Its attempt here was given up for lost: it ends, and what it has printed stays.
    async fn end(&self, job: &Job) -> Result<Next, String> {
        if planted(Mutant::JobGoesOn) {
            return Ok(Next::Rest);
        }
        let attempt = match self.shared.adapters.adopt(self.id.0, job.attempt).await {
            Ok(Some(begun)) => begun.attempt,
            Ok(None) | Err(AdapterError::Unavailable(_)) => return Ok(Next::Rest),
            Err(error) => return Err(error.to_string()),
        };
        attempt.cancel(job.spec.grace_ms).await.map_err(|error| error.to_string())?;
        tokio::select! {
            exit = attempt.ended() => exit.map(|_exit| Next::Rest).map_err(|error| error.to_string()),
            () = self.changed.notified() => Ok(Next::LookAgain),
        }
    }

    async fn attempt(&self, job: &Job) -> Result<Next, String> {
        let adapters = &self.shared.adapters;
        let found = match adapters.adopt(self.id.0, job.attempt).await {
            // This host could run it when it got it, and can't look after it any more.
            Err(AdapterError::Unavailable(why)) => {
                return self.say(job.attempt, JobReport::Lost { sentence: format!("it is out of reach: {why}") }).await;
            }
            found => found.map_err(|error| error.to_string())?,
        };
        if found.is_some() && job.state == JobState::Assigned && planted(Mutant::JobBegunAgain) {
            clear(adapters, self.id, None).await?;
            return self.begin(job).await;
        }
        match (found, job.state) {
            (Some(begun), _) => self.watch(&begun, job).await,
            (None, JobState::Assigned) => {
                // A former life may have been cut off between what it wrote down and the process: nothing has run, and it is in the way.
                clear(adapters, self.id, None).await?;
                self.begin(job).await
            }
            (None, _) => {
                let sentence = "nothing is left of it on its node".to_owned();
                self.say(job.attempt, JobReport::Lost { sentence }).await
            }
        }
    }

    async fn begin(&self, job: &Job) -> Result<Next, String> {
        let refused = |sentence: String, may_retry| JobReport::Refused { sentence, may_retry };
        // It may have been told to end, or be elsewhere, while the adapter looked.
        let wanted = self.shared.engine.state().job(self.id).cloned();
        let Some(job) = wanted.filter(|now| self.shared.is_active_here(now) && now.attempt == job.attempt) else {
            return Ok(Next::LookAgain);
        };
        let job = &*job;
        if job.ending.is_some() {
            return self.say(job.attempt, refused("it was told to end before it had begun".to_owned(), true)).await;
        }
        let started = match self.order(job).await {
            Ok(order) => {
                let among = self.shared.engine.state().adapters_on(self.shared.node, &job.spec);
                self.shared.adapters.start(&among, order).await
            }
            Err(why) => Err(AdapterError::Failed(why)),
        };
        match started {
            Ok(begun) => self.watch(&begun, job).await,
            Err(error) => {
                // It may have begun: whoever finds nothing of it, after an end of this process, must not begin it.
                if matches!(error, AdapterError::Unsure(_)) {
                    let begun = JobReport::Started { pid: 0, adapter: String::new() };
                    if self.say(job.attempt, begun).await? == Next::LookAgain {
                        return Ok(Next::LookAgain);
                    }
                }
                let cleared = clear(&self.shared.adapters, self.id, None).await;
                cleared.map_err(|left| format!("{error}; and then: {left}"))?;
                let report = match error {
                    AdapterError::Refused(sentence) => refused(sentence, false),
                    error @ AdapterError::Unsure(_) => JobReport::Lost { sentence: error.to_string() },
                    error => JobReport::Returned { sentence: error.to_string() },
                };
                self.say(job.attempt, report).await
            }
        }
    }

    /// The error is a sentence.
    async fn order(&self, job: &Job) -> Result<Order, String> {
        let spec = &job.spec;
        let boot = match boots(spec) {
            Some(image) => Some(self.shared.images.read(image).await.map_err(|error| error.to_string())?),
            None => None,
        };
        Ok(Order {
            job: self.id.0,
            attempt: job.attempt,
            index: job.index,
            run_for_ms: job.run_for_ms,
            argv: argv_of(spec),
            env: spec.env.to_vec(),
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: spec.disk_bytes,
            network: spec.network,
            timeout_ms: spec.timeout_ms,
            grace_ms: spec.grace_ms,
            output_bytes_max: spec.output_bytes,
            input: spec.input != Input::None,
            boot,
            visits: spec.vm.and_then(|vm| self.shared.run_dir(vm)),
            run_dir: PathBuf::new(),
        })
    }

    /// From its begin to its end. That it runs is told while it does, or with its end.
    async fn watch(&self, Begun { attempt, adapter }: &Begun, job: &Job) -> Result<Next, String> {
        let (attempt, number) = (&**attempt, job.attempt);
        let _running = Running::new(&self.shared, self.id, number);
        let started = || JobReport::Started { pid: attempt.pid().unwrap_or_default(), adapter: adapter.clone() };
        let begun = async {
            if job.state == JobState::Assigned {
                tokio::time::sleep(BEGIN_TOLD_AFTER).await;
                self.say(number, started()).await?;
            }
            std::future::pending::<Result<Exit, String>>().await
        };
        let fed = async {
            if job.spec.input != Input::None {
                self.feed(attempt, number).await?;
            }
            std::future::pending::<Result<Exit, String>>().await
        };
        let ended = attempt.ended().map(|exit| exit.map_err(|error| error.to_string()));
        let exit = tokio::select! {
            biased;
            never = fed => never?,
            exit = ended => exit?,
            never = begun => never?,
            moved = self.tell(attempt, number) => return moved.map(|()| Next::LookAgain),
        };
        // A VM that does not answer says nothing of what jobs are run with.
        if job.spec.vm.is_none() {
            let boots = boots(&job.spec).map(|image| (image.to_owned(), job.spec.memory_bytes, job.spec.cpus));
            self.shared.adapters.ended(adapter, &exit.how, boots);
        }
        // However soon it has ended, that it has begun is said before.
        let is_untold = self.shared.engine.state().job(self.id).is_some_and(|job| job.state == JobState::Assigned);
        self.say_all(number, is_untold.then(started).into_iter().chain([self.end_of(exit)]).collect()).await
    }

    /// What is to be said of this end.
    fn end_of(&self, exit: Exit) -> JobReport {
        if exit.how == How::Cancelled && self.has_cut_archive() {
            let sentence = "its files are no whole tar archive: in= has ended before the archive's end".to_owned();
            return JobReport::Refused { sentence, may_retry: false };
        }
        if exit.how == How::Cancelled && !self.is_told_to_end() {
            // A former life ended it, since it did not say in time that it had begun.
            return JobReport::Lost { sentence: "its node ended it, not knowing whether it had begun".to_owned() };
        }
        report_of(exit)
    }

    fn is_told_to_end(&self) -> bool {
        self.shared.engine.state().job(self.id).is_none_or(|job| job.ending.is_some())
    }

    /// What is to be in its folder has ended in the middle, as when whoever wrote it was killed. tar(1) does not notice it between two files.
    fn has_cut_archive(&self) -> bool {
        let state = self.shared.engine.state();
        let input = state.job_input(self.id).filter(|input| input.is_closed());
        let is_archive = state.job(self.id).is_some_and(|job| job.spec.input == Input::Files);
        is_archive && input.is_some_and(|input| !files::is_whole(&input.after(0).collect::<Vec<_>>().concat()))
    }

    /// Ends the attempt when that is wanted; returns when it is not wanted here any more.
    async fn tell(&self, attempt: &dyn Attempt, number: u64) -> Result<(), String> {
        let ends = |job: &Arc<Job>| job.ending.is_some();
        let mut told = planted(Mutant::JobCancelForgotten) && self.shared.engine.state().job(self.id).is_some_and(ends);
        loop {
            let wanted = self.shared.engine.state().job(self.id).cloned();
            match wanted.filter(|job| self.shared.is_active_here(job) && job.attempt == number) {
                None => return Ok(()),
                Some(job) if job.ending.is_some() && !told => {
                    attempt.cancel(job.spec.grace_ms).await.map_err(|error| error.to_string())?;
                    told = true;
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
        let mut taken = match attempt.taken().await {
            Ok(taken) => taken,
            Err(error) => return failed(error).unwrap_or(Ok(())),
        };
        let again = taken;
        loop {
            changes.borrow_and_update();
            let state = self.shared.engine.state();
            let Some(input) =
                state.job_input(self.id).filter(|_| state.job(self.id).is_some_and(|job| job.attempt == number))
            else {
                return Ok(());
            };
            let skipped = if planted(Mutant::JobInputAgain) { again } else { 0 };
            let (next, closed) = (input.after(taken - skipped).next().map(<[u8]>::to_vec), input.is_closed());
            drop(state);
            let done = match next {
                Some(bytes) => attempt.feed(taken, &bytes).await.map(|now| taken = now),
                // It waits for more, so that its command does not begin.
                None if closed && self.has_cut_archive() => {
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
    async fn say(&self, attempt: u64, report: JobReport) -> Result<Next, String> {
        self.say_all(attempt, vec![report]).await
    }

    async fn say_all(&self, attempt: u64, reports: Vec<JobReport>) -> Result<Next, String> {
        match self.shared.report(self.id, attempt, reports).await {
            Ok(()) => Ok(Next::Rest),
            Err(Refusal { code: Code::Stale | Code::Denied | Code::NotFound, .. }) => Ok(Next::LookAgain),
            Err(refusal) => Err(refusal.to_string()),
        }
    }
}

/// Ends and removes each attempt but this one.
pub(super) async fn clear(adapters: &Registry, job: JobId, stays: Option<u64>) -> Result<(), String> {
    for attempt in adapters.attempts(job.0).into_iter().filter(|attempt| Some(*attempt) != stays) {
        adapters.remove(job.0, attempt).await.map_err(|error| format!("attempt {attempt} of job {job}: {error}"))?;
    }
    Ok(())
}

/// The image that it boots. A process sees its node's own files, and boots nothing.
fn boots(spec: &JobSpec) -> Option<&str> {
    spec.image.as_deref().filter(|_| spec.isolation != Isolation::Process)
}

/// What is run: with `in=files` its folder is unpacked first, by the tar(1) of wherever that is.
fn argv_of(spec: &JobSpec) -> Vec<String> {
    let unpacks = ["/bin/sh", "-c", "tar -xof - && exec \"$@\" </dev/null", "sh"].map(str::to_owned);
    let before = unpacks.into_iter().filter(|_| spec.input == Input::Files);
    before.chain(spec.argv.iter().cloned()).collect()
}

fn report_of(exit: Exit) -> JobReport {
    let how = match exit.how {
        How::Code(code) => ExitHow::Code(code),
        How::Signal(signal) => ExitHow::Signal(signal),
        How::TimedOut => ExitHow::TimedOut,
        How::Cancelled => ExitHow::Ended,
        How::NotStarted(sentence) => return JobReport::Refused { sentence, may_retry: true },
        How::HostFault(sentence) => return JobReport::Returned { sentence },
        How::Lost(sentence) => return JobReport::Lost { sentence },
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
            files_lost: lost_of(&exit.files_lost),
        },
    }
}

/// In one line, and not too long for the log: the names of files are in it.
fn lost_of(sentences: &[String]) -> Option<Arc<str>> {
    let all = sentences.join("; ").replace(char::is_control, " ");
    let end = all.floor_char_boundary(LOST_BYTES_MAX);
    all.get(..end).filter(|said| !said.is_empty()).map(Arc::from)
}
