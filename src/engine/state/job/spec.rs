//! What may be asked of a job: its attributes, their bounds and defaults.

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

/// CPUs of one job.
pub const JOB_CPUS: RangeInclusive<u32> = 1..=64;
/// Memory of one job, in bytes: all that its processes have together.
pub const JOB_MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 40;
/// The least memory of one that is a machine, in bytes.
pub const VM_JOB_MEMORY_BYTES_MIN: u64 = 96 << 20;
/// What it may write to its folder, in bytes. The folder lies in memory while it runs.
pub const JOB_DISK_BYTES: RangeInclusive<u64> = 1 << 20..=4 << 30;
/// The longest command, all its words together, in bytes.
pub const ARGV_BYTES_MAX: usize = 16_384;
/// The most words of a command.
pub const ARGV_MAX: usize = 256;
/// The longest environment, names and values together, in bytes.
pub const ENV_BYTES_MAX: usize = 8_192;
/// The most variables.
pub const ENV_MAX: usize = 128;
/// What is kept of each of its two outputs, in bytes.
pub const OUTPUT_BYTES: RangeInclusive<u64> = 1 << 10..=1 << 34;
/// How long an attempt may run, in milliseconds: up to 30 days.
pub const TIMEOUT_MS: RangeInclusive<u64> = 1..=30 * 86_400_000;
/// How long a result stays, in milliseconds: up to a year.
pub const KEEP_MS: RangeInclusive<u64> = 0..=365 * 86_400_000;
/// How often it is tried again after a failure.
pub const RETRIES_MAX: u32 = 100;
/// The pause before the first retry, in milliseconds; it doubles with each failure, up to the last of these.
pub const BACKOFF_MS: RangeInclusive<u64> = 0..=BACKOFF_MAX_MS;
/// The jobs that one may wait for.
pub const AFTER_MAX: usize = 256;
/// What it takes to know that one job waits for another, in bytes.
const DEPENDENCY_BYTES: u64 = 64;
/// How long a cancelled job may take to end by itself, in milliseconds.
pub const JOB_GRACE_MS: RangeInclusive<u64> = 0..=600_000;

words!(
    /// `on-lost=`: what happens to a job whose node can't be heard any more, so that nobody knows what became of it.
    #[derive(Default)]
    OnLost: "on-lost policy" {
        /// It begins once more: it runs at least once, and may run twice.
        #[default]
        Retry = "retry",
        /// It has failed. With `retries=0` it runs at most once.
        Fail = "fail",
    }
);

words!(
    /// `in=`: what a job does with what is written to its `in`.
    #[derive(Default)]
    InputMode: "input" {
        /// It has none.
        #[default]
        None = "none",
        /// It reads it.
        Open = "open",
        /// It is a tar archive of files, which are in its folder when its command begins. That reads nothing.
        Files = "files",
    }
);

words!(
    /// `when=`: how those must have ended that a job waits for.
    #[derive(Default)]
    DependencyCondition: "condition" {
        /// All have succeeded; if one has not, this one is cancelled.
        #[default]
        AllOk = "all-ok",
        /// All have ended, however.
        AnyEnd = "any-end",
    }
);

