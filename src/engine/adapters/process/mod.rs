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

pub(super) use plan::Machine;
pub(super) use shim::vm_exit::Verdict;

use super::{Adapter, AdapterError, Attempt, How, Order, Output, Which, life};
use crate::engine::host::process::boot_id;
use crate::engine::host::{Groups, Limits, job_uid};
use crate::util::blocking;
use async_trait::async_trait;
use daemon::attempt::Started;
use daemon::output::Printed;
use limits::{ARGUMENT_BYTES_MAX, DISK_BYTES_MAX, MEMORY_BYTES_MIN, ONE_ARGUMENT_BYTES_MAX, START_WITHIN, TASKS_MAX};
use plan::{PLAN, Plan, SOCKET};
use shim::client::failed;
use shim::protocol::Request;
use shim::zygote::Nursery;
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
const PROBE: &str = "probe-";
/// The cgroup of all shims.
const SHIMS: &str = "shims";

/// Keeps a process that has no job yet. Without it, or without this daemon, that ends.
#[derive(Debug)]
pub(super) struct Held {
    _connection: UnixStream,
}

impl Held {
    /// At a socket that has no shim yet: what is said waits there, and is the first that the shim hears. So there is no moment in which the daemon
    /// could die and leave a machine that nobody holds.
    fn at(socket: &Path) -> io::Result<Held> {
        let mut connection = UnixStream::connect(socket)?;
        connection.write_all(format!("{}\n", Request::Hold).as_bytes())?;
        Ok(Held { _connection: connection })
    }
}

/// Commands on this host.
#[derive(Debug)]
pub struct Process {
    nursery: Arc<Nursery>,
    folder: PathBuf,
    /// So often it was tried out.
    probes: AtomicU64,
    /// It has worked.
    proved: OnceCell<()>,
    groups: Arc<Groups>,
}

impl Process {
    /// With what this host has. `program` is blixard's own; `folder` is where the run folders of jobs are, and where it tries itself out, in
    /// folders whose names begin with `probe-`; `tag` tells what is made for this data folder from another's, as in
    /// [`crate::engine::host::HostParts::detect`].
    ///
    /// # Errors
    /// Jobs can't be contained here: what is missing.
    pub fn detect(program: &Path, folder: &Path, tag: &str) -> Result<Process, AdapterError> {
        let groups = Arc::new(groups(tag).map_err(AdapterError::Unavailable)?);
        let (nursery, folder) = (Arc::new(Nursery::new(program)), folder.to_owned());
        Ok(Process { nursery, folder, probes: AtomicU64::new(0), proved: OnceCell::new(), groups })
    }

    /// What the job takes of the host's memory at most, in bytes: its work folder lies there, too, while it runs.
    pub fn memory_bytes(order: &Order) -> u64 {
        order.memory_bytes.saturating_add(order.disk_bytes)
    }

    /// A job that does nothing, as no other is numbered.
    fn probe_order(&self) -> Order {
        let attempt = (u64::from(life()) << 32) | self.probes.fetch_add(1, Ordering::Relaxed);
        Order {
            job: u64::MAX,
            attempt,
            index: None,
            run_for_ms: None,
            argv: vec!["true".to_owned()],
            env: Vec::new(),
            cpus: 1,
            memory_bytes: 64 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: Some(START_WITHIN.as_secs().saturating_mul(1_000)),
            grace_ms: 0,
            output_bytes_max: 4 << 10,
            input: false,
            boot: None,
            visits: None,
            run_dir: self.folder.join(format!("{PROBE}{attempt}")),
        }
    }

