//! Job specs: a job's attributes, with their bounds and defaults.

use super::BACKOFF_MAX_MS;
use super::schedule::JobSchedule;
use crate::engine::state::keyword_enum::words;
use crate::engine::state::route::{DEFAULT_QUEUE, Route, RouteQuery};
use crate::engine::state::vm::constraints::{PRIORITY_MAX, check_labels};
use crate::engine::state::vm::spec::check_range;
use crate::engine::state::{Isolation, JobId, VmId};
use crate::text::attrs::shown;
use crate::text::{Refusal, duration, name, size};
use arcstr::ArcStr;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use thin_vec::ThinVec;

pub const JOB_CPUS: RangeInclusive<u32> = 1..=64;
/// The memory limit for all processes of a job together.
pub const JOB_MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 40;
/// The minimum memory of a job that boots a VM.
pub const VM_JOB_MEMORY_BYTES_MIN: u64 = 96 << 20;
/// The size limit of a job's working directory, which is in memory while the job runs.
pub const JOB_DISK_BYTES: RangeInclusive<u64> = 1 << 20..=4 << 30;
/// The limit on the total length of a command's arguments.
pub const ARGV_BYTES_MAX: usize = 16_384;
/// The most arguments in a command.
pub const ARGV_MAX: usize = 256;
/// The limit on the total length of the environment's names and values.
pub const ENV_BYTES_MAX: usize = 8_192;
/// The most environment variables.
pub const ENV_MAX: usize = 128;
/// How much of stdout, and of stderr, is stored.
pub const OUTPUT_BYTES: RangeInclusive<u64> = 1 << 10..=1 << 34;
/// How long an attempt may run: up to 30 days.
pub const TIMEOUT_MS: RangeInclusive<u64> = 1..=30 * 86_400_000;
/// How long a finished job is retained: up to a year.
pub const KEEP_MS: RangeInclusive<u64> = 0..=365 * 86_400_000;
pub const RETRIES_MAX: u32 = 100;
/// The delay before the first retry. It doubles with each failure, up to the top of this range.
pub const BACKOFF_MS: RangeInclusive<u64> = 0..=BACKOFF_MAX_MS;
/// The most dependencies of one job.
pub const AFTER_MAX: usize = 256;
/// The quota charged for each dependency.
const DEPENDENCY_BYTES: u64 = 64;
/// How long a cancelled job may take to exit before it is killed.
pub const JOB_GRACE_MS: RangeInclusive<u64> = 0..=600_000;

words!(
    /// `on-lost=`: the policy for a job whose node is lost, leaving its outcome unknown.
    #[derive(Default)]
    OnLost: "on-lost policy" {
        /// Start it again: it runs at least once, and may run twice.
        #[default]
        Retry = "retry",
        /// Fail it. With `retries=0` it runs at most once.
        Fail = "fail",
    }
);

words!(
    /// `in=`: how a job uses the data written to its `in` file.
    #[derive(Default)]
    InputMode: "input" {
        /// The job has no input.
        #[default]
        None = "none",
        /// The data is its standard input.
        Open = "open",
        /// The data is a tar archive, unpacked into the working directory before the command starts. Standard input is
        /// empty.
        Files = "files",
    }
);

words!(
    /// `when=`: the required outcome of a job's dependencies.
    #[derive(Default)]
    DependencyCondition: "condition" {
        /// All must succeed; otherwise the job is cancelled.
        #[default]
        AllOk = "all-ok",
        /// All must finish, with any outcome.
        AnyEnd = "any-end",
    }
);