/// What was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The command: its program and its words. `cmd=LINE` is `/bin/sh -c LINE`.
    pub argv: Box<[String]>,
    /// Variables, sorted by name, each once.
    pub env: ThinVec<(String, String)>,
    /// CPUs, within [`JOB_CPUS`].
    pub cpus: u32,
    /// Memory in bytes, within [`JOB_MEMORY_BYTES`].
    pub memory_bytes: u64,
    /// What it may write to its folder, in bytes, within [`JOB_DISK_BYTES`].
    pub disk_bytes: u64,
    /// May it reach the network of its node?
    pub network: bool,
    /// What it does with what is written to `in`.
    pub input: InputMode,
    /// What is kept of each output, in bytes, within [`OUTPUT_BYTES`].
    pub output_bytes: u64,
    /// How long an attempt may run, in milliseconds, within [`TIMEOUT_MS`]; None: as long as it likes.
    pub timeout_ms: Option<u64>,
    /// How long it may take to end when it is told to, in milliseconds, within [`JOB_GRACE_MS`].
    pub grace_ms: u64,
    /// When it must have ended, in milliseconds of the cluster's time.
    pub deadline_ms: Option<u64>,
    /// Not before this, in milliseconds of the cluster's time.
    pub at_ms: Option<u64>,
    /// When it is due again and again: it is then no job itself, but makes one each time.
    pub schedule: Option<Box<JobSchedule>>,
    /// So many of it, within [`super::job_arrays::COUNT`], and one that stands for them all; None: it is one.
    pub count: Option<u32>,
    /// How often it is tried again after a failure, at most [`RETRIES_MAX`].
    pub retries: u32,
    /// The pause before the first of these, in milliseconds, within [`BACKOFF_MS`].
    pub backoff_ms: u64,
    /// What happens when its node is lost.
    pub on_lost: OnLost,
    /// The jobs that it waits for: sorted, each once.
    pub after: ThinVec<JobId>,
    /// How these must have ended.
    pub when: DependencyCondition,
    /// Who goes first among those that are ready: the higher, at most [`PRIORITY_MAX`].
    pub priority: u8,
    /// How long its result stays, in milliseconds, within [`KEEP_MS`].
    pub keep_ms: u64,
    /// Only on nodes that have all of these labels: sorted, each once.
    pub need: ThinVec<String>,
    /// Only on this node.
    pub node: Option<ArcStr>,
    /// Only on these, by name; none: on all.
    pub nodes: ThinVec<String>,
    /// Its queue.
    pub queue: Box<str>,
    /// What it is labelled with, for the routes: sorted, each once.
    pub labels: ThinVec<String>,
    /// The image that it runs in.
    pub image: Option<ArcStr>,
    /// What it is apart in.
    pub isolation: Isolation,
    /// The VM in which it runs, beside others, with [`Isolation::Shared`].
    pub vm: Option<VmId>,
    /// Only with this adapter.
    pub adapter: Option<ArcStr>,
}

// Each job has one, in an Arc. The allocator's next size after 256 bytes is 320, and with that a waiting job takes more than a kibibyte.
const _: () = assert!(size_of::<JobSpec>() <= 240);

/// What somebody asks for. What the routes have a say in is there only if it was said; the same fields of `spec` mean nothing then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRequest {
    /// See [`JobSpec::queue`].
    pub queue: Option<String>,
    /// See [`JobSpec::image`].
    pub image: Option<String>,
    /// See [`JobSpec::isolation`].
    pub isolation: Option<Isolation>,
    /// See [`JobSpec::cpus`].
    pub cpus: Option<u32>,
    /// See [`JobSpec::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// See [`JobSpec::disk_bytes`].
    pub disk_bytes: Option<u64>,
    /// See [`JobSpec::timeout_ms`].
    pub timeout_ms: Option<u64>,
    /// `at=`, `deadline=` and `every=` in the words in which they were said: from now on is another time each time.
    pub times: String,
    /// Was `in=` said? Without it whoever reads the number back gets `in=open`, and others `in=none`.
    #[serde(rename = "says_input")]
    pub input_given: bool,
    /// The rest.
    pub spec: JobSpec,
}

impl From<JobSpec> for JobRequest {
    /// All of it was said.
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
    /// As the routes are asked.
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

    /// What it gets on this route.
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
    /// A line for the shell as a command.
    pub fn shell(line: &str) -> Box<[String]> {
        ["/bin/sh", "-c", line].map(str::to_owned).into()
    }

    /// How long its command and its variables are, and what its waits for others take, in bytes: what is large of a job.
    pub fn quota_bytes(&self) -> u64 {
        let variables = self.env.iter().flat_map(|(name, value)| [name, value]);
        let labels = self.labels.iter().chain(&self.need);
        let texts: u64 = self.argv.iter().chain(variables).chain(labels).map(|text| text.len() as u64).sum();
        texts.saturating_add(DEPENDENCY_BYTES.saturating_mul(self.after.len() as u64))
    }

