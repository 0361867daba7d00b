//! Job adapters. An adapter starts an attempt of a job, adopts a running one, and stores its output and exit status.
//!
//! The `process` adapter runs a sandboxed command on this host, and the `vm` adapter runs it in a VM. The
//! [`AdapterRegistry`] holds a host's adapters. Adapters do not depend on the state machine: they take an
//! [`AttemptSpec`] and return an [`Attempt`]. An attempt outlives the daemon that started it, and its results are
//! stored in its run directory.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attempt_dirs;
pub mod breaker;
pub mod input_archive;
pub mod process;
pub mod registry;
mod saved_output;
pub mod secrets;
pub mod simulated;
pub mod vm;

pub use process::ProcessAdapter;
pub use registry::AdapterRegistry;
pub use simulated::{SIMULATED, SimulatedAdapter};
pub use vm::{PoolAdapter, SharedVmAdapter, VmAdapter};

use async_trait::async_trait;
use blixard_guest::container::WORKDIR_VARIABLE;
use bytes::Bytes;
use secrets::AttemptSecret;
use serde::{Deserialize, Serialize};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use tokio_util::sync::CancellationToken;

/// The entry in a run directory that holds the files from the job's working directory, except for
/// [unchanged input](input_archive). It exists after the job ends, unless the job left no such files.
pub const SAVED_FILES: &str = "files";

/// The local files of the image that a VM boots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobBootImage {
    pub kernel: PathBuf,
    pub initrd: PathBuf,
    /// The kernel command line.
    pub cmdline: String,
}

/// The way out of a job with `egress=`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEgress {
    /// The path and the inode of its network namespace. They are valid until it has started.
    pub namespace: (PathBuf, u64),
    /// The PEM of its secrets' certificate authorities.
    pub authorities: String,
    /// The file with the host's own.
    pub roots: PathBuf,
}

/// The specification of one attempt of one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptSpec {
    /// The job's number.
    pub job: u64,
    /// The attempt's number. Attempts never share a run directory.
    pub attempt: u64,
    /// The job's index in its array.
    pub index: Option<u32>,
    /// For a recurring job, the scheduled time of this run, in milliseconds since the Unix epoch.
    #[serde(rename = "run_for_ms")]
    pub scheduled_ms: Option<u64>,
    /// The program and its arguments. The program is an absolute path or is looked up in the job's PATH. `cmd=` becomes
    /// `/bin/sh -c CMD`.
    pub argv: Vec<String>,
    /// Environment variables in addition to the standard ones ([`AttemptSpec::variables`]). Names contain no `=` or
    /// NUL.
    pub env: Vec<(String, String)>,
    /// Never serialized, because the spec is written to the run directory.
    #[serde(skip)]
    pub secrets: Vec<AttemptSecret>,
    /// The CPU limit for all of the job's processes, at least 1.
    pub cpus: u32,
    /// The memory limit for all of the job's processes.
    pub memory_bytes: u64,
    /// The size limit of the working directory.
    pub disk_bytes: u64,
    /// Whether the job has network access.
    pub network: bool,
    /// The run time limit, on a clock that keeps counting while the host is suspended or the daemon is down.
    pub timeout_ms: Option<u64>,
    /// The time between SIGTERM and SIGKILL after a timeout.
    pub grace_ms: u64,
    /// The limit on stored output, for stdout and stderr each.
    pub output_bytes_max: u64,
    /// Whether the job has input. If not, its stdin is at EOF from the start.
    pub input: bool,
    /// The image to boot, if the job gets its own VM.
    pub boot: Option<JobBootImage>,
    /// The disk of the container image that it runs in.
    #[serde(default)]
    pub container: Option<PathBuf>,
    /// Whether its VM mounts the tree; see [`vm::tree`].
    #[serde(default)]
    pub has_tree: bool,
    #[serde(default)]
    pub egress: Option<JobEgress>,
    /// The run directory of the VM, if the job runs in one that it shares with other jobs.
    #[serde(rename = "visits")]
    pub shared_vm_dir: Option<PathBuf>,
    /// The attempt's private directory, mode 0700. It exists only if [`Adapter::survives_restart`] is true.
    pub run_dir: PathBuf,
}

impl AttemptSpec {
    fn needs_network_card(&self) -> bool {
        self.network || self.egress.is_some()
    }

    /// The size of the working directory. It has a spare page, so that only a job that exceeds `disk=` fills it.
    fn work_dir_bytes(&self) -> u64 {
        self.disk_bytes.saturating_add(rustix::param::page_size() as u64)
    }

