//! `isolation=process`: a job is a command on this host, contained (`docs/process-jobs.md` says how far).
//!
//! The daemon writes a plan into the run folder and has a shim made there (`nursery.rs`), which is the job's parent from then on (`shim.rs`). All that
//! the daemon knows of a running job it asks the shim, by the socket in the run folder; what has ended is read from the files that the shim
//! left. So a daemon that was killed knows as much after its next start as it did before.

mod daemon;
pub mod limits;
mod plan;
mod sandbox;
pub mod shim;

pub(super) use plan::VmProcessSpec;
pub(super) use shim::vm_exit::VmExitReport;

use super::{Adapter, AdapterError, Attempt, AttemptOutcome, AttemptSpec, JobOutput, OutputStream, daemon_run_id};
use crate::engine::host::process::boot_id;
use crate::engine::host::{CgroupLimits, CgroupTree, job_uid};
use crate::util::blocking;
use async_trait::async_trait;
use daemon::attempt::ProcessAttempt;
use daemon::output::ShimOutputReader;
use limits::{ARGUMENT_BYTES_MAX, DISK_BYTES_MAX, MEMORY_BYTES_MIN, ONE_ARGUMENT_BYTES_MAX, START_TIMEOUT, TASKS_MAX};
use plan::{PLAN, SOCKET, ShimPlan};
use shim::client::run_dir_error;
use shim::protocol::ShimRequest;
use shim::zygote::Zygote;
use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// What the names of folders in which it is tried out begin with.
const PROBE_PREFIX: &str = "probe-";
/// The cgroup of all shims.
const SHIMS_CGROUP: &str = "shims";

/// Keeps a process that has no job yet. Without it, or without this daemon, that ends.
#[derive(Debug)]
pub(super) struct WarmVmGuard {
    _connection: UnixStream,
}

impl WarmVmGuard {
    /// At a socket that has no shim yet: what is said waits there, and is the first that the shim hears. So there is no moment in which the daemon
    /// could die and leave a machine that nobody holds.
    fn connect(socket: &Path) -> io::Result<WarmVmGuard> {
        let mut connection = UnixStream::connect(socket)?;
        connection.write_all(format!("{}\n", ShimRequest::Hold).as_bytes())?;
        Ok(WarmVmGuard { _connection: connection })
    }
}

/// Commands on this host.
#[derive(Debug)]
pub struct ProcessAdapter {
    zygote: Arc<Zygote>,
    dir: PathBuf,
    /// So often it was tried out.
    probes: AtomicU64,
    /// It has worked.
    probe_passed: OnceCell<()>,
    groups: Arc<CgroupTree>,
}

impl ProcessAdapter {
    /// With what this host has. `program` is blixard's own; `dir` is where the run folders of jobs are, and where it tries itself out, in
    /// folders whose names begin with `probe-`; `tag` tells what is made for this data folder from another's, as in
    /// [`crate::engine::host::HostParts::detect`].
    ///
    /// # Errors
    /// Jobs can't be contained here: what is missing.
    pub fn detect(program: &Path, dir: &Path, tag: &str) -> Result<ProcessAdapter, AdapterError> {
        let groups = Arc::new(detect_cgroups(tag).map_err(AdapterError::Unavailable)?);
        let (zygote, dir) = (Arc::new(Zygote::new(program)), dir.to_owned());
        Ok(ProcessAdapter { zygote, dir, probes: AtomicU64::new(0), probe_passed: OnceCell::new(), groups })
    }

    /// What the job takes of the host's memory at most, in bytes: its work folder lies there, too, while it runs.
    pub fn memory_bytes(spec: &AttemptSpec) -> u64 {
        spec.memory_bytes.saturating_add(spec.disk_bytes)
    }

