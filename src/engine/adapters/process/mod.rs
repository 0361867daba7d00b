//! The process adapter (`isolation=process`): it runs a job as a sandboxed command on this host.
//!
//! The daemon writes a plan into the run directory and asks the zygote to fork a shim, which becomes the job's parent.
//! The daemon queries a running job through the shim's socket in the run directory, and reads the result of an ended
//! job from the files that the shim leaves. A restarted daemon therefore loses no information.

pub(crate) mod daemon;
pub mod limits;
mod plan;
mod sandbox;
pub mod shim;

pub(super) use plan::VmProcessSpec;
pub use sandbox::host_paths::ReadOnlyPath;
pub use shim::files::check_free_space;
pub(super) use shim::vm_exit::VmExitReport;

use super::{
    Adapter, AdapterError, Attempt, AttemptOutcome, AttemptSpec, CommandLimits, JobOutput, OutputStream, daemon_run_id,
};
use async_trait::async_trait;
use blixard_engine_host::process::boot_id;
use blixard_engine_host::{CgroupLimits, CgroupTree, job_uid};
use blixard_util::blocking;
use daemon::attempt::ProcessAttempt;
use daemon::output::ShimOutputReader;
use limits::{ARGUMENT_BYTES_MAX, DISK_BYTES_MAX, MEMORY_BYTES_MIN, ONE_ARGUMENT_BYTES_MAX, START_TIMEOUT, TASKS_MAX};
use plan::{PLAN, SOCKET, ShimPlan};
use shim::client::run_dir_error;
use shim::protocol::ShimRequest;
use shim::zygote::Zygote;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// The name prefix of the run directories of probe jobs.
const PROBE_PREFIX: &str = "probe-";
/// The cgroup of all shims.
pub const SHIMS_CGROUP: &str = "shims";

/// Keeps alive a warm VM that has no job yet. The VM exits when this is dropped or the daemon dies.
#[derive(Debug)]
pub(super) struct WarmVmGuard {
    _connection: UnixStream,
}

impl WarmVmGuard {
    /// Connects before the shim exists. The request is queued, and is the first that the shim reads, so the daemon
    /// cannot die at a moment that would leak the VM.
    fn connect(socket: &Path) -> io::Result<WarmVmGuard> {
        let mut connection = UnixStream::connect(socket)?;
        connection.write_all(format!("{}\n", ShimRequest::Hold).as_bytes())?;
        Ok(WarmVmGuard { _connection: connection })
    }
}

/// The adapter that runs jobs as sandboxed processes.
#[derive(Debug)]
pub struct ProcessAdapter {
    zygote: Arc<Zygote>,
    dir: PathBuf,
    /// The number of probes so far.
    probes: AtomicU64,
    /// Set after the first successful probe.
    probe_passed: OnceCell<()>,
    groups: Arc<CgroupTree>,
}

impl ProcessAdapter {
    /// Detects the host's support for sandboxing; the error names the missing prerequisite.
    ///
    /// `program` is the blixard executable. `dir` holds the run directories of jobs and of probes (`probe-*`). `tag`
    /// distinguishes this data directory's resources from another's, as in [`blixard_engine_host::HostParts::detect`].
    pub fn detect(program: &Path, dir: &Path, tag: &str) -> Result<ProcessAdapter, AdapterError> {
        let groups = Arc::new(detect_cgroups(tag).map_err(AdapterError::Unavailable)?);
        let (zygote, dir) = (Arc::new(Zygote::new(program)), dir.to_owned());
        Ok(ProcessAdapter { zygote, dir, probes: AtomicU64::new(0), probe_passed: OnceCell::new(), groups })
    }

    /// Lets sandboxed commands read these paths of the host too.
    #[must_use]
    pub fn with_read_only_paths(self, paths: Vec<ReadOnlyPath>) -> ProcessAdapter {
        ProcessAdapter { zygote: Arc::new(self.zygote.with_read_only_paths(paths)), ..self }
    }

    /// The most host memory that the job can use. It includes the working directory, which is a tmpfs.
    pub fn memory_bytes(spec: &AttemptSpec) -> u64 {
        spec.memory_bytes.saturating_add(spec.disk_bytes)
    }

