//! The jobs of one host: an actor for each that is assigned to it or runs here, and for each of which something here is to go.
//!
//! - `actor.rs`: one job: begins its attempt or takes it back, feeds it, ends it, says how it ended
//! - `files.rs`: what a job has left, as an archive
//! - `due.rs`: tells the log when time has come for a job

mod actor;
mod files;
mod timer;

use super::images::Images;
use super::vm::record::Records;
use super::{AgentError, Options, Supervisor};
use crate::engine::adapters::registry::Offer;
use crate::engine::adapters::{Adapter, FILES, Output, Registry, Which};
use crate::engine::hypervisor::qemu::VISITS;
use crate::engine::state::{By, Command, JOBS_OF_VM_MAX, Job, JobId, JobReport, JobState, NodeId, State, VmId};
use crate::engine::{Engine, PieceReader};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, planted};
use crate::util::supervisor::{Policy, WeakSupervisor};
use actor::{Actor, Next, clear};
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
const _: () = assert!(JOBS_OF_VM_MAX == VISITS);

/// The pause before it is tried again to give up a job whose actor has failed too often; it doubles each time, up to the second of these.
const GIVEN_UP_PAUSE_FIRST: Duration = Duration::from_millis(500);
const GIVEN_UP_PAUSE_MOST: Duration = Duration::from_secs(30);

/// Ends all jobs below this folder, and removes what is left of them. `missing`: why there are no other adapters, in sentences.
///
/// # Errors
/// One does not end: a sentence.
pub(super) async fn end_all(folder: &Path, adapters: Vec<Arc<dyn Adapter>>, missing: &[String]) -> Result<(), String> {
    let adapters = Registry::open(folder, adapters, Vec::new()).await;
    let adapters = adapters.map_err(|error| format!("{}: {error}", folder.display()))?;
    for job in adapters.jobs() {
        clear(&adapters, JobId(job), None).await?;
        if !adapters.attempts(job).is_empty() {
            return Err(format!("job {job} was begun with what this host has not now: {}", missing.join("; ")));
        }
    }
    Ok(())
}

/// What all parts share.
struct Shared {
    engine: Engine,
    node: NodeId,
    adapters: Registry,
    images: Images,
    machines: Records,
    supervisor: WeakSupervisor,
    /// Places for those that read archives.
    archives: Arc<Semaphore>,
    /// The jobs that have an actor, and how it is woken.
    actors: Mutex<HashMap<JobId, Arc<Notify>>>,
    actors_made: AtomicU64,
    /// The attempts that run here.
    running: watch::Sender<HashMap<JobId, u64>>,
    /// What was looked at last, for what changes.
    known: Mutex<Arc<State>>,
}

impl Shared {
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
        Some(self.machines.run_dir(vm.id.0, vm.generation))
    }

    /// Is the job to be begun, watched or ended here?
    fn is_active_here(&self, job: &Job) -> bool {
        job.active() && job.node == Some(self.node)
    }

    /// Is its last attempt here, and was given up for lost? What has ended in any other way was seen to end, here.
    fn is_given_up_here(&self, job: &Job) -> bool {
        !job.active() && job.node == Some(self.node) && job.exit.is_none()
    }

    /// Is what this host has of a job what is to stay: its last attempt, which was here?
    fn stays(&self, job: Option<&Arc<Job>>) -> Option<u64> {
        job.filter(|job| job.node == Some(self.node)).map(|job| job.attempt)
    }

    /// All in one entry.
    async fn report(&self, job: JobId, attempt: u64, reports: Vec<JobReport>) -> Result<(), Refusal> {
        let commands = reports.into_iter().map(|report| Command::JobReport { job, attempt, report });
        super::report(&self.engine, &commands.collect::<Vec<_>>()).await
    }
}

/// An attempt that runs here, as long as it is there.
struct Running<'s>(&'s Shared, JobId);

impl<'s> Running<'s> {
    fn new(shared: &'s Shared, job: JobId, attempt: u64) -> Running<'s> {
        shared.running.send_modify(|running| {
            running.insert(job, attempt);
        });
        Running(shared, job)
    }
}

impl Drop for Running<'_> {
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
pub(super) struct Jobs(Arc<Shared>);

impl Jobs {
    /// Finds out whether jobs can be run here, says so, takes back those that run, and starts the tasks.
    pub(super) async fn start(
        engine: &Engine,
        options: &Options,
        images: &Images,
        supervisor: &Supervisor,
    ) -> Result<Jobs, AgentError> {
        let (node, path) = (options.node, options.data.join("jobs"));
        let machines = Records::open(&options.data).map_err(|error| AgentError::Io(options.data.clone(), error))?;
        let adapters = Registry::open(&path, options.adapters.clone(), options.adapters_missing.clone()).await;
        let adapters = adapters.map_err(|error| AgentError::Io(path, error))?;
        let jobs = Jobs(Arc::new(Shared {
            engine: engine.clone(),
            node,
            adapters,
            images: images.clone(),
            machines,
            supervisor: supervisor.downgrade(),
            archives: Arc::new(Semaphore::new(files::ARCHIVES_MAX)),
            actors: Mutex::default(),
            actors_made: AtomicU64::new(0),
            running: watch::Sender::default(),
            known: Mutex::default(),
        }));
        say_adapters(&jobs.0, &engine.state()).await;
        jobs.take_back().map_err(AgentError::Task)?;
        jobs.start_tasks(supervisor).map_err(AgentError::Task)?;
        Ok(jobs)
    }