    /// Are all attributes within their bounds?
    ///
    /// # Errors
    /// EINVAL: which is not, and what is allowed.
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
            return Err(Refusal::invalid(format!("invalid after=: {AFTER_MAX} jobs are the most")));
        }
        if !self.after.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::invalid("invalid after=: they are sorted, each once"));
        }
        let named = [("node", self.node.as_deref()), ("image", self.image.as_deref()), ("queue", Some(&*self.queue))];
        for (key, name) in named.into_iter().filter_map(|(key, name)| Some((key, name?))) {
            name::check(name).map_err(|refusal| Refusal::invalid(format!("{key}: {}", refusal.message)))?;
        }
        check_labels(&self.labels)?;
        self.check_count()?;
        if self.deadline_ms.is_some_and(|deadline| Some(deadline) <= self.at_ms) {
            return Err(Refusal::invalid("invalid deadline=: it is over before at=, when the job may begin"));
        }
        if self.schedule.is_some()
            && (self.input != InputMode::None || !self.after.is_empty() || self.deadline_ms.is_some())
        {
            return Err(Refusal::invalid(
                "invalid every=: what is made again and again has no in=, after= or deadline=: these are of one job",
            ));
        }
        check_labels(&self.need).map_err(|refusal| Refusal::invalid(refusal.message.replace("labels=", "need=")))
    }

    fn check_command(&self) -> Result<(), Refusal> {
        let bytes: usize = self.argv.iter().map(|word| word.len() + 1).sum();
        if self.argv.first().is_none_or(String::is_empty) {
            return Err(Refusal::invalid("invalid job: cmd= is missing, as in cmd='sort | uniq -c'; or argv="));
        }
        if self.argv.len() > ARGV_MAX || bytes > ARGV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid command: it has {} words and {bytes} bytes, and {ARGV_MAX} and {ARGV_BYTES_MAX} are the most; give it \
                 what is long as input",
                self.argv.len()
            )));
        }
        let bytes: usize = self.env.iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        if self.env.len() > ENV_MAX || bytes > ENV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid env=: it has {} variables and {bytes} bytes, and {ENV_MAX} and {ENV_BYTES_MAX} are the most",
                self.env.len()
            )));
        }
        let has_nul = |text: &String| text.contains('\0');
        if self.argv.iter().any(has_nul) || self.env.iter().any(|(name, value)| has_nul(name) || has_nul(value)) {
            return Err(Refusal::invalid("invalid command: a byte 0 can't be in a word or a variable"));
        }
        if !self.env.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Refusal::invalid("invalid env=: its variables are sorted by name, each once"));
        }
        self.env.iter().try_for_each(|(name, _)| check_variable(name))
    }
}

/// As IEEE 1003.1 has names of variables; those that tell the job who it is are not to be set.
fn check_variable(name: &str) -> Result<(), Refusal> {
    let legal = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let starts_legally = name.bytes().next().is_some_and(|b| !b.is_ascii_digit());
    if !legal || !starts_legally {
        return Err(Refusal::invalid(format!(
            "invalid env='{}': a variable's name has letters, digits and '_', as in A=1",
            shown(name)
        )));
    }
    if name.starts_with("BLIXARD_") {
        return Err(Refusal::invalid(format!("invalid env='{name}': BLIXARD_ is for what a job is told of itself")));
    }
    Ok(())
}

/// `A=1`, one a line.
///
/// # Errors
/// EINVAL: a line is none, or a name comes twice.
pub fn parse_env(text: &str) -> Result<Vec<(String, String)>, Refusal> {
    let mut env = Vec::new();
    for line in text.split('\n') {
        let Some((name, value)) = line.split_once('=') else {
            return Err(Refusal::invalid(format!(
                "invalid env='{}': one variable a line, as in env=\"A=1\\nB=two words\"",
                shown(line)
            )));
        };
        env.push((name.to_owned(), value.to_owned()));
    }
    env.sort();
    match env.iter().zip(env.iter().skip(1)).find(|(a, b)| a.0 == b.0) {
        Some((duplicate, _)) => Err(Refusal::invalid(format!("invalid env=: '{}' comes twice", shown(&duplicate.0)))),
        None => Ok(env),
    }
}

/// `3,7`: sorted, each once.
///
/// # Errors
/// EINVAL: one is no number of a job.
pub fn parse_after(text: &str) -> Result<Vec<JobId>, Refusal> {
    let number = |word: &str| {
        let invalid = || Refusal::invalid(format!("invalid after='{}': numbers of jobs, as in 3,7", shown(word)));
        let digits = !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| word.parse().ok()).flatten().filter(|id| *id > 0).map(JobId).ok_or_else(invalid)
    };
    let mut jobs = text.split(',').map(number).collect::<Result<Vec<_>, _>>()?;
    jobs.sort_unstable();
    jobs.dedup();
    Ok(jobs)
}