    /// The spec of a no-op job, with a number that no real job has.
    fn probe_spec(&self) -> AttemptSpec {
        let attempt = (u64::from(daemon_run_id()) << 32) | self.probes.fetch_add(1, Ordering::Relaxed);
        AttemptSpec {
            job: u64::MAX,
            attempt,
            index: None,
            scheduled_ms: None,
            argv: vec!["true".to_owned()],
            env: Vec::new(),
            secrets: Vec::new(),
            cpus: 1,
            memory_bytes: 64 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: Some(START_TIMEOUT.as_secs().saturating_mul(1_000)),
            grace_ms: 0,
            output_bytes_max: 4 << 10,
            input: false,
            boot: None,
            container: None,
            has_tree: false,
            egress: None,
            shared_vm_dir: None,
            run_dir: self.dir.join(format!("{PROBE_PREFIX}{attempt}")),
        }
    }

    /// Removes probes left by a daemon that was killed while probing.
    async fn clear_probes(&self) -> Result<(), AdapterError> {
        let unreadable = |error: io::Error| run_dir_error(&self.dir, error);
        let entries = match std::fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(unreadable)?,
        };
        for entry in entries {
            let entry = entry.map_err(unreadable)?;
            let attempt =
                entry.file_name().to_str().and_then(|name| name.strip_prefix(PROBE_PREFIX)?.parse::<u64>().ok());
            // A probe of this run of the daemon may be in progress.
            let is_own = attempt.is_none_or(|attempt| attempt >> 32 == u64::from(daemon_run_id()));
            if !is_own {
                self.remove(&entry.path()).await?;
            }
        }
        Ok(())
    }

    async fn run_probe(&self) -> Result<(), AdapterError> {
        self.clear_probes().await?;
        let spec = self.probe_spec();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&spec.run_dir);
        created.map_err(|error| AdapterError::Unavailable(run_dir_error(&spec.run_dir, error).to_string()))?;
        let outcome = self.run_probe_job(&spec).await;
        let removed = self.remove(&spec.run_dir).await;
        outcome
            .and(removed)
            .map_err(|error| AdapterError::Unavailable(format!("cannot run jobs as processes: {error}")))
    }

    /// Runs the probe job to completion.
    async fn run_probe_job(&self, spec: &AttemptSpec) -> Result<(), AdapterError> {
        let exit = self.start(spec).await?.ended().await?;
        if exit.outcome == AttemptOutcome::Code(0) {
            return Ok(());
        }
        let stderr = self.output(&spec.run_dir, OutputStream::Err).await?.read(0, 512).await?;
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        Err(AdapterError::Failed(format!("the probe job ended with {:?}: {stderr}", exit.outcome)))
    }

    /// Starts a warm VM in the spec's directory. It lives until the returned guard is dropped or
    /// [`ProcessAdapter::hand_over`] gives it a job.
    pub(super) async fn start_warm_vm(
        &self,
        spec: &AttemptSpec,
        machine: VmProcessSpec,
    ) -> Result<WarmVmGuard, AdapterError> {
        let (started, held) = self.launch(spec, Some(machine), WarmVmGuard::connect).await?;
        started.start_confirmation(START_TIMEOUT).await?;
        Ok(held)
    }

    /// Moves a warm VM into a job's run directory and starts the job's timeout.
    pub(super) async fn hand_over(
        &self,
        held: WarmVmGuard,
        from: &Path,
        spec: &AttemptSpec,
    ) -> Result<(), AdapterError> {
        std::fs::rename(from, &spec.run_dir).map_err(|error| run_dir_error(from, error))?;
        let plan = plan::read::<ShimPlan>(&spec.run_dir, PLAN).map_err(|error| run_dir_error(&spec.run_dir, error))?;
        let attempt = ProcessAttempt::new(&spec.run_dir, plan.ok_or(AdapterError::Ended)?, self.groups.clone());
        let AttemptSpec { timeout_ms, grace_ms, output_bytes_max, .. } = *spec;
        let result = attempt.start_clock(CommandLimits { timeout_ms, grace_ms, output_bytes_max }).await;
        drop(held);
        result
    }

    /// Starts the attempt as a sandboxed command or, if `machine` is given, as a VM.
    pub(super) async fn start_attempt(
        &self,
        spec: &AttemptSpec,
        machine: Option<VmProcessSpec>,
    ) -> Result<Arc<dyn Attempt>, AdapterError> {
        let is_vm = machine.is_some();
        let (started, ()) = self.launch(spec, machine, |_socket| Ok(())).await?;
        match started.start_confirmation(START_TIMEOUT).await {
            Ok(()) => Ok(Arc::new(started)),
            // A VM receives its job later, so the job cannot have started.
            Err(error) if is_vm => Err(error),
            Err(error) => Err(started.abort_start(error).await),
        }
    }

    /// Starts a shim. `before_shim` is called with the socket's path before the shim exists.
    async fn launch<T: Send + 'static>(
        &self,
        spec: &AttemptSpec,
        machine: Option<VmProcessSpec>,
        before_shim: fn(&Path) -> io::Result<T>,
    ) -> Result<(ProcessAttempt, T), AdapterError> {
        validate_spec(spec)?;
        let (zygote, groups) = (self.zygote.clone(), self.groups.clone());
        let plan = ProcessAdapter::plan(spec, &groups, machine)?;
        let started = ProcessAttempt::new(&spec.run_dir, plan.clone(), groups.clone());
        let secrets = sandbox::secrets::to_memfd(&spec.secrets);
        let secrets = secrets.map_err(|error| AdapterError::Failed(format!("cannot pass on the secrets: {error}")))?;
        let launched = blocking::run(move || launch(&zygote, &groups, &plan, secrets.as_ref(), before_shim)).await;
        Ok((started, launched.map_err(AdapterError::Failed)??))
    }

    fn plan(spec: &AttemptSpec, groups: &CgroupTree, machine: Option<VmProcessSpec>) -> Result<ShimPlan, AdapterError> {
        let group = format!("{}-{}", spec.job, spec.attempt);
        Ok(ShimPlan {
            uid: job_uid(spec.job),
            cgroups: groups.dirs(&group),
            group,
            shim_cgroups: groups.dirs(SHIMS_CGROUP),
            boot_id: boot_id().map_err(|error| AdapterError::Failed(error.to_string()))?,
            order: AttemptSpec { secrets: Vec::new(), ..spec.clone() },
            machine,
        })
    }
}