    /// What a daemon that was killed while it tried itself out has left.
    async fn clear_probes(&self) -> Result<(), AdapterError> {
        let unreadable = |error: io::Error| failed(&self.folder, error);
        let entries = match std::fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(unreadable)?,
        };
        for entry in entries {
            let entry = entry.map_err(unreadable)?;
            let attempt = entry.file_name().to_str().and_then(|name| name.strip_prefix(PROBE)?.parse::<u64>().ok());
            // One of this life may be at work.
            let is_own = attempt.is_none_or(|attempt| attempt >> 32 == u64::from(life()));
            if !is_own {
                self.remove(&entry.path()).await?;
            }
        }
        Ok(())
    }

    async fn prove(&self) -> Result<(), AdapterError> {
        self.clear_probes().await?;
        let order = self.probe_order();
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&order.run_dir);
        made.map_err(|error| AdapterError::Unavailable(failed(&order.run_dir, error).to_string()))?;
        let tried = self.try_out(&order).await;
        let removed = self.remove(&order.run_dir).await;
        tried.and(removed).map_err(|error| AdapterError::Unavailable(format!("jobs can't run as processes: {error}")))
    }

    /// Runs it to its end.
    async fn try_out(&self, order: &Order) -> Result<(), AdapterError> {
        let exit = self.start(order).await?.ended().await?;
        if exit.how == How::Code(0) {
            return Ok(());
        }
        let said = self.output(&order.run_dir, Which::Err).await?.read(0, 512).await?;
        let said = String::from_utf8_lossy(&said).into_owned();
        Err(AdapterError::Failed(format!("a job that does nothing ended with {:?}: {said}", exit.how)))
    }

    /// A machine that waits for a job in this folder: it is there until `Held` is dropped, or [`Process::hand_over`] has given it one.
    pub(super) async fn hold(&self, order: &Order, machine: Machine) -> Result<Held, AdapterError> {
        let (started, held) = self.launch(order, Some(machine), Held::at).await?;
        started.begun(START_WITHIN).await?;
        Ok(held)
    }

    /// Moves what is held into the run folder of an order, whose time begins.
    pub(super) async fn hand_over(&self, held: Held, from: &Path, order: &Order) -> Result<(), AdapterError> {
        std::fs::rename(from, &order.run_dir).map_err(|error| failed(from, error))?;
        let plan = plan::read::<Plan>(&order.run_dir, PLAN).map_err(|error| failed(&order.run_dir, error))?;
        let begun =
            Started::new(&order.run_dir, plan.ok_or(AdapterError::Ended)?, self.groups.clone()).begin(order).await;
        drop(held);
        begun
    }

    /// Starts it, as a command of this host or, with a machine, as that.
    pub(super) async fn begin(
        &self,
        order: &Order,
        machine: Option<Machine>,
    ) -> Result<Arc<dyn Attempt>, AdapterError> {
        let is_machine = machine.is_some();
        let (started, ()) = self.launch(order, machine, |_socket| Ok(())).await?;
        match started.begun(START_WITHIN).await {
            Ok(()) => Ok(Arc::new(started)),
            // A machine is told later what it is for.
            Err(error) if is_machine => Err(error),
            Err(error) => Err(started.never_begun(error).await),
        }
    }

    /// Has a shim made. `first` is done with its socket before there is one.
    async fn launch<T: Send + 'static>(
        &self,
        order: &Order,
        machine: Option<Machine>,
        first: fn(&Path) -> io::Result<T>,
    ) -> Result<(Started, T), AdapterError> {
        check(order)?;
        let (nursery, groups) = (self.nursery.clone(), self.groups.clone());
        let plan = Process::plan(order, &groups, machine)?;
        let started = Started::new(&order.run_dir, plan.clone(), groups.clone());
        let launched = blocking::run(move || launch(&nursery, &groups, &plan, first)).await;
        Ok((started, launched.map_err(AdapterError::Failed)??))
    }

    fn plan(order: &Order, groups: &Groups, machine: Option<Machine>) -> Result<Plan, AdapterError> {
        let group = format!("{}-{}", order.job, order.attempt);
        Ok(Plan {
            uid: job_uid(order.job),
            cgroups: groups.folders(&group),
            group,
            shim_cgroups: groups.folders(SHIMS),
            boot_id: boot_id().map_err(|error| AdapterError::Failed(error.to_string()))?,
            order: order.clone(),
            machine,
        })
    }
}

/// Or what is missing: a sentence.
fn groups(tag: &str) -> Result<Groups, String> {
    if !rustix::process::geteuid().is_root() {
        let why = "not running as root: jobs can't have users and namespaces of their own; run blixard as root";
        return Err(why.to_owned());
    }
    let groups = Groups::detect(&format!("{tag}.jobs")).map_err(|error| format!("jobs can't be limited: {error}"))?;
    match groups.lacking().as_slice() {
        [] => Ok(groups),
        lacking => Err(format!("jobs can't be limited: this host has no cgroup controller {}", lacking.join(", "))),
    }
}

/// All of a start that blocks: the plan, the cgroups, the socket, the shim's process.
fn launch<T>(
    nursery: &Nursery,
    groups: &Groups,
    plan: &Plan,
    first: fn(&Path) -> io::Result<T>,
) -> Result<T, AdapterError> {
    let order = &plan.order;
    let run_dir = &order.run_dir;
    let wrong = |error: io::Error| failed(run_dir, error);
    let folder = plan::open(run_dir).map_err(wrong)?;
    match plan::write_alone(folder.as_fd(), PLAN, plan) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(failed(run_dir, "something was started in this folder before"));
        }
        written => written.map_err(wrong)?,
    }
    let limits = Limits {
        memory_bytes: Some(
            Process::memory_bytes(order).saturating_add(plan.machine.as_ref().map_or(0, |m| m.memory_bytes)),
        ),
        without_swap: true,
        tasks_max: Some(TASKS_MAX),
        cpus: Some(order.cpus),
        weight: order.cpus,
    };
    // The shims' own is removed only when there is no other.
    let made = groups.make(&plan.group, &limits).and_then(|_| groups.make(SHIMS, &Limits::default()));
    made.map_err(|error| AdapterError::Failed(error.to_string()))?;
    // The folder's path may be longer than a socket's may be.
    let socket = PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()));
    let listener = UnixListener::bind(&socket).map_err(wrong)?;
    let done = first(&socket).map_err(wrong)?;
    nursery.start_shim(folder.as_fd(), listener.as_fd()).map_err(wrong)?;
    Ok(done)
}

