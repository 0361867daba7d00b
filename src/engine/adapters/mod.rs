//! What carries a job out: an adapter starts one attempt of it, takes a running one back, and keeps its output and its end.
//!
//! One implementation a folder: `process/` is a command on this host, contained, `vm/` one in a machine of its own; `registry.rs` has those of a
//! host. Knows nothing of the state machine: it is handed an [`AttemptSpec`] and gives an [`Attempt`]. An attempt outlives the daemon that started it;
//! what it leaves lies in its run folder.

mod attempt_dirs;
pub mod breaker;
pub mod process;
pub mod registry;
pub mod simulated;
pub mod vm;

pub use process::ProcessAdapter;
pub use registry::AdapterRegistry;
pub use simulated::{SIMULATED, SimulatedAdapter};
pub use vm::{PoolAdapter, SharedVmAdapter, VmAdapter};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use tokio_util::sync::CancellationToken;

/// In a run folder: what the job has left in its work folder. It is there after the job's end, unless that was nothing.
pub const SAVED_FILES: &str = "files";

/// What a machine boots from: an image, as this host has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobBootImage {
    /// The kernel's file.
    pub kernel: PathBuf,
    /// The initrd's.
    pub initrd: PathBuf,
    /// Words for the kernel.
    pub cmdline: String,
}

/// What is to be run: one attempt of one job. Valid for this attempt alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptSpec {
    /// The job's number.
    pub job: u64,
    /// Which attempt this is; a later one never has an earlier one's folder.
    pub attempt: u64,
    /// The index in an array of jobs.
    pub index: Option<u32>,
    /// The time of its schedule for which it was made, in milliseconds since the Unix epoch.
    #[serde(rename = "run_for_ms")]
    pub scheduled_ms: Option<u64>,
    /// The program, absolute or to be found in the PATH of the place where it runs, and its arguments. A `cmd=` is `/bin/sh -c CMD`.
    pub argv: Vec<String>,
    /// Variables of the job beside those that every job has ([`AttemptSpec::variables`]); names without `=` and NUL.
    pub env: Vec<(String, String)>,
    /// CPUs' worth of time that all of it may have, at least 1.
    pub cpus: u32,
    /// Memory that all of it may have, in bytes.
    pub memory_bytes: u64,
    /// What it may keep in its work folder, in bytes.
    pub disk_bytes: u64,
    /// May it reach the network?
    pub network: bool,
    /// So long may it run, on a clock that goes on while the host sleeps and while the daemon is away.
    pub timeout_ms: Option<u64>,
    /// So long it has between SIGTERM and SIGKILL when its time is over.
    pub grace_ms: u64,
    /// So much is kept of its standard output, and as much of its standard error, in bytes.
    pub output_bytes_max: u64,
    /// Is there anything to read for it? Else its input is at its end from the start.
    pub input: bool,
    /// What it runs in, if that is a machine.
    pub boot: Option<JobBootImage>,
    /// The run folder of the machine in which it runs beside others, if it does.
    #[serde(rename = "visits")]
    pub shared_vm_dir: Option<PathBuf>,
    /// A folder of this attempt alone, 0700, that exists if its adapter [`Adapter::survives_restart`] the daemon.
    pub run_dir: PathBuf,
}

impl AttemptSpec {
    /// All variables of the job: what every job is told of itself, then its own.
    pub fn variables(&self) -> Vec<(String, String)> {
        let own = [("BLIXARD_JOB", self.job), ("BLIXARD_ATTEMPT", self.attempt)];
        let mut all: Vec<_> = own.map(|(name, number)| (name.to_owned(), number.to_string())).into();
        all.extend(self.index.map(|index| ("BLIXARD_INDEX".to_owned(), index.to_string())));
        all.extend(self.scheduled_ms.map(|ms| ("BLIXARD_DUE".to_owned(), (ms / 1_000).to_string())));
        all.extend(self.env.iter().cloned());
        all
    }
}

/// What can go wrong; each message is a sentence that a user can act on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdapterError {
    /// It can't work on this host until somebody changes something: another adapter may.
    #[error("{0}")]
    Unavailable(String),
    /// This order can't be carried out, here or elsewhere, now or later.
    #[error("{0}")]
    Refused(String),
    /// It did not work, and may the next time.
    #[error("{0}")]
    Failed(String),
    /// Nobody can tell whether it was begun: nothing else may begin it in its place.
    #[error("{0}; it may have begun")]
    Indeterminate(String),
    /// The attempt has ended: [`Attempt::ended`] says how.
    #[error("the job has ended")]
    Ended,
    /// The job reads no more: it has closed its input, or its end was told before. It has taken so many bytes.
    #[error("the job's input is closed: it has taken {0} bytes")]
    InputClosed(u64),
    /// What is fed does not follow what was taken, which is this many bytes.
    #[error("the job has taken {0} bytes of its input, and what is fed begins after that")]
    InputGap(u64),
}

/// How an attempt has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptOutcome {
    /// Its first process has ended with this code.
    Code(u8),
    /// This signal has ended its first process.
    Signal(u8),
    /// Its time was over, and it was ended.
    TimedOut,
    /// It was cancelled, and ended.
    Cancelled,
    /// There was never a process of it: the sentence says why. As when there is no such program.
    NotStarted(String),
    /// There was never a process of it, by no fault of its own: the sentence says what is wrong with its host. As when its machine does not boot.
    HostFault(String),
    /// Nobody knows how it has ended, as after a fall of the host; nothing of it runs any more. The sentence says what is known.
    Lost(String),
}