    /// The directory of its container image in which the command starts.
    fn image_dir(&self) -> Option<&str> {
        let (_, dir) = self.env.iter().rfind(|(name, _)| name == WORKDIR_VARIABLE)?;
        self.container.is_some().then_some(dir.as_str())
    }

    fn has_authorities(&self) -> bool {
        self.egress.as_ref().is_some_and(|egress| !egress.authorities.is_empty())
    }

    /// The job's environment: the standard `BLIXARD_*` variables, then its own.
    pub fn variables(&self) -> Vec<(String, String)> {
        let own = [("BLIXARD_JOB", self.job), ("BLIXARD_ATTEMPT", self.attempt)];
        let mut all: Vec<_> = own.map(|(name, number)| (name.to_owned(), number.to_string())).into();
        all.extend(self.index.map(|index| ("BLIXARD_INDEX".to_owned(), index.to_string())));
        all.extend(self.scheduled_ms.map(|ms| ("BLIXARD_DUE".to_owned(), (ms / 1_000).to_string())));
        all.extend(self.env.iter().cloned());
        all
    }
}

/// The limits of an [`AttemptSpec`] that apply from the start of its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandLimits {
    pub timeout_ms: Option<u64>,
    pub grace_ms: u64,
    pub output_bytes_max: u64,
}

/// An adapter failure. Each message is meant for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdapterError {
    /// The adapter cannot work on this host until an operator intervenes. Another adapter may work.
    #[error("{0}")]
    Unavailable(String),
    /// A permanent failure: this spec cannot run on any host.
    #[error("{0}")]
    Refused(String),
    /// A transient failure; a retry may succeed.
    #[error("{0}")]
    Failed(String),
    /// It is unknown whether the attempt started, so no other adapter may start it instead.
    #[error("{0}; it may have started")]
    Indeterminate(String),
    /// The attempt has ended; [`Attempt::ended`] returns its exit status.
    #[error("the job has ended")]
    Ended,
    /// The job closed its input, or the input was already ended. Holds the number of bytes accepted.
    #[error("the job's input is closed after {0} bytes")]
    InputClosed(u64),
    /// The offset is beyond the input accepted so far. Holds the number of bytes accepted.
    #[error("gap in the job's input: only {0} bytes were received before this write")]
    InputGap(u64),
}

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptOutcome {
    /// Its main process exited with this code.
    Code(u8),
    /// Its main process was killed by this signal.
    Signal(u8),
    /// It was stopped at its time limit.
    TimedOut,
    /// It was stopped by a cancellation.
    Cancelled,
    /// It never started, for the given reason, such as a missing program.
    NotStarted(String),
    /// It never started because of the given fault of the host, such as a VM that does not boot.
    HostFault(String),
    /// Its outcome is unknown, as after a host crash, and none of its processes remain. The message has any known
    /// details.
    Lost(String),
}

/// The outcome and resource usage of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptExit {
    #[serde(rename = "how")]
    pub outcome: AttemptOutcome,
    /// The OOM killer killed at least one of its processes.
    pub out_of_memory: bool,
    /// The CPU time of all its processes.
    pub cpu_ms: u64,
    /// The peak memory of all its processes together; `None` if unknown.
    pub memory_peak_bytes: Option<u64>,
    /// When its main process started, in milliseconds since the Unix epoch on this host's wall clock.
    pub started_ms: u64,
    /// When its end was observed, on the same clock.
    pub ended_ms: u64,
    /// Bytes written to stdout, including any that were discarded.
    pub out_bytes: u64,
    /// The same for stderr.
    pub err_bytes: u64,
    /// The stored stdout is truncated, and ends with a notice of that.
    #[serde(rename = "out_cut")]
    pub out_truncated: bool,
    /// The same for stderr.
    #[serde(rename = "err_cut")]
    pub err_truncated: bool,
    /// A few messages about files of the working directory that could not be saved.
    pub files_lost: Vec<String>,
    /// The processes that were still running when the main one exited, and were killed then.
    #[serde(default)]
    pub leftover_processes: u32,
    /// The processes that the OOM killer killed. An older shim or guest agent does not count them.
    #[serde(default)]
    pub oom_kills: u32,
    #[serde(default)]
    pub shortage: Option<Shortage>,
}

/// Why some of an attempt's files may be missing or cut short.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shortage {
    /// Its working directory was full when it ended.
    WorkDir,
    /// The same for `/tmp`.
    TempDir,
    /// The host could not save them.
    Saving,
}

/// A job's stdout or stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OutputStream {
    Out,
    Err,
}

