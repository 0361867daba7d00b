//! Jobs, their queues and the adapters that run them.

use super::declare::{is_default, keywords};
use super::spec::JobSpec;
use serde::{Deserialize, Serialize};

/// `jobs/ID/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Job {
    // In alphabetical order, as are the structs inside: the file has sorted keys, and sorting them would be slow.
    pub adapter: Option<String>,
    /// 0 before the first.
    pub attempt: u64,
    pub changed: String,
    pub created: String,
    /// It is being stopped.
    pub ending: bool,
    pub error: Option<String>,
    /// The interval or the cron expression of its schedule.
    pub every: Option<String>,
    pub exit: Option<JobExit>,
    pub failures: u32,
    pub id: u64,
    /// Its position in its array.
    pub index: Option<u32>,
    pub input: Option<JobInput>,
    pub kept_until: Option<String>,
    /// The newest job that its schedule has created.
    pub last_run: Option<u64>,
    /// The attempts that were lost with their nodes.
    pub losses: u32,
    pub member_of: Option<u64>,
    /// The size of its array. The members have the numbers after its own.
    pub members: Option<u32>,
    pub members_cancelled: Option<u32>,
    pub members_failed: Option<u32>,
    /// When its schedule is next due.
    pub next_run: Option<String>,
    pub node: Option<String>,
    pub not_before: Option<String>,
    pub owner: String,
    pub pid: Option<u32>,
    pub route: Option<JobRoute>,
    /// When this run was due.
    pub run_for: Option<String>,
    /// The job whose schedule created it.
    pub run_of: Option<u64>,
    /// The number of jobs that its schedule has created.
    pub runs: Option<u64>,
    pub spec: JobSpec,
    pub state: JobState,
    /// Its node shows a state that the cluster has not recorded yet.
    #[serde(skip_serializing_if = "is_default")]
    pub uncommitted: bool,
    pub version: u64,
    /// The number of jobs that must end first.
    pub waits_for: u32,
    /// What its state does not show, such as processes that were killed although it has succeeded.
    #[serde(skip_serializing_if = "is_default")]
    pub warning: Option<String>,
}

/// A line of `jobs/list`. A job's `status` has the same keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobRow {
    pub id: u64,
    pub state: JobState,
    pub attempt: u64,
    pub node: Option<String>,
    pub owner: String,
    pub created: String,
    pub command: String,
}

/// What has been written to a job's `in`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobInput {
    pub bytes: u64,
    /// No more follows.
    pub whole: bool,
}

/// The rule in `jobs/routes` that matched a job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobRoute {
    pub line: u64,
    pub text: String,
}

/// The result of a job's last finished attempt.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobExit {
    pub cpu_ms: Option<u64>,
    pub ended: String,
    /// The size of its standard error.
    pub err: u64,
    /// Why its files were not kept.
    pub files_lost: Option<String>,
    /// `code N`, `signal N`, `timed out` or `ended`.
    pub how: String,
    /// The processes that were still running when the command exited, and were killed then.
    #[serde(skip_serializing_if = "is_default")]
    pub leftover_processes: u32,
    pub memory_limit_reached: bool,
    pub memory_peak: Option<u64>,
    /// The processes that the memory limit has killed; 0 if unknown.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_kills: u32,
    /// The size of its standard output.
    pub out: u64,
    pub started: String,
}

impl JobExit {
    /// The exit code, if the command exited by itself.
    pub fn code(&self) -> Option<i32> {
        self.how.strip_prefix("code ")?.parse().ok()
    }

    /// The signal that killed the command.
    pub fn signal(&self) -> Option<i32> {
        self.how.strip_prefix("signal ")?.parse().ok()
    }
}

/// `jobs/queues/NAME/json`. The file `jobs/queues/new` describes the settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Queue {
    pub name: String,
    pub state: QueueState,
    pub waiting: u64,
    pub running: u64,
    pub running_max: Option<u64>,
    pub per_user_max: Option<u64>,
    pub per_second: Option<u64>,
    pub weight: u64,
    pub waiting_max: u64,
    /// Empty if it allows any.
    pub allow_isolation: Vec<String>,
    /// The number of jobs that have exhausted their retries.
    pub dead: u64,
}

/// `adapters/NAME/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Adapter {
    pub name: String,
    pub enabled: bool,
    /// The isolations that it provides.
    pub isolation: Vec<String>,
    /// The nodes that offer it.
    pub nodes: Vec<String>,
    pub disabled_on: Vec<String>,
    pub running: u64,
    /// A message for each node on which it fails.
    pub broken: Vec<String>,
}

keywords! {
    /// How far a job has come.
    JobState {
        /// It waits for its start time, its dependencies or a retry.
        Pending = "pending",
        /// It waits for a node.
        Ready = "ready",
        Assigned = "assigned",
        Running = "running",
        Succeeded = "succeeded",
        Failed = "failed",
        Cancelled = "cancelled",
        TimedOut = "timed-out",
        /// It has exhausted its retries.
        Dead = "dead",
    }
}

keywords! {
    /// Whether a queue starts jobs.
    QueueState {
        Open = "open",
        Paused = "paused",
    }
}