/// The end of an attempt, and what it has used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptExit {
    /// How it ended.
    #[serde(rename = "how")]
    pub outcome: AttemptOutcome,
    /// The kernel has killed processes of it because its memory was used up.
    pub out_of_memory: bool,
    /// Time on CPUs of all of it.
    pub cpu_ms: u64,
    /// The most memory that all of it had at once, in bytes; None: not known.
    pub memory_peak_bytes: Option<u64>,
    /// When its first process was started, in milliseconds since 1970 by this host's wall clock.
    pub started_ms: u64,
    /// When it was seen to have ended, by the same clock.
    pub ended_ms: u64,
    /// What it has written to its standard output, in bytes, kept or not.
    pub out_bytes: u64,
    /// The same of its standard error.
    pub err_bytes: u64,
    /// Not all of its standard output is kept; a line at the end of it says so.
    #[serde(rename = "out_cut")]
    pub out_truncated: bool,
    /// The same of its standard error.
    #[serde(rename = "err_cut")]
    pub err_truncated: bool,
    /// What of its work folder could not be kept: sentences, at most a few.
    pub files_lost: Vec<String>,
}

/// One of a job's two outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OutputStream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

impl OutputStream {
    /// `out` or `err`: its file's name.
    pub fn name(self) -> &'static str {
        match self {
            OutputStream::Out => "out",
            OutputStream::Err => "err",
        }
    }
}

/// A number of this life of the daemon, which no other one has: a pid comes again, in a container at each start.
fn daemon_run_id() -> u32 {
    static LIFE: LazyLock<u32> = LazyLock::new(|| {
        // Its keys are random.
        let random = RandomState::new().build_hasher().finish();
        u32::try_from(random >> 32).unwrap_or_default()
    });
    *LIFE
}

/// Starts attempts and takes running ones back.
#[async_trait]
pub trait Adapter: Send + Sync + 'static {
    /// `process`.
    fn name(&self) -> &'static str;

    /// Is what it has begun still there for a later life of the daemon? That finds an attempt by its folder. Else no folder is made, and its path is
    /// only the attempt's name.
    fn survives_restart(&self) -> bool {
        true
    }

    /// Can it work here? Bounded in time; may be called again.
    ///
    /// # Errors
    /// It can't: what is missing.
    async fn probe(&self) -> Result<(), AdapterError>;

    /// Starts it, and returns when its first process is there. Bounded in time. A folder in which something was started before is refused.
    ///
    /// # Errors
    /// It was not started, and nothing runs; or that is not known. What has been made is gone with [`Adapter::remove`].
    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError>;

    /// The attempt of this folder, which a former life of the daemon may have started: whether it still runs or has ended meanwhile.
    /// None: nothing was ever started in it. Any number may adopt at once, and again.
    ///
    /// # Errors
    /// It can't be found out.
    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError>;

    /// Ends what runs of it, and removes what is left of it outside of its folder, and the folder. Idempotent.
    ///
    /// # Errors
    /// Something is still there.
    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError>;

    /// What it does beside its attempts, until `stop`; after that nothing of it is left.
    async fn run_background(&self, stop: CancellationToken) {
        stop.cancelled().await;
    }

    /// What the attempt of this folder prints, while it runs and after.
    ///
    /// # Errors
    /// It can't be opened.
    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError>;
}

/// One attempt that was started. Dropping it does not end it.
#[async_trait]
pub trait Attempt: Send + Sync + 'static {
    /// Its first process, as this host counts them; None: it is not known, or there is none any more.
    fn pid(&self) -> Option<u32>;

    /// Gives the job what follows the first `offset` bytes of its input, and waits until the job's pipe has all of it. Gives how many
    /// bytes the job has taken since its start. What it had before is passed over, so that bytes which are fed twice are read once. Not
    /// bounded in time: a job that does not read keeps it waiting until the job ends.
    ///
    /// A call that is dropped may have been taken in part: [`Attempt::input_accepted`] tells.
    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError>;

    /// How many bytes of its input the job's pipe has taken since its start, over all lives of the daemon.
    async fn input_accepted(&self) -> Result<u64, AdapterError>;

    /// What was fed was all (idempotent). A call that feeds and waits is finished first. A job that has ended is no error.
    async fn end_input(&self) -> Result<(), AdapterError>;

    /// Asks all of it to end (SIGTERM), and ends it after this time (SIGKILL); returns when it was asked. Again with a shorter time, it is
    /// shortened. One that has ended is no error.
    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError>;

    /// Resolves when nothing of it runs any more, with how it went. May be awaited by several, and again.
    async fn ended(&self) -> Result<AttemptExit, AdapterError>;
}

/// What a job prints, by offset.
#[async_trait]
pub trait JobOutput: Send + 'static {
    /// At most `count` bytes from `offset` on; waits until there is one. Nothing: the output is complete, and has no more.
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError>;
    /// The same without waiting for the job. Nothing: there is no more by now.
    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError>;
}