/// A job's complete attributes, after routing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The program and its arguments. `cmd=LINE` becomes `/bin/sh -c LINE`.
    pub argv: Box<[String]>,
    /// Environment variables, sorted by name and unique.
    pub env: ThinVec<(String, String)>,
    /// Within [`JOB_CPUS`].
    pub cpus: u32,
    /// Within [`JOB_MEMORY_BYTES`].
    pub memory_bytes: u64,
    /// The size limit of the working directory, within [`JOB_DISK_BYTES`].
    pub disk_bytes: u64,
    /// Whether the job may use its node's network.
    pub network: bool,
    pub input: InputMode,
    /// How much of each output stream is stored, within [`OUTPUT_BYTES`].
    pub output_bytes: u64,
    /// How long an attempt may run, within [`TIMEOUT_MS`]; None means no limit.
    pub timeout_ms: Option<u64>,
    /// How long the job may take to exit when asked to stop, within [`JOB_GRACE_MS`].
    pub grace_ms: u64,
    /// The cluster time by which it must finish.
    pub deadline_ms: Option<u64>,
    /// The earliest start, in cluster time.
    pub at_ms: Option<u64>,
    /// Set for a recurring job, which never runs itself but creates a job for each occurrence.
    pub schedule: Option<Box<JobSchedule>>,
    /// The number of array members, within [`super::job_arrays::COUNT`]; None for a single job.
    pub count: Option<u32>,
    /// The number of retries after a failure, at most [`RETRIES_MAX`].
    pub retries: u32,
    /// The delay before the first retry, within [`BACKOFF_MS`].
    pub backoff_ms: u64,
    pub on_lost: OnLost,
    /// Its dependencies, sorted and unique.
    pub after: ThinVec<JobId>,
    /// The required outcome of the dependencies.
    pub when: DependencyCondition,
    /// Ready jobs with a higher priority start first. At most [`PRIORITY_MAX`].
    pub priority: u8,
    /// How long the job is retained after it finishes, within [`KEEP_MS`].
    pub keep_ms: u64,
    /// The labels that its node must have, sorted and unique.
    pub need: ThinVec<String>,
    /// Only on this node.
    pub node: Option<ArcStr>,
    /// The nodes that its route allows; empty allows all.
    pub nodes: ThinVec<String>,
    pub queue: Box<str>,
    /// Labels for routing rules to match, sorted and unique.
    pub labels: ThinVec<String>,
    /// The image that it runs in.
    pub image: Option<ArcStr>,
    pub isolation: Isolation,
    /// The VM that it shares with other jobs, for [`Isolation::Shared`].
    pub vm: Option<VmId>,
    /// Only with this adapter.
    pub adapter: Option<ArcStr>,
}

// Every job has one spec in an `Arc`. The allocator's next size class after 256 bytes is 320, which would take a
// waiting job over 1 KiB.
const _: () = assert!(size_of::<JobSpec>() <= 240);

/// A job as submitted, before routing. Attributes that routes can set are Some only if the user gave them; the fields
/// of the same name in `spec` are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRequest {
    pub queue: Option<String>,
    pub image: Option<String>,
    pub isolation: Option<Isolation>,
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub timeout_ms: Option<u64>,
    /// The original text of `at=`, `deadline=` and `every=`. Idempotency keys compare this, because a relative time
    /// resolves differently on each submission.
    pub times: String,
    /// True if `in=` was given. The default is `in=open` for a client that reads the job ID back, and `in=none`
    /// otherwise.
    #[serde(rename = "says_input")]
    pub input_given: bool,
    /// All other attributes.
    pub spec: JobSpec,
}

impl From<JobSpec> for JobRequest {
    /// Treats every attribute as explicitly given.
    fn from(spec: JobSpec) -> JobRequest {
        JobRequest {
            input_given: true,
            queue: Some(spec.queue.to_string()),
            image: spec.image.as_deref().map(str::to_owned),
            isolation: Some(spec.isolation),
            cpus: Some(spec.cpus),
            memory_bytes: Some(spec.memory_bytes),
            disk_bytes: Some(spec.disk_bytes),
            timeout_ms: spec.timeout_ms,
            times: String::new(),
            spec,
        }
    }
}

impl JobRequest {
    /// The query to match against the routing rules.
    pub fn route_query(&self, user: &str) -> RouteQuery {
        RouteQuery {
            user: user.to_owned(),
            queue: self.queue.clone(),
            labels: self.spec.labels.to_vec(),
            image: self.image.clone(),
            cpus: self.cpus,
            memory_bytes: self.memory_bytes,
            disk_bytes: self.disk_bytes,
            isolation: self.isolation,
            count: self.spec.count,
            timeout_ms: self.timeout_ms,
        }
    }