impl OutputStream {
    /// The name of its file: `out` or `err`.
    pub fn name(self) -> &'static str {
        match self {
            OutputStream::Out => "out",
            OutputStream::Err => "err",
        }
    }
}

/// A random ID for this run of the daemon. A PID would not do: PIDs repeat, in a container at every start.
fn daemon_run_id() -> u32 {
    static LIFE: LazyLock<u32> = LazyLock::new(|| {
        // `RandomState` has random keys.
        let random = RandomState::new().build_hasher().finish();
        u32::try_from(random >> 32).unwrap_or_default()
    });
    *LIFE
}

/// Starts attempts and adopts running ones.
#[async_trait]
pub trait Adapter: Send + Sync + 'static {
    /// The adapter's name, such as `process`.
    fn name(&self) -> &'static str;

    /// True if attempts survive a restart of the daemon, which then finds them by their run directories. If false, no
    /// directory is created, and its path only identifies the attempt.
    fn survives_restart(&self) -> bool {
        true
    }

    /// Checks that the adapter can work on this host; the error names the missing prerequisite. Takes bounded time and
    /// may be repeated.
    async fn probe(&self) -> Result<(), AdapterError>;

    /// Starts an attempt and returns once its main process exists. Takes bounded time. Refuses a run directory that was
    /// used before.
    ///
    /// # Errors
    /// Nothing is running, unless the error is [`AdapterError::Indeterminate`]. [`Adapter::remove`] cleans up any
    /// leftovers.
    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError>;

    /// Adopts the attempt in this run directory, running or ended, which a previous run of the daemon may have started.
    /// Returns `None` if none was ever started there. May be called concurrently and repeatedly.
    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError>;

    /// Kills the attempt and removes its run directory and all its other resources. Idempotent. Fails if anything
    /// remains.
    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError>;

    /// Starts a VM that reads the disks of a snapshot or a backup. It belongs to no job.
    async fn start_reader(&self, _spec: vm::reader::ReaderSpec) -> Result<vm::reader::ReaderVm, AdapterError> {
        Err(AdapterError::Unavailable(format!("the adapter '{}' starts no VMs", self.name())))
    }

    /// Runs the adapter's background work until `stop`, and cleans that work up before returning.
    async fn run_background(&self, stop: CancellationToken) {
        stop.cancelled().await;
    }

    /// Opens an attempt's output, while it runs or afterwards.
    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError>;
}

/// A started attempt. Dropping the handle does not stop it.
#[async_trait]
pub trait Attempt: Send + Sync + 'static {
    /// The host PID of its main process; `None` if it is unknown or has exited.
    fn pid(&self) -> Option<u32>;

    /// Writes input starting at `offset`, and waits until the job's pipe has accepted all of it. Returns the total
    /// number of bytes accepted. Bytes accepted earlier are skipped, so a retry does not duplicate input. If the job
    /// does not read, this blocks until the job ends.
    ///
    /// A dropped call may have been partly accepted; see [`Attempt::input_accepted`].
    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError>;

    /// The total number of input bytes that the job's pipe has accepted, across restarts of the daemon.
    async fn input_accepted(&self) -> Result<u64, AdapterError>;

    /// Closes the job's input, after any pending `feed` has finished. Idempotent, and succeeds if the job has ended.
    async fn end_input(&self) -> Result<(), AdapterError>;

    /// Starts the job's clock anew, after preparations that are not its command's. The timeout with which the attempt
    /// was started still applies.
    async fn start_clock(&self, _limits: CommandLimits) -> Result<(), AdapterError> {
        Ok(())
    }

    /// Sends SIGTERM to all its processes, and SIGKILL after `grace_ms`. Returns without waiting for the exit. A later
    /// call can shorten the grace period. Succeeds if the job has ended.
    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError>;

    /// Waits until all its processes have exited. May be called concurrently and repeatedly.
    async fn ended(&self) -> Result<AttemptExit, AdapterError>;
}

/// A job's output, read by offset.
#[async_trait]
pub trait JobOutput: Send + 'static {
    /// Reads up to `count` bytes at `offset`, waiting for at least one. An empty result is the end of the output.
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError>;
    /// Like `read`, without waiting. An empty result means that no more output is available yet.
    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError>;
    /// The length of the output so far. By default it is found by reading.
    async fn size(&mut self) -> Result<u64, AdapterError> {
        let mut size = 0;
        loop {
            match self.read_now(size, 1 << 20).await?.len() {
                0 => return Ok(size),
                length => size += length as u64,
            }
        }
    }
}