    /// An actor for each job that is here, and for whatever a former life has left, unless it is the result of a job that has ended.
    fn take_back(&self) -> Result<(), String> {
        let state = self.0.engine.state();
        let mut ids = self.0.adapters.jobs();
        ids.extend(state.jobs_on(self.0.node).map(|job| job.id.0));
        for id in ids {
            let job = state.job(JobId(id));
            // A job that the log has not, or has no more, has nothing here: after a loss another one will have its number.
            let is_looked_at = job.is_some() || !planted(Mutant::JobFolderStays);
            let rests = job.is_some_and(|job| {
                !job.active() && !self.0.is_given_up_here(job) && self.0.adapters.attempts(id) == [job.attempt]
            }) && self.0.stays(job).is_some();
            if is_looked_at && !rests {
                wake(&self.0, JobId(id))?;
            }
        }
        *self.0.known() = state;
        Ok(())
    }

    fn start_tasks(&self, supervisor: &Supervisor) -> Result<(), String> {
        // Weak: the tasks hang in the supervisor, which is part of what is shared.
        let weak = Arc::downgrade(&self.0);
        supervisor.start("jobs", Policy::VITAL, move |stop| {
            let shared = weak.upgrade();
            async move {
                match shared {
                    Some(shared) => follow(&shared, &stop).await,
                    None => Ok(()),
                }
            }
        })?;
        let weak = Arc::downgrade(&self.0);
        supervisor.start("adapters", Policy::VITAL, move |stop| {
            let shared = weak.upgrade();
            async move {
                if let Some(shared) = shared {
                    shared.adapters.tend(&stop).await;
                }
                Ok(())
            }
        })?;
        let (engine, node) = (self.0.engine.clone(), self.0.node);
        supervisor.start("jobs-due", Policy::VITAL, move |stop| timer::tell(engine.clone(), node, stop))
    }

    /// What an attempt prints here; None: there is nothing of it.
    pub(super) async fn output(
        &self,
        job: JobId,
        attempt: u64,
        which: Which,
    ) -> Result<Option<Box<dyn Output>>, Refusal> {
        let output = self.0.adapters.output(job.0, attempt, which).await;
        output.map_err(|why| Refusal::fault(format!("what job {job} has printed can't be read here now: {why}")))
    }

    /// What an attempt has left in its work folder here; None: there is nothing of it.
    pub(super) fn files(&self, job: JobId, attempt: u64) -> Result<Option<PieceReader>, Refusal> {
        let Some(run_dir) = self.0.adapters.folder(job.0, attempt) else { return Ok(None) };
        let place = self.0.archives.clone().try_acquire_owned().map_err(|_full| {
            let most = files::ARCHIVES_MAX;
            Refusal::again(format!("interrupted: {most} archives are read from this node already; try again"))
        })?;
        Ok(Some(PieceReader::begin(place, move |out| files::pack(&run_dir.join(FILES), out))))
    }