/// The name of the cgroup that the attempt in this run directory uses, if its plan can be read.
pub fn cgroup_of(run_dir: &Path) -> Option<String> {
    plan::read::<ShimPlan>(run_dir, PLAN).ok().flatten().map(|plan| plan.group)
}

/// Detects the cgroup hierarchies; the error names the missing prerequisite.
fn detect_cgroups(tag: &str) -> Result<CgroupTree, String> {
    if !rustix::process::geteuid().is_root() {
        let why = "not running as root: jobs need their own users and namespaces; run blixard as root";
        return Err(why.to_owned());
    }
    let groups =
        CgroupTree::detect(&format!("{tag}.jobs")).map_err(|error| format!("cannot limit job resources: {error}"))?;
    match groups.missing_controllers().as_slice() {
        [] => Ok(groups),
        lacking => {
            Err(format!("cannot limit job resources: this host has no cgroup controller {}", lacking.join(", ")))
        }
    }
}

/// The blocking part of a start: writes the plan, creates the cgroups and the socket, and forks the shim.
fn launch<T>(
    zygote: &Zygote,
    groups: &CgroupTree,
    plan: &ShimPlan,
    secrets: Option<&File>,
    before_shim: fn(&Path) -> io::Result<T>,
) -> Result<T, AdapterError> {
    let spec = &plan.order;
    let run_dir = &spec.run_dir;
    let to_error = |error: io::Error| run_dir_error(run_dir, error);
    let dir = plan::open(run_dir).map_err(to_error)?;
    match plan::write_in_place(dir.as_fd(), PLAN, plan) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(run_dir_error(run_dir, "this run directory was already used"));
        }
        written => written.map_err(to_error)?,
    }
    let limits = CgroupLimits {
        memory_bytes: Some(
            ProcessAdapter::memory_bytes(spec).saturating_add(plan.machine.as_ref().map_or(0, |m| m.memory_bytes)),
        ),
        without_swap: true,
        tasks_max: Some(TASKS_MAX),
        cpus: Some(spec.cpus),
        weight: spec.cpus,
    };
    // Create the job's cgroup first: the shims' cgroup is removed only when no other exists.
    let created =
        groups.create(&plan.group, &limits).and_then(|_| groups.create(SHIMS_CGROUP, &CgroupLimits::default()));
    created.map_err(|error| AdapterError::Failed(error.to_string()))?;
    // The directory's path may exceed the length limit of a socket path.
    let socket = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()));
    let listener = UnixListener::bind(&socket).map_err(to_error)?;
    let done = before_shim(&socket).map_err(to_error)?;
    zygote.start_shim(dir.as_fd(), listener.as_fd(), secrets.map(File::as_fd)).map_err(to_error)?;
    Ok(done)
}