    /// A job that does nothing, as no other is numbered.
    fn probe_spec(&self) -> AttemptSpec {
        let attempt = (u64::from(daemon_run_id()) << 32) | self.probes.fetch_add(1, Ordering::Relaxed);
        AttemptSpec {
            job: u64::MAX,
            attempt,
            index: None,
            scheduled_ms: None,
            argv: vec!["true".to_owned()],
            env: Vec::new(),
            cpus: 1,
            memory_bytes: 64 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: Some(START_TIMEOUT.as_secs().saturating_mul(1_000)),
            grace_ms: 0,
            output_bytes_max: 4 << 10,
            input: false,
            boot: None,
            shared_vm_dir: None,
            run_dir: self.dir.join(format!("{PROBE_PREFIX}{attempt}")),
        }
    }

    /// What a daemon that was killed while it tried itself out has left.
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
            // One of this life may be at work.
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
        outcome.and(removed).map_err(|error| AdapterError::Unavailable(format!("jobs can't run as processes: {error}")))
    }

    /// Runs it to its end.
    async fn run_probe_job(&self, spec: &AttemptSpec) -> Result<(), AdapterError> {
        let exit = self.start(spec).await?.ended().await?;
        if exit.outcome == AttemptOutcome::Code(0) {
            return Ok(());
        }
        let stderr = self.output(&spec.run_dir, OutputStream::Err).await?.read(0, 512).await?;
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        Err(AdapterError::Failed(format!("a job that does nothing ended with {:?}: {stderr}", exit.outcome)))
    }

    /// A machine that waits for a job in this folder: it is there until `WarmVmGuard` is dropped, or [`ProcessAdapter::hand_over`] has given it one.
    pub(super) async fn start_warm_vm(
        &self,
        spec: &AttemptSpec,
        machine: VmProcessSpec,
    ) -> Result<WarmVmGuard, AdapterError> {
        let (started, held) = self.launch(spec, Some(machine), WarmVmGuard::connect).await?;
        started.start_confirmation(START_TIMEOUT).await?;
        Ok(held)
    }

    /// Moves what is held into the run folder of an order, whose time begins.
    pub(super) async fn hand_over(
        &self,
        held: WarmVmGuard,
        from: &Path,
        spec: &AttemptSpec,
    ) -> Result<(), AdapterError> {
        std::fs::rename(from, &spec.run_dir).map_err(|error| run_dir_error(from, error))?;
        let plan = plan::read::<ShimPlan>(&spec.run_dir, PLAN).map_err(|error| run_dir_error(&spec.run_dir, error))?;
        let result = ProcessAttempt::new(&spec.run_dir, plan.ok_or(AdapterError::Ended)?, self.groups.clone())
            .start_timeout(spec)
            .await;
        drop(held);
        result
    }

    /// Starts it, as a command of this host or, with a machine, as that.
    pub(super) async fn start_attempt(
        &self,
        spec: &AttemptSpec,
        machine: Option<VmProcessSpec>,
    ) -> Result<Arc<dyn Attempt>, AdapterError> {
        let is_vm = machine.is_some();
        let (started, ()) = self.launch(spec, machine, |_socket| Ok(())).await?;
        match started.start_confirmation(START_TIMEOUT).await {
            Ok(()) => Ok(Arc::new(started)),
            // A machine is told later what it is for.
            Err(error) if is_vm => Err(error),
            Err(error) => Err(started.abort_start(error).await),
        }
    }

    /// Has a shim made. `before_shim` is done with its socket before there is one.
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
        let launched = blocking::run(move || launch(&zygote, &groups, &plan, before_shim)).await;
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
            order: spec.clone(),
            machine,
        })
    }
}

/// Or what is missing: a sentence.
fn detect_cgroups(tag: &str) -> Result<CgroupTree, String> {
    if !rustix::process::geteuid().is_root() {
        let why = "not running as root: jobs can't have users and namespaces of their own; run blixard as root";
        return Err(why.to_owned());
    }
    let groups =
        CgroupTree::detect(&format!("{tag}.jobs")).map_err(|error| format!("jobs can't be limited: {error}"))?;
    match groups.missing_controllers().as_slice() {
        [] => Ok(groups),
        lacking => Err(format!("jobs can't be limited: this host has no cgroup controller {}", lacking.join(", "))),
    }
}