    /// Resolves when this attempt runs here.
    pub(super) async fn begins(&self, job: JobId, attempt: u64) {
        let mut running = self.0.running.subscribe();
        if running.wait_for(|running| running.get(&job) == Some(&attempt)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Lines for the node's status.
    pub(super) fn status(&self) -> Vec<(String, String)> {
        let offer = self.0.adapters.offers().borrow().clone();
        let names = Some(offer.adapters.join(",")).filter(|names| !names.is_empty());
        let lines = names.map(|names| ("adapters", names)).into_iter();
        let lines = lines.chain([("jobs-here", self.0.actors().len().to_string())]);
        let missing = self.0.adapters.missing().iter().map(|why| ("missing", why.clone()));
        let broken = offer.broken.into_iter().map(|(adapter, why)| {
            ("missing", format!("the adapter {adapter} has failed too often, and is tried again later: {why}"))
        });
        lines.chain(missing).chain(broken).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Says what jobs can be run with here, if the log has it otherwise; while a node is there that could not read that, nothing.
async fn say_adapters(shared: &Shared, state: &State) {
    let Offer { adapters, broken } = shared.adapters.offers().borrow().clone();
    let said = state.node(shared.node).is_none_or(|node| {
        let known = node.offers.broken.iter().map(|known| &known.adapter);
        node.offers.adapters == adapters && known.eq(broken.iter().map(|(adapter, _)| adapter))
    });
    let command = Command::NodeAdapters { adapters, broken };
    if said || state.entry_format() < command.since() {
        return;
    }
    if let Err(refusal) = shared.engine.submit(By::Agent, vec![command]).await {
        tracing::warn!(%refusal, "it can't be said yet what jobs can be run with here");
    }
}

async fn follow(shared: &Arc<Shared>, stop: &CancellationToken) -> Result<(), String> {
    let (mut changes, mut offers) = (shared.engine.changes(), shared.adapters.offers());
    loop {
        changes.borrow_and_update();
        offers.borrow_and_update();
        let state = shared.engine.state();
        say_adapters(shared, &state).await;
        // What was seen stays so when this task begins anew: nobody else looks at what is no more.
        let known = shared.known().clone();
        for (before, now) in state.jobs_changed_since(&known) {
            // Much may have happened at once: another attempt, which was here, too, and is over.
            let stayed = shared.stays(before);
            let is_to_go = stayed.is_some() && shared.stays(now) != stayed;
            let was_active = before.is_some_and(|job| shared.is_active_here(job));
            let is_given_up = was_active && now.is_some_and(|job| shared.is_given_up_here(job));
            match before.or(now).map(|job| job.id) {
                Some(id) if is_to_go || is_given_up || now.is_some_and(|job| shared.is_active_here(job)) => {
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
fn wake(shared: &Arc<Shared>, id: JobId) -> Result<(), String> {
    let changed = match shared.actors().entry(id) {
        Entry::Occupied(actor) => {
            actor.get().notify_one();
            return Ok(());
        }
        Entry::Vacant(place) => place.insert(Arc::default()).clone(),
    };
    start_actor(shared, id, changed)
}

fn start_actor(shared: &Arc<Shared>, id: JobId, changed: Arc<Notify>) -> Result<(), String> {
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    let weak = Arc::downgrade(shared);
    let start = move |stop: CancellationToken| {
        let (shared, changed) = (weak.upgrade(), changed.clone());
        async move {
            let Some(shared) = shared else { return Ok(()) };
            loop {
                let next = Actor::new(shared.clone(), id, changed.clone()).run(stop.clone()).await?;
                // Under the lock that `wake` takes: a change either finds this actor, and then it looks again, or finds that there is none.
                let mut actors = shared.actors();
                let active = shared.engine.state().job(id).is_some_and(|job| shared.is_active_here(job));
                let woken = changed.notified().now_or_never().is_some();
                if stop.is_cancelled() || !(active || woken || next == Next::LookAgain) {
                    actors.remove(&id);
                    return Ok(());
                }
            }
        }
    };
    // A name of its own for each: the last one's may not be quite gone.
    let task = format!("job/{id}/{}", shared.actors_made.fetch_add(1, Ordering::Relaxed));
    let (weak, name) = (Arc::downgrade(shared), task.clone());
    let given_up = move |failure: String| async move {
        if let Some(shared) = weak.upgrade() {
            give_up(&shared, id, &name, failure).await;
        }
    };
    let started = supervisor.start_and_tell(&task, Policy::ACTOR, start, given_up);
    if started.is_err() {
        shared.actors().remove(&id);
    }
    started
}

/// The job's actor has failed too often: its attempt is ended here, and given up for lost. Until that is done the job has no other actor.
async fn give_up(shared: &Arc<Shared>, id: JobId, task: &str, failure: String) {
    tracing::error!(job = %id, failure, "its task failed again and again");
    let mut pause = GIVEN_UP_PAUSE_FIRST;
    while let Err(why) = end_and_tell(shared, id, &failure).await {
        // It may run: nobody else may begin it.
        tracing::error!(job = %id, why, "can't be given up yet");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(GIVEN_UP_PAUSE_MOST);
    }
    let mut actors = shared.actors();
    let woken = actors.remove(&id).is_some_and(|changed| changed.notified().now_or_never().is_some());
    drop(actors);
    if woken && let Err(why) = wake(shared, id) {
        tracing::error!(job = %id, why, "has no task any more");
    }
    // The last thing that is done here: this is that task, and it is gone with its name.
    shared.supervisor.upgrade().iter().for_each(|supervisor| supervisor.forget(task));
}

async fn end_and_tell(shared: &Shared, id: JobId, failure: &str) -> Result<(), String> {
    let job = shared.engine.state().job(id).cloned();
    // One that was given up for lost may run: to end it is what has failed. What it has printed goes with it.
    let stays = shared.stays(job.as_ref().filter(|job| !shared.is_given_up_here(job)));
    let Some(job) = job.filter(|job| shared.is_active_here(job)) else {
        return clear(&shared.adapters, id, stays).await;
    };
    let tell = async |report| match shared.report(id, job.attempt, vec![report]).await {
        // The job has gone on without this attempt.
        Ok(()) | Err(Refusal { code: Code::Stale | Code::Denied | Code::NotFound, .. }) => Ok(()),
        Err(refusal) => Err(refusal.to_string()),
    };
    // It may have begun. Whoever finds nothing of it, after an end of this process, must not take it for one that has not.
    if job.state == JobState::Assigned {
        tell(JobReport::Started { pid: 0, adapter: String::new() }).await?;
    }
    clear(&shared.adapters, id, None).await?;
    tell(JobReport::Lost { sentence: format!("its task on this node failed again and again: {failure}") }).await
}