    /// The spec that results from applying this route.
    pub fn routed(&self, route: &Route) -> JobSpec {
        let default = JobSpec::default();
        let mut need = [&*self.spec.need, &*route.node_labels].concat();
        need.sort_unstable();
        need.dedup();
        JobSpec {
            queue: route.queue.as_str().into(),
            image: route.image.as_ref().map(ArcStr::from),
            isolation: route.isolation,
            cpus: route.cpus_or(default.cpus),
            memory_bytes: route.memory_bytes_or(default.memory_bytes),
            disk_bytes: route.disk_bytes_or(default.disk_bytes),
            timeout_ms: route.timeout_ms,
            adapter: route.adapter.as_ref().map(ArcStr::from),
            nodes: route.nodes.iter().cloned().collect(),
            need: need.into(),
            ..self.spec.clone()
        }
    }
}

impl Default for JobSpec {
    fn default() -> JobSpec {
        JobSpec {
            argv: Box::default(),
            env: ThinVec::new(),
            cpus: 1,
            memory_bytes: 256 << 20,
            disk_bytes: 64 << 20,
            network: false,
            input: InputMode::None,
            output_bytes: 16 << 20,
            timeout_ms: None,
            grace_ms: 10_000,
            deadline_ms: None,
            at_ms: None,
            schedule: None,
            count: None,
            retries: 0,
            backoff_ms: 1_000,
            on_lost: OnLost::default(),
            after: ThinVec::new(),
            when: DependencyCondition::default(),
            priority: 5,
            keep_ms: 86_400_000,
            need: ThinVec::new(),
            node: None,
            nodes: ThinVec::new(),
            queue: DEFAULT_QUEUE.into(),
            labels: ThinVec::new(),
            image: None,
            isolation: Isolation::Process,
            vm: None,
            adapter: None,
        }
    }
}

impl JobSpec {
    /// The argv that runs a shell command line.
    pub fn shell(line: &str) -> Box<[String]> {
        ["/bin/sh", "-c", line].map(str::to_owned).into()
    }

    /// The size of the spec's variable-length parts, for the quota: command, environment, labels and dependencies.
    pub fn quota_bytes(&self) -> u64 {
        let variables = self.env.iter().flat_map(|(name, value)| [name, value]);
        let labels = self.labels.iter().chain(&self.need);
        let texts: u64 = self.argv.iter().chain(variables).chain(labels).map(|text| text.len() as u64).sum();
        texts.saturating_add(DEPENDENCY_BYTES.saturating_mul(self.after.len() as u64))
    }

