//! The jobs of one host: an actor for each that is assigned to it or runs here, and for each of which something here is to go.
//!
//! - `actor.rs`: one job: begins its attempt or takes it back, feeds it, ends it, says how it ended
//! - `files.rs`: what a job has left, as an archive
//! - `due.rs`: tells the log when time has come for a job

mod actor;
mod files;
mod timer;

use super::images::KernelImages;
use super::vm::record::VmRecords;
use super::{AgentError, AgentOptions, Supervisor};
use crate::engine::adapters::registry::AdapterAvailability;
use crate::engine::adapters::{Adapter, AdapterRegistry, JobOutput, OutputStream, SAVED_FILES};
use crate::engine::hypervisor::qemu::EXEC_SLOTS;
use crate::engine::state::{Command, JOBS_PER_VM_MAX, Job, JobId, JobReport, JobState, NodeId, Principal, State, VmId};
use crate::engine::{ChunkReader, Engine};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, injected};
use crate::util::supervisor::{RestartPolicy, WeakSupervisor};
use actor::{JobActor, PassOutcome, remove_attempts};
use futures::FutureExt;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Each job that is let into a VM has a channel there.
const _: () = assert!(JOBS_PER_VM_MAX == EXEC_SLOTS);

/// The pause before it is tried again to give up a job whose actor has failed too often; it doubles each time, up to the second of these.
const GIVE_UP_BACKOFF_MIN: Duration = Duration::from_millis(500);
const GIVE_UP_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Ends all jobs below this folder, and removes what is left of them. `missing`: why there are no other adapters, in sentences.
///
/// # Errors
/// One does not end: a sentence.
pub(super) async fn terminate_all(
    dir: &Path,
    adapters: Vec<Arc<dyn Adapter>>,
    missing: &[String],
) -> Result<(), String> {
    let adapters = AdapterRegistry::open(dir, adapters, Vec::new()).await;
    let adapters = adapters.map_err(|error| format!("{}: {error}", dir.display()))?;
    for job in adapters.jobs() {
        remove_attempts(&adapters, JobId(job), None).await?;
        if !adapters.attempts(job).is_empty() {
            return Err(format!("job {job} was begun with what this host has not now: {}", missing.join("; ")));
        }
    }
    Ok(())
}

/// What all parts share.
struct JobsShared {
    engine: Engine,
    node: NodeId,
    adapters: AdapterRegistry,
    images: KernelImages,
    vm_records: VmRecords,
    supervisor: WeakSupervisor,
    /// Places for those that read archives.
    archive_slots: Arc<Semaphore>,
    /// The jobs that have an actor, and how it is woken.
    actors: Mutex<HashMap<JobId, Arc<Notify>>>,
    actors_created: AtomicU64,
    /// The attempts that run here.
    running: watch::Sender<HashMap<JobId, u64>>,
    /// What was looked at last, for what changes.
    known: Mutex<Arc<State>>,
}

impl JobsShared {
    fn known(&self) -> MutexGuard<'_, Arc<State>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn actors(&self) -> MutexGuard<'_, HashMap<JobId, Arc<Notify>>> {
        self.actors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The run folder of a VM's machine, if it is here.
    fn run_dir(&self, vm: VmId) -> Option<PathBuf> {
        let state = self.engine.state();
        let vm = state.vm(vm).filter(|vm| vm.node == Some(self.node))?;
        Some(self.vm_records.run_dir(vm.id.0, vm.generation))
    }

    /// Is the job to be begun, watched or ended here?
    fn is_active_here(&self, job: &Job) -> bool {
        job.is_active() && job.node == Some(self.node)
    }

    /// Is its last attempt here, and was given up for lost? What has ended in any other way was seen to end, here.
    fn is_lost_here(&self, job: &Job) -> bool {
        !job.is_active() && job.node == Some(self.node) && job.exit.is_none()
    }

    /// Is what this host has of a job what is to stay: its last attempt, which was here?
    fn attempt_to_keep(&self, job: Option<&Arc<Job>>) -> Option<u64> {
        job.filter(|job| job.node == Some(self.node)).map(|job| job.attempt)
    }

    /// All in one entry.
    async fn report(&self, job: JobId, attempt: u64, reports: Vec<JobReport>) -> Result<(), Refusal> {
        let commands = reports.into_iter().map(|report| Command::JobReport { job, attempt, report });
        super::report(&self.engine, &commands.collect::<Vec<_>>()).await
    }
}

/// An attempt that runs here, as long as it is there.
struct RunningGuard<'s>(&'s JobsShared, JobId);