fn validate_spec(spec: &AttemptSpec) -> Result<(), AdapterError> {
    let refuse = |why: String| Err(AdapterError::Refused(why));
    if spec.argv.first().is_none_or(String::is_empty) {
        return refuse("no program to run: give cmd= or argv=".to_owned());
    }
    let variables = spec.variables();
    if let Some((name, _)) = variables.iter().find(|(name, _)| name.is_empty() || name.contains('=')) {
        return refuse(format!("'{name}' is not a legal variable name"));
    }
    let mut total = 0_usize;
    let words = spec.argv.iter().map(String::len).chain(variables.iter().map(|(n, v)| n.len() + v.len() + 1));
    for length in words {
        if length > ONE_ARGUMENT_BYTES_MAX {
            return refuse(format!("an argument or variable exceeds the limit of {ONE_ARGUMENT_BYTES_MAX} bytes"));
        }
        total = total.saturating_add(length);
    }
    if total > ARGUMENT_BYTES_MAX {
        return refuse(format!("the arguments and variables exceed the total limit of {ARGUMENT_BYTES_MAX} bytes"));
    }
    if spec.argv.iter().chain(variables.iter().flat_map(|(n, v)| [n, v])).any(|word| word.contains('\0')) {
        return refuse("an argument or variable contains a NUL byte".to_owned());
    }
    if spec.cpus == 0 || spec.memory_bytes < MEMORY_BYTES_MIN {
        return refuse(format!("a job needs at least 1 CPU and {} MiB of memory", MEMORY_BYTES_MIN >> 20));
    }
    if spec.disk_bytes > DISK_BYTES_MAX {
        let max_gib = DISK_BYTES_MAX >> 30;
        return refuse(format!(
            "disk= is limited to {max_gib}G for isolation=process, because the files are held in memory"
        ));
    }
    Ok(())
}

#[async_trait]
impl Adapter for ProcessAdapter {
    fn name(&self) -> &'static str {
        "process"
    }

    /// A success is cached, because other adapters that are built on this one probe it too.
    async fn probe(&self) -> Result<(), AdapterError> {
        self.probe_passed.get_or_try_init(|| self.run_probe()).await.copied()
    }

    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        self.start_attempt(spec, None).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        let Some(plan) = plan::read::<ShimPlan>(run_dir, PLAN).map_err(|error| run_dir_error(run_dir, error))? else {
            return Ok(None);
        };
        let started = ProcessAttempt::new(run_dir, plan, self.groups.clone());
        if !started.is_alive().await? && !started.may_have_started()? {
            return Ok(None);
        }
        // If the shim is gone, `ended` reports whether and how the job started.
        match started.start_confirmation(START_TIMEOUT).await {
            Ok(()) => {}
            Err(error) if started.is_alive().await? => return Err(error),
            // A process of the dying daemon still had the socket, and no shim has followed.
            Err(_) if !started.may_have_started()? => return Ok(None),
            Err(_) => {}
        }
        Ok(Some(Arc::new(started)))
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        let to_error = |error: io::Error| run_dir_error(run_dir, error);
        if let Some(plan) = plan::read::<ShimPlan>(run_dir, PLAN).map_err(to_error)? {
            let groups = self.groups.clone();
            let started = ProcessAttempt::new(run_dir, plan.clone(), groups.clone());
            started.terminate().await?;
            daemon::leftover::kill_cgroup(&plan).await.map_err(AdapterError::Failed)?;
            // The remaining steps are short, so run them in one blocking task.
            let dir = run_dir.to_owned();
            let removed = blocking::run(move || {
                groups.remove(&plan.group).map_err(|error| AdapterError::Failed(error.to_string()))?;
                groups.remove_if_alone(SHIMS_CGROUP);
                daemon::leftover::remove_tree_blocking(&dir).map_err(|error| run_dir_error(&dir, error))
            });
            return removed.await.map_err(AdapterError::Failed)?;
        }
        daemon::leftover::remove_tree(run_dir.to_owned()).await.map_err(to_error)
    }

    /// Removes the shims' cgroup at shutdown, since job results may be retained for longer than the daemon runs.
    async fn run_background(&self, stop: CancellationToken) {
        stop.cancelled().await;
        let groups = self.groups.clone();
        if let Err(why) = blocking::run(move || groups.remove_if_alone(SHIMS_CGROUP)).await {
            blixard_util::warn!(why, "cannot remove the shims' cgroup; leaving it for the next start");
        }
    }

    async fn output(&self, run_dir: &Path, which: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        Ok(Box::new(ShimOutputReader::new(run_dir, which)))
    }
}
