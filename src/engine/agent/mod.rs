//! The node agent: reconciles this host with the desired state, and reports the actual state to the log.
//!
//! - VMs: the reconciler wakes one [`Actor`](actor::Actor) per changed VM. The actor picks a step with a pure function,
//!   performs it and reports. Starting a VM acquires its disk, images, cloud-init seed and host resources; stopping it
//!   releases them.
//! - Jobs: runs the attempts that are placed on this node.
//! - Images: imports, fetches and registers the images of this host.
//! - Leases: renews this node's lease, on which its fenced VMs depend, and expires those of other nodes.
//! - Network: DHCP, DNS, NAT, published ports and anti-spoofing for this host's guests.
//! - Local records: state kept outside the log, and detection of a data directory that was copied or moved.
//! - Monitoring: VM and host stats, and the offset of the wall clock from the leader's.
//! - Teardown: powering off guests before the host shuts down, and decommissioning a removed node.
//!
//! The [`Supervisor`] restarts tasks that fail.

mod copy_detection;
mod decommission;
mod host_shutdown;
mod images;
mod jobs;
pub mod lease;
mod network;
mod stats;
mod vm;

pub use crate::util::supervisor::{RestartPolicy, Supervisor, WeakSupervisor};
pub use copy_detection::check_origin;
pub use decommission::decommission;
pub use host_shutdown::GUEST_SHUTDOWN_TIMEOUT;
pub use images::{ImageStore, ImportProgress, PeerReader, Upload, catalogue, parse_url};
pub use vm::disk::OpenRemoteDisk;
pub use vm::resources::{Leftovers, Resource};

use super::ChunkReader;
use super::Engine;
use super::LocalHost;
use super::adapters::{Adapter, JobOutput, OutputStream};
use super::host::{HostError, HostParts};
use super::hypervisor::{Capabilities, Console, Hypervisor, HypervisorError, Instance};
use super::state::node::NO_HYPERVISOR;
use super::state::{Command, JobId, NodeId, Principal, State, VmId};
use crate::text::{Code, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;
use images::{ImagesWatch, KernelImages};
use jobs::JobRunner;
use lease::clock_offset::ClockOffset;
use lease::renew::LeaseHolder;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use vm::reconciler::ActorSlot;
use vm::record::VmRecords;
use vm::seed::GuestAgent;

/// The initial delay before a failed report is retried. It doubles up to [`REPORT_BACKOFF_MAX`].
const REPORT_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The delay before a failed host operation is retried. The host gives no notification when a busy resource is freed.
const HOST_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The images directory is rescanned once it has not changed for this long.
const IMAGES_DEBOUNCE: Duration = Duration::from_secs(2);
/// The longest that continuous changes can postpone a rescan.
const IMAGES_DEBOUNCE_MAX: Duration = Duration::from_secs(60);
const REPORT_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Why the agent failed to start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// An I/O error in the data directory.
    #[error("{0}: {1}")]
    Io(PathBuf, std::io::Error),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    /// The log rejected the `NodeUp` report.
    #[error("cannot report that this node is up: {0}")]
    Refused(Refusal),
    /// A task could not be started.
    #[error("{0}")]
    Task(String),
    /// The data directory was copied or moved while a VM was running.
    #[error(
        "vm {vm} is still running with its disk in {dir}, from which this data directory was copied or moved: the \
         guest's writes would be lost; restore that directory, start blixard with it, and stop its VMs before moving \
         it", dir = .dir.display()
    )]
    DataDirMoved {
        vm: u64,
        /// The original data directory.
        dir: PathBuf,
    },
    /// The data directory comes from another host, where a VM may still be running.
    #[error(
        "vm {vm} may still be running on the host that this data directory came from ({previous_host} in \
         /sys/class/dmi/id/product_uuid): stop its VMs there, or power that host off permanently; then remove {file} \
         and start again", file = .file.display()
    )]
    OtherHost {
        vm: u64,
        /// The product UUID of the other host.
        previous_host: String,
        /// The file that records which host the directory belongs to.
        file: PathBuf,
    },
}

/// Changes the log filter. It is a callback because `main` owns the tracing subscriber.
pub type SetLogFilter = Arc<dyn Fn(&str) -> Result<(), Refusal> + Send + Sync>;

/// Creates a single-use join token, and returns it with the SHA-256 of its secret. The daemon's wiring supplies it.
pub type CreateJoinToken = Arc<dyn Fn() -> Result<(String, [u8; 32]), Refusal> + Send + Sync>;