impl<'s> RunningGuard<'s> {
    fn new(shared: &'s JobsShared, job: JobId, attempt: u64) -> RunningGuard<'s> {
        shared.running.send_modify(|running| {
            running.insert(job, attempt);
        });
        RunningGuard(shared, job)
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        // Nobody waits for an end here.
        self.0.running.send_if_modified(|running| {
            running.remove(&self.1);
            false
        });
    }
}

/// The jobs of this host. A clone is the same.
#[derive(Clone)]
pub(super) struct JobRunner(Arc<JobsShared>);

impl JobRunner {
    /// Finds out whether jobs can be run here, says so, takes back those that run, and starts the tasks.
    pub(super) async fn start(
        engine: &Engine,
        options: &AgentOptions,
        images: &KernelImages,
        supervisor: &Supervisor,
    ) -> Result<JobRunner, AgentError> {
        let (node, path) = (options.node, options.data_dir.join("jobs"));
        let vm_records =
            VmRecords::open(&options.data_dir).map_err(|error| AgentError::Io(options.data_dir.clone(), error))?;
        let adapters = AdapterRegistry::open(&path, options.adapters.clone(), options.adapters_missing.clone()).await;
        let adapters = adapters.map_err(|error| AgentError::Io(path, error))?;
        let jobs = JobRunner(Arc::new(JobsShared {
            engine: engine.clone(),
            node,
            adapters,
            images: images.clone(),
            vm_records,
            supervisor: supervisor.downgrade(),
            archive_slots: Arc::new(Semaphore::new(files::ARCHIVES_MAX)),
            actors: Mutex::default(),
            actors_created: AtomicU64::new(0),
            running: watch::Sender::default(),
            known: Mutex::default(),
        }));
        report_adapters(&jobs.0, &engine.state()).await;
        jobs.adopt_all().map_err(AgentError::Task)?;
        jobs.start_tasks(supervisor).map_err(AgentError::Task)?;
        Ok(jobs)
    }

    /// An actor for each job that is here, and for whatever a former life has left, unless it is the result of a job that has ended.
    fn adopt_all(&self) -> Result<(), String> {
        let state = self.0.engine.state();
        let mut ids = self.0.adapters.jobs();
        ids.extend(state.jobs_on(self.0.node).map(|job| job.id.0));
        for id in ids {
            let job = state.job(JobId(id));
            // A job that the log has not, or has no more, has nothing here: after a loss another one will have its number.
            let should_check = job.is_some() || !injected(Mutant::JobFolderStays);
            let is_finished = job.is_some_and(|job| {
                !job.is_active() && !self.0.is_lost_here(job) && self.0.adapters.attempts(id) == [job.attempt]
            }) && self.0.attempt_to_keep(job).is_some();
            if should_check && !is_finished {
                wake(&self.0, JobId(id))?;
            }
        }
        *self.0.known() = state;
        Ok(())
    }

    fn start_tasks(&self, supervisor: &Supervisor) -> Result<(), String> {
        // Weak: the tasks hang in the supervisor, which is part of what is shared.
        let weak = Arc::downgrade(&self.0);
        supervisor.start("jobs", RestartPolicy::VITAL, move |stop| {
            let shared = weak.upgrade();
            async move {
                match shared {
                    Some(shared) => watch_jobs(&shared, &stop).await,
                    None => Ok(()),
                }
            }
        })?;
        let weak = Arc::downgrade(&self.0);
        supervisor.start("adapters", RestartPolicy::VITAL, move |stop| {
            let shared = weak.upgrade();
            async move {
                if let Some(shared) = shared {
                    shared.adapters.run_background(&stop).await;
                }
                Ok(())
            }
        })?;
        let (engine, node) = (self.0.engine.clone(), self.0.node);
        supervisor.start("jobs-due", RestartPolicy::VITAL, move |stop| timer::run_timer(engine.clone(), node, stop))
    }