    /// Checks that all attributes are within their bounds (EINVAL).
    pub fn check(&self) -> Result<(), Refusal> {
        self.check_command()?;
        check_range("cpus", self.cpus, &JOB_CPUS, |cpus| cpus.to_string())?;
        check_range("retries", self.retries, &(0..=RETRIES_MAX), |retries| retries.to_string())?;
        check_range("priority", self.priority, &(0..=PRIORITY_MAX), |priority| priority.to_string())?;
        check_range("memory", self.memory_bytes, &JOB_MEMORY_BYTES, size::print)?;
        check_range("disk", self.disk_bytes, &JOB_DISK_BYTES, size::print)?;
        check_range("output", self.output_bytes, &OUTPUT_BYTES, size::print)?;
        if let Some(timeout_ms) = self.timeout_ms {
            check_range("timeout", timeout_ms, &TIMEOUT_MS, duration::print)?;
        }
        check_range("grace", self.grace_ms, &JOB_GRACE_MS, duration::print)?;
        check_range("backoff", self.backoff_ms, &BACKOFF_MS, duration::print)?;
        check_range("keep", self.keep_ms, &KEEP_MS, duration::print)?;
        if self.after.len() > AFTER_MAX {
            return Err(Refusal::invalid(format!("invalid after=: the limit is {AFTER_MAX} jobs")));
        }
        if !self.after.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::invalid("invalid after=: the jobs must be sorted and unique"));
        }
        let named = [("node", self.node.as_deref()), ("image", self.image.as_deref()), ("queue", Some(&*self.queue))];
        for (key, name) in named.into_iter().filter_map(|(key, name)| Some((key, name?))) {
            name::check(name).map_err(|refusal| Refusal::invalid(format!("{key}: {}", refusal.message)))?;
        }
        check_labels(&self.labels)?;
        self.check_count()?;
        if self.deadline_ms.is_some_and(|deadline| Some(deadline) <= self.at_ms) {
            return Err(Refusal::invalid("invalid deadline=: it must be later than at="));
        }
        if self.schedule.is_some()
            && (self.input != InputMode::None || !self.after.is_empty() || self.deadline_ms.is_some())
        {
            return Err(Refusal::invalid("invalid every=: it cannot be combined with in=, after= or deadline="));
        }
        check_labels(&self.need).map_err(|refusal| Refusal::invalid(refusal.message.replace("labels=", "need=")))
    }

    fn check_command(&self) -> Result<(), Refusal> {
        let bytes: usize = self.argv.iter().map(|word| word.len() + 1).sum();
        if self.argv.first().is_none_or(String::is_empty) {
            return Err(Refusal::invalid(
                "invalid job: cmd= is missing; give cmd='sort | uniq -c', for example, or argv=",
            ));
        }
        if self.argv.len() > ARGV_MAX || bytes > ARGV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid command: it has {} arguments and {bytes} bytes, and the limits are {ARGV_MAX} and \
                 {ARGV_BYTES_MAX}; pass long data as input",
                self.argv.len()
            )));
        }
        let bytes: usize = self.env.iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        if self.env.len() > ENV_MAX || bytes > ENV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid env=: it has {} variables and {bytes} bytes, and the limits are {ENV_MAX} and {ENV_BYTES_MAX}",
                self.env.len()
            )));
        }
        let has_nul = |text: &String| text.contains('\0');
        if self.argv.iter().any(has_nul) || self.env.iter().any(|(name, value)| has_nul(name) || has_nul(value)) {
            return Err(Refusal::invalid(
                "invalid command: arguments and environment variables cannot contain a NUL byte",
            ));
        }
        if !self.env.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Refusal::invalid("invalid env=: the variables must be sorted by name and unique"));
        }
        self.env.iter().try_for_each(|(name, _)| check_variable(name))
    }
}

/// Accepts IEEE 1003.1 variable names, except the reserved `BLIXARD_` ones that describe the job.
fn check_variable(name: &str) -> Result<(), Refusal> {
    let legal = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let starts_legally = name.bytes().next().is_some_and(|b| !b.is_ascii_digit());
    if !legal || !starts_legally {
        return Err(Refusal::invalid(format!(
            "invalid env='{}': a variable name consists of letters, digits and '_' and cannot start with a digit, as \
             in A=1",
            shown(name)
        )));
    }
    if name.starts_with("BLIXARD_") {
        return Err(Refusal::invalid(format!("invalid env='{name}': the prefix BLIXARD_ is reserved")));
    }
    Ok(())
}

/// Parses one `NAME=VALUE` per line. Fails with EINVAL on a malformed line or a duplicate name.
pub fn parse_env(text: &str) -> Result<Vec<(String, String)>, Refusal> {
    let mut env = Vec::new();
    for line in text.split('\n') {
        let Some((name, value)) = line.split_once('=') else {
            return Err(Refusal::invalid(format!(
                "invalid env='{}': expected one NAME=VALUE per line, as in env=\"A=1\\nB=two words\"",
                shown(line)
            )));
        };
        env.push((name.to_owned(), value.to_owned()));
    }
    env.sort();
    match env.iter().zip(env.iter().skip(1)).find(|(a, b)| a.0 == b.0) {
        Some((duplicate, _)) => {
            Err(Refusal::invalid(format!("invalid env=: '{}' is given twice", shown(&duplicate.0))))
        }
        None => Ok(env),
    }
}

/// Parses a list of job IDs such as `3,7`, then sorts and deduplicates it. Fails with EINVAL on anything but job IDs.
pub fn parse_after(text: &str) -> Result<Vec<JobId>, Refusal> {
    let number = |word: &str| {
        let invalid = || Refusal::invalid(format!("invalid after='{}': expected job IDs, as in 3,7", shown(word)));
        let digits = !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| word.parse().ok()).flatten().filter(|id| *id > 0).map(JobId).ok_or_else(invalid)
    };
    let mut jobs = text.split(',').map(number).collect::<Result<Vec<_>, _>>()?;
    jobs.sort_unstable();
    jobs.dedup();
    Ok(jobs)
}