/// The agent's configuration.
#[derive(Clone)]
pub struct AgentOptions {
    pub node: NodeId,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The images directory.
    pub images_dir: PathBuf,
    /// The `blixard-guest` executable for cloud-init seeds.
    pub guest_agent: PathBuf,
    /// Total memory available to guests. `None` uses the amount that the hypervisor detects.
    pub memory_bytes: Option<u64>,
    /// Total vCPUs available to guests. `None` means no limit.
    pub cpus: Option<u32>,
    /// Settings for renewing this node's lease and expiring those of other nodes.
    pub lease: lease::expiry::LeaseOptions,
    pub set_log_filter: SetLogFilter,
    pub create_join_token: CreateJoinToken,
    pub open_remote_disk: OpenRemoteDisk,
    /// The adapters available for running jobs.
    pub adapters: Vec<Arc<dyn Adapter>>,
    /// One message per unavailable adapter, with the reason.
    pub adapters_missing: Vec<String>,
}

/// A short tag that distinguishes this data directory's network devices from those of other daemons on the same host.
pub fn device_tag(data_dir: &Path) -> String {
    use std::os::unix::ffi::OsStrExt;
    let hash = images::hex(&Sha256::digest(data_dir.as_os_str().as_bytes()));
    hash.chars().take(5).collect()
}

/// The directory of markers that record which VMs' disks have been created.
fn disk_markers_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("disks")
}

