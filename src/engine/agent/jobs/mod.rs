//! The job runner of one host. It has an actor for each job that is assigned here, runs here, or has files here to
//! clean up.

mod actor;
mod archive;
mod egress;
mod environment;
mod feed;
mod files;
mod input;
mod staging;
mod timer;

use super::images::KernelImages;
use super::{AgentError, AgentOptions};
use crate::gateway::Gateway;
use crate::record::VmRecords;
use actor::{JobActor, PassOutcome, remove_attempts};
use blixard_engine::local::JobFiles;
use blixard_engine::{ChunkReader, Engine};
use blixard_engine_adapters::registry::AdapterAvailability;
use blixard_engine_adapters::vm::reader::ReaderVm;
use blixard_engine_adapters::{Adapter, AdapterRegistry, JobOutput, OutputStream};
use blixard_engine_hypervisor::qemu::EXEC_SLOTS;
use blixard_engine_services::images::ImageVerifier;
use blixard_engine_services::inputs::InputStore;
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::{
    Command, InputMode, JOBS_PER_VM_MAX, JobId, JobReport, JobState, JobSummary, NodeId, Principal, State, VmId,
};
use blixard_text::{Code, Refusal};
use blixard_util::backoff::Backoff;
use blixard_util::mutants::{Mutant, injected};
use blixard_util::supervisor::{RestartPolicy, Supervisor, WeakSupervisor};
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Each job admitted to a VM needs its own channel to the guest.
const _: () = assert!(JOBS_PER_VM_MAX == EXEC_SLOTS);

/// The delays between attempts to give up on a job whose actor has failed too often.
const GIVE_UP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Kills all jobs under `dir` and removes their files. `missing` explains why other adapters are unavailable, for the
/// error message.
pub(super) async fn terminate_all(
    dir: &Path,
    adapters: Vec<Arc<dyn Adapter>>,
    missing: &[String],
) -> Result<(), String> {
    let adapters = AdapterRegistry::open(dir, adapters, Vec::new()).await;
    let adapters = adapters.map_err(|error| format!("{}: {error}", dir.display()))?;
    for job in adapters.jobs() {
        remove_attempts(&adapters, JobId(job), None).await?;
        adapters.remove_saved_output(job, &(0..0)).map_err(|error| error.to_string())?;
        if !adapters.attempts(job).is_empty() {
            return Err(format!(
                "job {job} was started with an adapter that this host no longer has: {}",
                missing.join("; ")
            ));
        }
    }
    Ok(())
}

/// State shared by the job runner's tasks and actors.
struct JobsShared {
    engine: Engine,
    node: NodeId,
    adapters: AdapterRegistry,
    images: KernelImages,
    verifier: Arc<ImageVerifier>,
    input_store: Option<Arc<InputStore>>,
    key_store: Option<Arc<KeyStore>>,
    gateway: Arc<Gateway>,
    /// The uid and gid for programs that process untrusted input.
    sandbox_ids: Option<(u32, u32)>,
    vm_records: VmRecords,
    supervisor: WeakSupervisor,
    /// Limits the number of concurrent archive readers.
    archive_slots: Arc<Semaphore>,
    staged_inputs: staging::StagedInputs,
    /// The jobs that have an actor, each with its wakeup.
    actors: Mutex<HashMap<JobId, Arc<Notify>>>,
    actors_created: AtomicU64,
    /// The attempts that run here.
    running: watch::Sender<HashMap<JobId, u64>>,
    /// The last state that was processed, for finding changed jobs.
    known: Mutex<Arc<State>>,
}

impl JobsShared {
    fn known(&self) -> MutexGuard<'_, Arc<State>> {
        self.known.lock()
    }

    fn actors(&self) -> MutexGuard<'_, HashMap<JobId, Arc<Notify>>> {
        self.actors.lock()
    }

    /// The run directory of a VM, if it is on this node.
    fn run_dir(&self, vm: VmId) -> Option<PathBuf> {
        let state = self.engine.state();
        let vm = state.vms.get(vm).filter(|vm| vm.power.is_on(self.node))?;
        Some(self.vm_records.run_dir(vm.id.0, vm.power.generation()))
    }

    /// Must the job be started, supervised or stopped here?
    fn is_active_here(&self, job: JobSummary) -> bool {
        job.is_active() && job.node == Some(self.node)
    }

    /// Was the job's last attempt placed here and declared lost? Any other outcome means that this node saw it exit.
    fn is_lost_here(&self, job: JobSummary) -> bool {
        !job.is_active() && job.node == Some(self.node) && !job.has_exit
    }

    /// The attempt whose files this host should keep: the job's last, if it was placed here.
    fn attempt_to_keep(&self, job: Option<JobSummary>) -> Option<u64> {
        job.filter(|job| job.node == Some(self.node)).map(|job| job.attempt)
    }

    /// Submits the reports as one entry.
    async fn report(&self, job: JobId, attempt: u64, reports: Vec<JobReport>) -> Result<(), Refusal> {
        let commands = reports.into_iter().map(|report| Command::JobReport { job, attempt, report });
        blixard_engine::report(&self.engine, &commands.collect::<Vec<_>>()).await
    }
}