    /// What an attempt prints here; None: there is nothing of it.
    pub(super) async fn output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> Result<Option<Box<dyn JobOutput>>, Refusal> {
        let output = self.0.adapters.output(job.0, attempt, stream).await;
        output.map_err(|reason| Refusal::fault(format!("what job {job} has printed can't be read here now: {reason}")))
    }

    /// What an attempt has left in its work folder here; None: there is nothing of it.
    pub(super) fn files(&self, job: JobId, attempt: u64) -> Result<Option<ChunkReader>, Refusal> {
        let Some(run_dir) = self.0.adapters.run_dir(job.0, attempt) else { return Ok(None) };
        let slot = self.0.archive_slots.clone().try_acquire_owned().map_err(|_full| {
            let limit = files::ARCHIVES_MAX;
            Refusal::again(format!("interrupted: {limit} archives are read from this node already; try again"))
        })?;
        Ok(Some(ChunkReader::spawn(slot, move |out| files::pack(&run_dir.join(SAVED_FILES), out))))
    }

    /// Resolves when this attempt runs here.
    pub(super) async fn wait_until_running(&self, job: JobId, attempt: u64) {
        let mut running = self.0.running.subscribe();
        if running.wait_for(|running| running.get(&job) == Some(&attempt)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Lines for the node's status.
    pub(super) fn status(&self) -> Vec<(String, String)> {
        let offer = self.0.adapters.watch_availability().borrow().clone();
        let names = Some(offer.adapters.join(",")).filter(|names| !names.is_empty());
        let lines = names.map(|names| ("adapters", names)).into_iter();
        let lines = lines.chain([("jobs-here", self.0.actors().len().to_string())]);
        let missing = self.0.adapters.missing().iter().map(|reason| ("missing", reason.clone()));
        let broken = offer.broken.into_iter().map(|(adapter, reason)| {
            ("missing", format!("the adapter {adapter} has failed too often, and is tried again later: {reason}"))
        });
        lines.chain(missing).chain(broken).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Says what jobs can be run with here, if the log has it otherwise; while a node is there that could not read that, nothing.
async fn report_adapters(shared: &JobsShared, state: &State) {
    let AdapterAvailability { adapters, broken } = shared.adapters.watch_availability().borrow().clone();
    let is_current = state.node(shared.node).is_none_or(|node| {
        let known = node.offers.broken.iter().map(|known| &known.adapter);
        node.offers.adapters == adapters && known.eq(broken.iter().map(|(adapter, _)| adapter))
    });
    let command = Command::NodeAdapters { adapters, broken };
    if is_current || state.entry_format() < command.since() {
        return;
    }
    if let Err(refusal) = shared.engine.submit(Principal::Agent, vec![command]).await {
        tracing::warn!(%refusal, "it can't be said yet what jobs can be run with here");
    }
}

async fn watch_jobs(shared: &Arc<JobsShared>, stop: &CancellationToken) -> Result<(), String> {
    let (mut changes, mut offers) = (shared.engine.changes(), shared.adapters.watch_availability());
    loop {
        changes.borrow_and_update();
        offers.borrow_and_update();
        let state = shared.engine.state();
        report_adapters(shared, &state).await;
        // What was seen stays so when this task begins anew: nobody else looks at what is no more.
        let known = shared.known().clone();
        for (before, now) in state.jobs_changed_since(&known) {
            // Much may have happened at once: another attempt, which was here, too, and is over.
            let previously_kept = shared.attempt_to_keep(before);
            let needs_cleanup = previously_kept.is_some() && shared.attempt_to_keep(now) != previously_kept;
            let was_active = before.is_some_and(|job| shared.is_active_here(job));
            let is_lost = was_active && now.is_some_and(|job| shared.is_lost_here(job));
            match before.or(now).map(|job| job.id) {
                Some(id) if needs_cleanup || is_lost || now.is_some_and(|job| shared.is_active_here(job)) => {
                    wake(shared, id)?;
                }
                _ => {}
            }
        }
        drop(known);
        *shared.known() = state;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
            _changed = offers.changed() => {}
            () = stop.cancelled() => return Ok(()),
        }
    }
}

/// Has the job's actor look again, or starts it: a job has one at a time.
fn wake(shared: &Arc<JobsShared>, id: JobId) -> Result<(), String> {
    let changed = match shared.actors().entry(id) {
        Entry::Occupied(actor) => {
            actor.get().notify_one();
            return Ok(());
        }
        Entry::Vacant(slot) => slot.insert(Arc::default()).clone(),
    };
    start_actor(shared, id, changed)
}

fn start_actor(shared: &Arc<JobsShared>, id: JobId, changed: Arc<Notify>) -> Result<(), String> {
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    let weak = Arc::downgrade(shared);
    let start = move |stop: CancellationToken| {
        let (shared, changed) = (weak.upgrade(), changed.clone());
        async move {
            let Some(shared) = shared else { return Ok(()) };
            loop {
                let next = JobActor::new(shared.clone(), id, changed.clone()).run(stop.clone()).await?;
                // Under the lock that `wake` takes: a change either finds this actor, and then it looks again, or finds that there is none.
                let mut actors = shared.actors();
                let active = shared.engine.state().job(id).is_some_and(|job| shared.is_active_here(job));
                let woken = changed.notified().now_or_never().is_some();
                if stop.is_cancelled() || !(active || woken || next == PassOutcome::Recheck) {
                    actors.remove(&id);
                    return Ok(());
                }
            }
        }
    };
    // A name of its own for each: the last one's may not be quite gone.
    let task = format!("job/{id}/{}", shared.actors_created.fetch_add(1, Ordering::Relaxed));
    let (weak, name) = (Arc::downgrade(shared), task.clone());
    let on_give_up = move |failure: String| async move {
        if let Some(shared) = weak.upgrade() {
            give_up(&shared, id, &name, failure).await;
        }
    };
    let started = supervisor.start_with_handler(&task, RestartPolicy::ACTOR, start, on_give_up);
    if started.is_err() {
        shared.actors().remove(&id);
    }
    started
}

/// The job's actor has failed too often: its attempt is ended here, and given up for lost. Until that is done the job has no other actor.
async fn give_up(shared: &Arc<JobsShared>, id: JobId, task: &str, failure: String) {
    tracing::error!(job = %id, failure, "its task failed again and again");
    let mut delay = GIVE_UP_BACKOFF_MIN;
    while let Err(reason) = kill_and_report_lost(shared, id, &failure).await {
        // It may run: nobody else may begin it.
        tracing::error!(job = %id, reason, "can't be given up yet");
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(GIVE_UP_BACKOFF_MAX);
    }
    let mut actors = shared.actors();
    let woken = actors.remove(&id).is_some_and(|changed| changed.notified().now_or_never().is_some());
    drop(actors);
    if woken && let Err(reason) = wake(shared, id) {
        tracing::error!(job = %id, reason, "has no task any more");
    }
    // The last thing that is done here: this is that task, and it is gone with its name.
    shared.supervisor.upgrade().iter().for_each(|supervisor| supervisor.forget(task));
}

async fn kill_and_report_lost(shared: &JobsShared, id: JobId, failure: &str) -> Result<(), String> {
    let job = shared.engine.state().job(id).cloned();
    // One that was given up for lost may run: to end it is what has failed. What it has printed goes with it.
    let keep = shared.attempt_to_keep(job.as_ref().filter(|job| !shared.is_lost_here(job)));
    let Some(job) = job.filter(|job| shared.is_active_here(job)) else {
        return remove_attempts(&shared.adapters, id, keep).await;
    };
    let submit = async |report| match shared.report(id, job.attempt, vec![report]).await {
        // The job has gone on without this attempt.
        Ok(()) | Err(Refusal { code: Code::Stale | Code::Denied | Code::NotFound, .. }) => Ok(()),
        Err(refusal) => Err(refusal.to_string()),
    };
    // It may have begun. Whoever finds nothing of it, after an end of this process, must not take it for one that has not.
    if job.state == JobState::Assigned {
        submit(JobReport::Started { pid: 0, adapter: String::new() }).await?;
    }
    remove_attempts(&shared.adapters, id, None).await?;
    submit(JobReport::Lost { message: format!("its task on this node failed again and again: {failure}") }).await
}