fn check(order: &Order) -> Result<(), AdapterError> {
    let refuse = |why: String| Err(AdapterError::Refused(why));
    if order.argv.first().is_none_or(String::is_empty) {
        return refuse("there is no program to run: say cmd= or argv=".to_owned());
    }
    let variables = order.variables();
    if let Some((name, _)) = variables.iter().find(|(name, _)| name.is_empty() || name.contains('=')) {
        return refuse(format!("'{name}' can't be the name of a variable"));
    }
    let mut total = 0_usize;
    let words = order.argv.iter().map(String::len).chain(variables.iter().map(|(n, v)| n.len() + v.len() + 1));
    for length in words {
        if length > ONE_ARGUMENT_BYTES_MAX {
            return refuse(format!("an argument or variable has more than {ONE_ARGUMENT_BYTES_MAX} bytes"));
        }
        total = total.saturating_add(length);
    }
    if total > ARGUMENT_BYTES_MAX {
        return refuse(format!("arguments and variables have more than {ARGUMENT_BYTES_MAX} bytes together"));
    }
    if order.argv.iter().chain(variables.iter().flat_map(|(n, v)| [n, v])).any(|word| word.contains('\0')) {
        return refuse("an argument or variable has a NUL byte in it".to_owned());
    }
    if order.cpus == 0 || order.memory_bytes < MEMORY_BYTES_MIN {
        return refuse(format!("a job has at least 1 CPU and {} MiB of memory", MEMORY_BYTES_MIN >> 20));
    }
    if order.disk_bytes > DISK_BYTES_MAX {
        let most = DISK_BYTES_MAX >> 30;
        return refuse(format!(
            "disk= is at most {most}G for isolation=process: the files lie in memory while it runs"
        ));
    }
    Ok(())
}

#[async_trait]
impl Adapter for Process {
    fn name(&self) -> &'static str {
        "process"
    }

    /// Once it has worked it is not tried again: others whose jobs are processes, too, ask as well.
    async fn probe(&self) -> Result<(), AdapterError> {
        self.proved.get_or_try_init(|| self.prove()).await.copied()
    }

    async fn start(&self, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
        self.begin(order, None).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        let Some(plan) = plan::read::<Plan>(run_dir, PLAN).map_err(|error| failed(run_dir, error))? else {
            return Ok(None);
        };
        let started = Started::new(run_dir, plan, self.groups.clone());
        if !started.is_alive().await? && !started.was_begun()? {
            return Ok(None);
        }
        // How it has begun, or not, its end tells, too.
        match started.begun(START_WITHIN).await {
            Ok(()) => {}
            Err(error) if started.is_alive().await? => return Err(error),
            Err(_) => {}
        }
        Ok(Some(Arc::new(started)))
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        let wrong = |error: io::Error| failed(run_dir, error);
        if let Some(plan) = plan::read::<Plan>(run_dir, PLAN).map_err(wrong)? {
            let groups = self.groups.clone();
            let started = Started::new(run_dir, plan.clone(), groups.clone());
            started.end_now().await?;
            daemon::leftover::end_group(&plan).await.map_err(AdapterError::Failed)?;
            // Of what follows each step is short: one thread is asked for all of it.
            let folder = run_dir.to_owned();
            let removed = blocking::run(move || {
                groups.remove(&plan.group).map_err(|error| AdapterError::Failed(error.to_string()))?;
                groups.remove_if_alone(SHIMS);
                daemon::leftover::remove_all_of(&folder).map_err(|error| failed(&folder, error))
            });
            return removed.await.map_err(AdapterError::Failed)?;
        }
        daemon::leftover::remove_folder(run_dir.to_owned()).await.map_err(wrong)
    }

    /// Results may be kept for longer than the daemon lives: the shims' group is not to wait for their removal.
    async fn tend(&self, stop: CancellationToken) {
        stop.cancelled().await;
        let groups = self.groups.clone();
        if let Err(why) = blocking::run(move || groups.remove_if_alone(SHIMS)).await {
            tracing::warn!(why, "the shims' cgroup is left for the next start");
        }
    }

    async fn output(&self, run_dir: &Path, which: Which) -> Result<Box<dyn Output>, AdapterError> {
        Ok(Box::new(Printed::new(run_dir, which)))
    }
}