/// Lists an attempt as running here until dropped.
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
        // Waiters only watch for starts, so do not wake them.
        self.0.running.send_if_modified(|running| {
            running.remove(&self.1);
            false
        });
    }
}

/// A handle to this host's job runner. Clones share the same state.
#[derive(Clone)]
pub(super) struct JobRunner(Arc<JobsShared>);

impl JobRunner {
    pub(super) fn attempt_dir(&self, job: JobId, attempt: u64) -> Option<PathBuf> {
        self.0.adapters.run_dir(job.0, attempt)
    }

    /// The file `denied` of a job whose last attempt has ended here.
    pub(super) async fn saved_denied(&self, job: JobId) -> Option<String> {
        let dir = self.attempt_dir(job, self.0.engine.state().jobs.summary(job)?.attempt)?;
        tokio::fs::read_to_string(dir.join(egress::DENIED_FILE)).await.ok()
    }

    /// Probes and reports the available adapters, adopts running jobs, and starts the tasks.
    pub(super) async fn start(
        engine: &Engine,
        options: &AgentOptions,
        images: &KernelImages,
        verifier: &Arc<ImageVerifier>,
        supervisor: &Supervisor,
        sandbox_ids: Option<(u32, u32)>,
        gateway: Arc<Gateway>,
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
            verifier: verifier.clone(),
            input_store: options.input_store.clone(),
            key_store: options.key_store.clone(),
            gateway,
            sandbox_ids,
            vm_records,
            supervisor: supervisor.downgrade(),
            archive_slots: Arc::new(Semaphore::new(files::ARCHIVES_MAX)),
            staged_inputs: staging::StagedInputs::default(),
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

    /// Starts an actor for each job placed here and for everything that a previous run left, except the results of
    /// finished jobs.
    fn adopt_all(&self) -> Result<(), String> {
        let state = self.0.engine.state();
        let mut ids = self.0.adapters.jobs();
        ids.extend(state.jobs.on_node(self.0.node).map(|job| job.id.0));
        for id in ids {
            let job = state.jobs.summary(JobId(id));
            // Files of a job that is not in the state must go: after log entries are lost, another job will reuse its
            // number.
            let should_check = job.is_some() || !injected(Mutant::JobFilesStay);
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
        // A weak reference, because the supervisor owns the tasks and the shared state refers to the supervisor.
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

    /// An attempt's output, or `None` if this node has none.
    pub(super) async fn output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> Result<Option<Box<dyn JobOutput>>, Refusal> {
        let output = self.0.adapters.output(job.0, attempt, stream).await;
        output.map_err(|reason| Refusal::fault(format!("cannot read the output of job {job} now: {reason}")))
    }

    /// Streams an archive of an attempt's working directory, or returns `None` if this node does not have it.
    pub(super) fn files(&self, job: JobId, attempt: u64, which: JobFiles) -> Result<Option<ChunkReader>, Refusal> {
        let Some(run_dir) = self.0.adapters.run_dir(job.0, attempt) else { return Ok(None) };
        let had_files = self.0.engine.state().jobs.get(job).is_some_and(|job| job.spec.input == InputMode::Files);
        if which == JobFiles::Results && had_files && files::was_saved_whole(&run_dir) {
            return Err(Refusal::new(
                Code::Unsupported,
                format!(
                    "not supported: job {job} ran before every node was upgraded, so its results cannot be told from \
                     its input; 'blixard cat jobs/{job}/get' has both"
                ),
            ));
        }
        let slot = self.0.archive_slots.clone().try_acquire_owned().map_err(|_full| {
            let limit = files::ARCHIVES_MAX;
            Refusal::again(format!("interrupted: {limit} archives are already being read from this node; try again"))
        })?;
        Ok(Some(ChunkReader::spawn(slot, move |out| files::pack(&run_dir, which, out))))
    }

    pub(super) async fn start_reader(&self, disks: usize, may_load_template: bool) -> Result<ReaderVm, Refusal> {
        let failed = |reason: &dyn std::fmt::Display| Refusal::fault(format!("cannot start a reader: {reason}"));
        let missing = "this node runs no jobs in VMs; 'blixard doctor' on its host says why";
        let adapter = self.0.adapters.named("vm").ok_or_else(|| failed(&missing))?;
        let spec = self.0.images.for_reader(disks, may_load_template).await.map_err(|error| failed(&error))?;
        adapter.start_reader(spec).await.map_err(|error| failed(&error))
    }

    /// Waits until this attempt is running here.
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
            ("missing", format!("the adapter {adapter} has failed too often, and will be retried later: {reason}"))
        });
        lines.chain(missing).chain(broken).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Reports this node's adapters if the state differs.
async fn report_adapters(shared: &JobsShared, state: &State) {
    let AdapterAvailability { adapters, broken } = shared.adapters.watch_availability().borrow().clone();
    let is_current = state.nodes.get(shared.node).is_none_or(|node| {
        let known = node.offers.broken.iter().map(|known| &known.adapter);
        node.offers.adapters == adapters && known.eq(broken.iter().map(|(adapter, _)| adapter))
    });
    if is_current {
        return;
    }
    let command = Command::NodeAdapters { adapters, broken };
    if let Err(refusal) = shared.engine.submit(Principal::Agent, vec![command]).await {
        blixard_util::warn!(%refusal, "cannot report this node's adapters yet");
    }
}

async fn watch_jobs(shared: &Arc<JobsShared>, stop: &CancellationToken) -> Result<(), String> {
    let (mut changes, mut offers) = (shared.engine.changes(), shared.adapters.watch_availability());
    loop {
        changes.borrow_and_update();
        offers.borrow_and_update();
        let state = shared.engine.state();
        report_adapters(shared, &state).await;
        // `known` outlives a restart of this task, which would otherwise miss the jobs deleted meanwhile.
        let known = shared.known().clone();
        for (before, now) in state.jobs.summaries_changed_since(&known.jobs) {
            // Several changes may be coalesced: another attempt may also have run and finished here.
            let previously_kept = shared.attempt_to_keep(before);
            let is_superseded = previously_kept.is_some() && shared.attempt_to_keep(now) != previously_kept;
            // The output of earlier attempts stays here after the job has moved to another node.
            let has_older_output = before.is_some_and(|before| {
                now.is_none_or(|now| now.attempt != before.attempt) && shared.adapters.has_files_of(before.id.0)
            });
            let needs_cleanup = is_superseded || has_older_output;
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

/// Wakes the job's actor, or starts one. A job has at most one actor.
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
                // Hold the lock that `wake` takes, so that a change either wakes this actor or finds none and starts
                // one.
                let mut actors = shared.actors();
                let active = shared.engine.state().jobs.summary(id).is_some_and(|job| shared.is_active_here(job));
                let woken = changed.notified().now_or_never().is_some();
                if stop.is_cancelled() || !(active || woken || next == PassOutcome::Recheck) {
                    actors.remove(&id);
                    return Ok(());
                }
            }
        }
    };
    // Each task gets a unique name, because its predecessor may not have finished exiting.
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

/// Kills the attempt and reports it lost, after the job's actor has failed too often. The job gets no new actor until
/// this finishes.
async fn give_up(shared: &Arc<JobsShared>, id: JobId, task: &str, failure: String) {
    blixard_util::error!(job = %id, failure, "the job's task failed repeatedly");
    let mut backoff = GIVE_UP_BACKOFF;
    while let Err(reason) = kill_and_report_lost(shared, id, &failure).await {
        // The attempt may still be running, so it must not be restarted elsewhere yet.
        blixard_util::error!(job = %id, reason, "cannot give up on the job yet");
        tokio::time::sleep(backoff.next_delay()).await;
    }
    let mut actors = shared.actors();
    let woken = actors.remove(&id).is_some_and(|changed| changed.notified().now_or_never().is_some());
    drop(actors);
    if woken && let Err(reason) = wake(shared, id) {
        blixard_util::error!(job = %id, reason, "cannot start a new task for the job");
    }
    // This must come last: the caller is that task, and forgetting the name ends it.
    shared.supervisor.upgrade().iter().for_each(|supervisor| supervisor.forget(task));
}

async fn kill_and_report_lost(shared: &JobsShared, id: JobId, failure: &str) -> Result<(), String> {
    let job = shared.engine.state().jobs.summary(id);
    // An attempt that was declared lost may still be running, since stopping it is what failed. Remove it, with its
    // output.
    let keep = shared.attempt_to_keep(job.filter(|job| !shared.is_lost_here(*job)));
    let Some(job) = job.filter(|job| shared.is_active_here(*job)) else {
        return remove_attempts(&shared.adapters, id, keep).await;
    };
    let submit = async |report| match shared.report(id, job.attempt, vec![report]).await {
        // The job has moved on from this attempt.
        Ok(()) | Err(Refusal { code: Code::Stale | Code::Denied | Code::NotFound, .. }) => Ok(()),
        Err(refusal) => Err(refusal.to_string()),
    };
    // The attempt may have started. Record that first, so that a restarted daemon that finds no trace of it does not
    // start it again.
    if job.state == JobState::Assigned {
        submit(JobReport::Started { pid: 0, adapter: String::new() }).await?;
    }
    remove_attempts(&shared.adapters, id, None).await?;
    submit(JobReport::Lost { message: format!("its task on this node failed repeatedly: {failure}") }).await
}