/// All of a start that blocks: the plan, the cgroups, the socket, the shim's process.
fn launch<T>(
    zygote: &Zygote,
    groups: &CgroupTree,
    plan: &ShimPlan,
    before_shim: fn(&Path) -> io::Result<T>,
) -> Result<T, AdapterError> {
    let spec = &plan.order;
    let run_dir = &spec.run_dir;
    let to_error = |error: io::Error| run_dir_error(run_dir, error);
    let dir = plan::open(run_dir).map_err(to_error)?;
    match plan::write_in_place(dir.as_fd(), PLAN, plan) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(run_dir_error(run_dir, "something was started in this folder before"));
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
    // The shims' own is removed only when there is no other.
    let created =
        groups.create(&plan.group, &limits).and_then(|_| groups.create(SHIMS_CGROUP, &CgroupLimits::default()));
    created.map_err(|error| AdapterError::Failed(error.to_string()))?;
    // The folder's path may be longer than a socket's may be.
    let socket = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()));
    let listener = UnixListener::bind(&socket).map_err(to_error)?;
    let done = before_shim(&socket).map_err(to_error)?;
    zygote.start_shim(dir.as_fd(), listener.as_fd()).map_err(to_error)?;
    Ok(done)
}

fn validate_spec(spec: &AttemptSpec) -> Result<(), AdapterError> {
    let refuse = |why: String| Err(AdapterError::Refused(why));
    if spec.argv.first().is_none_or(String::is_empty) {
        return refuse("there is no program to run: say cmd= or argv=".to_owned());
    }
    let variables = spec.variables();
    if let Some((name, _)) = variables.iter().find(|(name, _)| name.is_empty() || name.contains('=')) {
        return refuse(format!("'{name}' can't be the name of a variable"));
    }
    let mut total = 0_usize;
    let words = spec.argv.iter().map(String::len).chain(variables.iter().map(|(n, v)| n.len() + v.len() + 1));
    for length in words {
        if length > ONE_ARGUMENT_BYTES_MAX {
            return refuse(format!("an argument or variable has more than {ONE_ARGUMENT_BYTES_MAX} bytes"));
        }
        total = total.saturating_add(length);
    }
    if total > ARGUMENT_BYTES_MAX {
        return refuse(format!("arguments and variables have more than {ARGUMENT_BYTES_MAX} bytes together"));
    }
    if spec.argv.iter().chain(variables.iter().flat_map(|(n, v)| [n, v])).any(|word| word.contains('\0')) {
        return refuse("an argument or variable has a NUL byte in it".to_owned());
    }
    if spec.cpus == 0 || spec.memory_bytes < MEMORY_BYTES_MIN {
        return refuse(format!("a job has at least 1 CPU and {} MiB of memory", MEMORY_BYTES_MIN >> 20));
    }
    if spec.disk_bytes > DISK_BYTES_MAX {
        let max_gib = DISK_BYTES_MAX >> 30;
        return refuse(format!(
            "disk= is at most {max_gib}G for isolation=process: the files lie in memory while it runs"
        ));
    }
    Ok(())
}

#[async_trait]
impl Adapter for ProcessAdapter {
    fn name(&self) -> &'static str {
        "process"
    }

    /// Once it has worked it is not tried again: others whose jobs are processes, too, ask as well.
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
        // How it has begun, or not, its end tells, too.
        match started.start_confirmation(START_TIMEOUT).await {
            Ok(()) => {}
            Err(error) if started.is_alive().await? => return Err(error),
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
            // Of what follows each step is short: one thread is asked for all of it.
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

    /// Results may be kept for longer than the daemon lives: the shims' group is not to wait for their removal.
    async fn run_background(&self, stop: CancellationToken) {
        stop.cancelled().await;
        let groups = self.groups.clone();
        if let Err(why) = blocking::run(move || groups.remove_if_alone(SHIMS_CGROUP)).await {
            tracing::warn!(why, "the shims' cgroup is left for the next start");
        }
    }

    async fn output(&self, run_dir: &Path, which: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        Ok(Box::new(ShimOutputReader::new(run_dir, which)))
    }
}