fn host_cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// The size of the file system that holds the guests' disks.
fn disk_bytes(data_dir: &Path) -> Result<u64, std::io::Error> {
    let stat = rustix::fs::statvfs(data_dir)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// State shared by all parts of the agent.
struct AgentShared {
    engine: Engine,
    hypervisor: Arc<dyn Hypervisor>,
    host: HostParts,
    capabilities: Capabilities,
    images: KernelImages,
    image_faults: Mutex<Vec<String>>,
    guest_agent: GuestAgent,
    records: VmRecords,
    leftovers: Leftovers,
    lease: Arc<LeaseHolder>,
    clock_offset: watch::Receiver<Option<ClockOffset>>,
    supervisor: WeakSupervisor,
    options: AgentOptions,
    jobs: JobRunner,
    network: network::GuestNetwork,
    /// The VMs that have, or had, an actor.
    actors: Mutex<HashMap<VmId, ActorSlot>>,
    actors_created: AtomicU64,
    /// Limits the number of concurrent disk readers.
    disk_read_slots: Arc<Semaphore>,
    disk_writes: vm::disk::WriteLocks,
    /// The running VMs, for console access.
    instances: Mutex<HashMap<VmId, Arc<dyn Instance>>>,
}

/// Submits the commands as one entry. Reports are idempotent, so transient errors are retried until the entry commits.
/// Any other refusal is returned.
async fn report(engine: &Engine, commands: &[Command]) -> Result<(), Refusal> {
    report_with_retry(engine, commands, |code| matches!(code, Code::Again | Code::TimedOut | Code::NoSpace)).await
}

/// Like [`report`], but retries only the codes that `is_transient` accepts.
async fn report_with_retry(
    engine: &Engine,
    commands: &[Command],
    is_transient: fn(Code) -> bool,
) -> Result<(), Refusal> {
    let mut delay = REPORT_BACKOFF_MIN;
    loop {
        match engine.submit(Principal::Agent, commands.to_vec()).await {
            Ok(_replies) => return Ok(()),
            Err(refusal) if is_transient(refusal.code) => {
                let command = commands.last().map(tracing::field::display);
                tracing::warn!(command, %refusal, "report failed; retrying");
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(REPORT_BACKOFF_MAX);
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

fn pool_ids(state: &State) -> Vec<u64> {
    state.ipam().pools().map(|pool| pool.id()).collect()
}

impl AgentShared {
    async fn report(&self, command: Command) -> Result<(), Refusal> {
        report(&self.engine, &[command]).await
    }

    fn instances(&self) -> std::sync::MutexGuard<'_, HashMap<VmId, Arc<dyn Instance>>> {
        self.instances.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn image_faults(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.image_faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle to this host's agent. Clones share the same state.
#[derive(Clone)]
pub struct Agent(Arc<AgentShared>);

impl Agent {
    /// Probes the host, registers its images, reports the node up, adopts running VMs and removes orphaned resources.
    pub async fn start(
        engine: Engine,
        hypervisor: Arc<dyn Hypervisor>,
        host: HostParts,
        supervisor: Supervisor,
        options: AgentOptions,
    ) -> Result<Agent, AgentError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |error| AgentError::Io(path, error)
        };
        // Leases come first: VMs that are already running may depend on them.
        let lease = start_leases(&engine, &host, &supervisor, &options)?;
        let clock_offset = start_clock_offset(&engine, &lease, &supervisor)?;
        let records = VmRecords::open(&options.data_dir).map_err(io(&options.data_dir.join("vms")))?;
        let leftovers = Leftovers::open(&options.data_dir).map_err(io(&options.data_dir.join("leftovers")))?;
        let host_boot = host.processes.boot_id()?;
        let capabilities = hypervisor.probe(host.guest_ids(0)).await;
        let images = KernelImages::new(&options.images_dir);
        let up = Command::NodeUp {
            host_boot,
            hypervisor: if capabilities.can_run_guests() { hypervisor.name() } else { NO_HYPERVISOR }.to_owned(),
            memory_bytes: options.memory_bytes.unwrap_or(capabilities.memory_bytes),
            cpus: host_cpus(),
            vcpus_max: options.cpus,
            arch: std::env::consts::ARCH.to_owned(),
            disk_bytes: disk_bytes(records.root()).map_err(io(records.root()))?,
        };
        // Register images before `NodeUp` restarts this node's VMs, which need them.
        let image_faults = scan_images(&engine, &images, &options).await;
        engine.submit(Principal::Agent, vec![up]).await.map_err(AgentError::Refused)?;
        let jobs = JobRunner::start(&engine, &options, &images, &supervisor).await?;
        let agent = Agent(Arc::new(AgentShared {
            network: network::GuestNetwork::new(&host, &options),
            engine,
            hypervisor,
            host,
            capabilities,
            images,
            image_faults: Mutex::new(image_faults),
            guest_agent: GuestAgent::new(&options.guest_agent),
            records,
            leftovers,
            lease,
            clock_offset,
            supervisor: supervisor.downgrade(),
            options,
            jobs,
            actors: Mutex::default(),
            actors_created: AtomicU64::new(0),
            disk_read_slots: Arc::new(Semaphore::new(vm::disk::DISK_READERS_MAX)),
            disk_writes: vm::disk::WriteLocks::default(),
            instances: Mutex::default(),
        }));
        agent.0.guest_agent.check().await;
        network::start(&agent.0).map_err(AgentError::Task)?;
        vm::reconciler::clean_up_orphans(&agent.0).await?;
        vm::disk::recover(&agent.0).await.map_err(io(agent.0.records.root()))?;
        vm::reconciler::start(&agent.0).map_err(AgentError::Task)?;
        Ok(agent)
    }

    /// Watches the images directory until `stop`, registering new or changed images and unregistering removed ones.
    ///
    /// Never fails: problems appear in the node's `status`.
    pub async fn watch_images(self, stop: CancellationToken) -> Result<(), String> {
        let watching = async {
            loop {
                let Err(reason) = self.watch_images_dir().await;
                self.rescan_images().await;
                // The directory may still be created, or reappear.
                let fault = format!("changes to the images directory are detected late: {reason}");
                self.0.image_faults().push(fault);
                tokio::time::sleep(HOST_RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = watching => {}
            () = stop.cancelled() => {}
        }
        Ok(())
    }

    async fn watch_images_dir(&self) -> Result<std::convert::Infallible, String> {
        let watch = Arc::new(ImagesWatch::new().map_err(|error| error.to_string())?);
        loop {
            self.0.images.watch(&watch).await?;
            // Also scan on the first pass: images may have changed since the scan at startup.
            self.rescan_images().await;
            // A fault can clear without an inotify event, for example when a disk returns or a file becomes readable.
            let has_faults = !self.0.image_faults().is_empty();
            tokio::select! {
                event = watch.next_event() => event.map_err(|error| error.to_string())?,
                () = tokio::time::sleep(HOST_RETRY_DELAY), if has_faults => continue,
            }
            // Debounce until a copy in progress has finished, and add watches for new subdirectories meanwhile.
            let deadline = tokio::time::Instant::now() + IMAGES_DEBOUNCE_MAX;
            while tokio::time::Instant::now() < deadline
                && let Ok(event) = tokio::time::timeout(IMAGES_DEBOUNCE, watch.next_event()).await
            {
                event.map_err(|error| error.to_string())?;
                self.0.images.watch(&watch).await?;
            }
        }
    }

    async fn rescan_images(&self) {
        let AgentShared { images, engine, options, .. } = &*self.0;
        let faults = scan_images(engine, images, options).await;
        *self.0.image_faults() = faults;
        self.0.guest_agent.check().await;
    }

    /// Reports that the node is going down and accepts no more work, retrying until the entry commits. VMs keep
    /// running; the supervisor stops the tasks.
    pub async fn report_down(&self) -> Result<(), Refusal> {
        self.0.report(Command::NodeDown).await
    }

    /// Stops DHCP and DNS. Removes the bridges and firewall rules unless a VM is still running.
    pub async fn shut_down_network(&self) -> Result<(), HostError> {
        let pools = pool_ids(&self.0.engine.state());
        let services = network::shut_down(&self.0).await;
        self.0.host.net.prune_bridges(&pools).await.and(services)
    }

    /// Resources that could not be released, each with the reason.
    pub fn leftovers(&self) -> Vec<(Resource, String)> {
        self.0.leftovers.list()
    }
}

/// Starts the tasks that renew this node's lease and expire those of other nodes.
fn start_leases(
    engine: &Engine,
    host: &HostParts,
    supervisor: &Supervisor,
    options: &AgentOptions,
) -> Result<Arc<LeaseHolder>, AgentError> {
    let AgentOptions { node, lease: lease_options, .. } = *options;
    let holder = Arc::new(LeaseHolder::open(&options.data_dir, host, lease_options)?);
    if engine.state().vms_on(node).any(|vm| vm.fenced && vm.is_active()) {
        holder.require();
    }
    let (task_holder, task_engine) = (holder.clone(), engine.clone());
    let renew = move |stop| {
        let (task_holder, task_engine) = (task_holder.clone(), task_engine.clone());
        async move { task_holder.run(task_engine, node, stop).await }
    };
    supervisor.start("lease", RestartPolicy::VITAL, renew).map_err(AgentError::Task)?;
    let task_engine = engine.clone();
    let watch = move |stop| lease::expiry::watch(task_engine.clone(), node, lease_options, stop);
    supervisor.start("lease-watch", RestartPolicy::VITAL, watch).map_err(AgentError::Task)?;
    Ok(holder)
}

/// Starts the task that measures the clock offset at each lease renewal.
fn start_clock_offset(
    engine: &Engine,
    lease: &Arc<LeaseHolder>,
    supervisor: &Supervisor,
) -> Result<watch::Receiver<Option<ClockOffset>>, AgentError> {
    let (found, clock_offset) = watch::channel(None);
    let (task_engine, lease) = (engine.clone(), lease.clone());
    let measure = move |stop| lease::clock_offset::measure(task_engine.clone(), lease.renewals(), found.clone(), stop);
    supervisor.start("clock-offset", RestartPolicy::VITAL, measure).map_err(AgentError::Task)?;
    Ok(clock_offset)
}

/// Scans the images directory and updates the log to match. Returns one message per problem.
async fn scan_images(engine: &Engine, images: &KernelImages, options: &AgentOptions) -> Vec<String> {
    match images.scan(&options.data_dir).await {
        Ok((found, scan_faults)) => [scan_faults, register_images(engine, options.node, found).await].concat(),
        Err(reason) => vec![reason],
    }
}

/// Registers this host's images and unregisters those that are gone. A refusal concerns only that image, so it is
/// returned as a message and does not stop the agent.
async fn register_images(engine: &Engine, node: NodeId, found: Vec<images::ScannedImage>) -> Vec<String> {
    let state = engine.state();
    let is_present = |name: &str| found.iter().any(|image| image.name == name);
    let gone = state
        .images()
        .filter(|image| image.import.is_none() && image.nodes.contains(&node) && !is_present(&image.name));
    let gone = gone.map(|image| image.name.clone());
    let is_known = |image: &images::ScannedImage| {
        state.image_named(&image.name).and_then(|known| known.sha256_on(node)) == Some(image.sha256.as_str())
    };
    let mut commands: Vec<(String, Command)> =
        gone.map(|name| (format!("the image '{name}' is no longer present"), Command::ImageForget { name })).collect();
    let changed: Vec<images::ScannedImage> = found.iter().filter(|image| !is_known(image)).cloned().collect();
    drop(state);
    commands.extend(changed.into_iter().map(|images::ScannedImage { name, size_bytes, sha256 }| {
        (format!("the image '{name}' cannot be used"), Command::ImageRegister { name, size_bytes, sha256 })
    }));
    let mut faults = Vec::new();
    for (context, command) in commands {
        // `NoSpace` is not retried here: the cluster's image limit is not transient.
        let commands = [command];
        let registered = report_with_retry(engine, &commands, |code| matches!(code, Code::Again | Code::TimedOut));
        if let Err(refusal) = registered.await {
            faults.push(format!("{context}: {refusal}"));
        }
    }
    faults
}

impl LocalHost for Agent {
    fn console_log(&self, vm: VmId) -> Result<Bytes, Refusal> {
        let unreadable = |e| Refusal::fault(format!("cannot read the console log: {e}"));
        let mut text = Vec::new();
        for run_dir in self.0.records.run_dirs(vm.0) {
            text.extend(self.0.hypervisor.console_log(&run_dir).map_err(unreadable)?);
        }
        Ok(text.into())
    }

    fn console(&self, vm: VmId) -> BoxFuture<'static, Result<Console, Refusal>> {
        let instance = self.0.instances().get(&vm).cloned();
        Box::pin(async move {
            let not_running = || Refusal::busy(format!("console busy: vm {vm} is not running; start it"));
            instance.ok_or_else(not_running)?.console().await.map_err(|error| match error {
                HypervisorError::Gone => not_running(),
                other => Refusal::fault(other.to_string()),
            })
        })
    }

    fn vm_disk(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal> {
        vm::disk::read_for_move(&self.0, vm)
    }

    fn disks(&self) -> Option<&dyn super::local::vm_disks::VmDisks> {
        Some(self)
    }

    fn vm_stats(&self, vm: VmId) -> BoxFuture<'static, Result<Vec<(&'static str, String)>, Refusal>> {
        let shared = self.0.clone();
        Box::pin(async move { stats::of_vm(&shared, vm).await })
    }

    fn job_output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> BoxFuture<'static, Result<Option<Box<dyn JobOutput>>, Refusal>> {
        let jobs = self.0.jobs.clone();
        Box::pin(async move { jobs.output(job, attempt, stream).await })
    }

    fn job_files(&self, job: JobId, attempt: u64) -> Result<Option<ChunkReader>, Refusal> {
        self.0.jobs.files(job, attempt)
    }

    fn job_started(&self, job: JobId, attempt: u64) -> BoxFuture<'static, ()> {
        let jobs = self.0.jobs.clone();
        Box::pin(async move { jobs.wait_until_running(job, attempt).await })
    }

    fn node_stats(&self) -> Result<Vec<(&'static str, String)>, Refusal> {
        stats::of_host(&self.0)
    }

    fn status(&self) -> Vec<(String, String)> {
        let shared = &self.0;
        let mut lines: Vec<(String, String)> = Vec::new();
        let mut line = |key: &str, value: String| lines.push((key.to_owned(), value));
        line("hypervisor", shared.capabilities.version.clone());
        line("accelerator", shared.capabilities.accelerator.clone());
        line("cgroups", shared.host.cgroups.describe());
        line("network", shared.host.net.describe());
        match shared.host.guest_uid_base {
            Some(base) => line("guest-uid", format!("{base} + number")),
            None => line("guest-uid", rustix::process::geteuid().as_raw().to_string()),
        }
        if let Some(offset) = *shared.clock_offset.borrow() {
            line("clock-offset", offset.to_string());
            offset.warning().into_iter().for_each(|warning| line("warning", warning));
        }
        shared.network.warnings().into_iter().for_each(|warning| line("warning", warning));
        line("machines", shared.instances().len().to_string());
        shared.jobs.status().into_iter().for_each(|(key, value)| line(&key, value));
        let image_faults = shared.image_faults().clone();
        for missing in shared.capabilities.warnings.iter().chain(&shared.host.missing) {
            line("missing", format!("{missing} (detected at startup: restart this node after fixing it)"));
        }
        image_faults.into_iter().for_each(|fault| line("missing", fault));
        shared.images.warnings().into_iter().for_each(|warning| line("warning", warning));
        shared.guest_agent.warning().into_iter().for_each(|warning| line("missing", warning));
        for (resource, reason) in shared.leftovers.list() {
            line("leftover", format!("{resource}: {reason}"));
        }
        for (task, is_running) in shared.engine.tasks() {
            line("task", format!("engine/{task} {}", if is_running { "running" } else { "ended" }));
        }
        for task in shared.supervisor.upgrade().map(|s| s.status_lines()).unwrap_or_default() {
            line("task", task);
        }
        lines
    }

    fn ports(&self) -> Option<&dyn super::PortCheck> {
        Some(&self.0.network)
    }

    fn invite(&self) -> Result<(String, [u8; 32]), Refusal> {
        (self.0.options.create_join_token)()
    }

    fn set_log_filter(&self, directive: &str) -> Result<(), Refusal> {
        (self.0.options.set_log_filter)(directive)
    }
}
