//! Job specs and requests. An attribute is a field here, with its default, and a row in `table.rs`.

pub(crate) mod process;
pub(crate) mod secrets;
pub(crate) mod syntax;
mod table;
#[cfg(test)]
mod tests;

pub use process::ProcessSpec;
pub use secrets::JobSecret;

use crate::attr_table::{Table, spec_struct};
use crate::route::{DEFAULT_QUEUE, Route, RouteQuery};
use crate::rules::{RULES_SAFE_DEFAULTS, Rules};
use crate::schedule::JobSchedule;
use crate::support::keyword_enum::words;
use crate::support::rare::{Rare, shared_default};
use crate::{ENTRY_FORMAT_MIN, Isolation, JobId, TreeAccess, VmId};
use arcstr::ArcStr;
use blixard_text::Refusal;
use blixard_text::host::HostPattern;
use blixard_util::added;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::fmt;
use thin_vec::ThinVec;

/// The minimum memory of a job that boots a VM.
pub const VM_JOB_MEMORY_BYTES_MIN: u64 = 96 << 20;
/// The quota charged for each dependency.
const DEPENDENCY_BYTES: u64 = 64;

// The struct is stored, so a field is never renamed, removed or moved.
spec_struct! {
    /// A job's complete attributes, after routing.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct JobSpec {
        /// The program and its arguments. `cmd=LINE` becomes `/bin/sh -c LINE`.
        pub argv: ThinVec<String> = ThinVec::new(),
        /// Environment variables, sorted by name and unique.
        pub env: ThinVec<(String, String)> = ThinVec::new(),
        pub cpus: u32 = 1,
        pub memory_bytes: u64 = 256 << 20,
        /// The size limit of the working directory, which is in memory while the job runs.
        pub disk_bytes: u64 = 64 << 20,
        /// Whether the job may use its node's network.
        pub network: bool = false,
        pub input: InputMode = InputMode::None,
        /// How much of each output stream is stored.
        pub output_bytes: u64 = 16 << 20,
        /// How long an attempt may run; None means no limit.
        pub timeout_ms: Option<u64> = None,
        /// How long the job may take to exit when asked to stop.
        pub grace_ms: u64 = 10_000,
        /// The cluster time by which it must finish.
        pub deadline_ms: Option<u64> = None,
        /// The earliest start, in cluster time.
        pub at_ms: Option<u64> = None,
        /// Set for a recurring job, which never runs itself but creates a job for each occurrence.
        pub schedule: Option<Box<JobSchedule>> = None,
        /// The number of array members; None for a single job.
        pub count: Option<u32> = None,
        /// The number of retries after a failure.
        pub retries: u32 = 0,
        /// The delay before the first retry.
        pub backoff_ms: u64 = 1_000,
        pub on_lost: OnLost = OnLost::default(),
        /// Its dependencies, sorted and unique.
        pub after: ThinVec<JobId> = ThinVec::new(),
        /// The required outcome of the dependencies.
        pub when: DependencyCondition = DependencyCondition::default(),
        /// Ready jobs with a higher priority start first.
        pub priority: u8 = 5,
        /// How long the job is retained after it finishes. The node gives the jobs of users a longer default.
        pub keep_ms: u64 = 86_400_000,
        /// The labels that its node must have, sorted and unique.
        pub need: ThinVec<String> = ThinVec::new(),
        /// Only on this node.
        pub node: Option<ArcStr> = None,
        /// The nodes that its route allows; empty allows all.
        pub nodes: ThinVec<String> = ThinVec::new(),
        pub queue: ArcStr = arcstr::literal!(DEFAULT_QUEUE),
        /// Labels for routing rules to match, sorted and unique.
        pub labels: ThinVec<String> = ThinVec::new(),
        /// The image that it runs in.
        pub image: Option<ArcStr> = None,
        pub isolation: Isolation = Isolation::Process,
        /// The VM that it shares with other jobs, for [`Isolation::Shared`].
        pub vm: Option<VmId> = None,
        /// Only with this adapter.
        pub adapter: Option<ArcStr> = None,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub secrets: ThinVec<JobSecret> = ThinVec::new(),
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub extras: Rare<JobExtras> = Rare::default(),
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub tree: Option<TreeAccess> = None,
    }
}

/// The attributes that most jobs leave unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobExtras {
    pub process: ProcessSpec,
    pub egress: Vec<HostPattern>,
    /// The most members of its array that run at once.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub running_max: Option<u32>,
}

shared_default!(JobExtras);

// Every job has one spec in an `Arc`. The allocator's next size class after 256 bytes is 320, which would take a
// waiting job over 1 KiB.
const _: () = assert!(size_of::<JobSpec>() <= 240);

impl JobSpec {
    /// The attributes of `jobs/new`.
    pub const ATTRIBUTES: Table<JobSpec, JobRequest> = Table(table::ROWS);

    pub fn has_tree(&self) -> bool {
        self.tree > Some(TreeAccess::None)
    }

    /// True if output beyond `output=` may be discarded. The default counts as no choice even if it is written out,
    /// because every copy of a `spec` has it.
    pub fn has_own_output_limit(&self) -> bool {
        self.output_bytes != JobSpec::default().output_bytes
    }

    /// The value of `cmd=`.
    pub fn shell_line(&self) -> Option<&str> {
        syntax::shell_line(&self.argv)
    }

    /// The argv that runs a shell command line.
    pub fn shell(line: &str) -> ThinVec<String> {
        syntax::shell_argv(line)
    }

    /// The command as shown to users: the shell's line, or the arguments separated by spaces.
    pub fn command_text(&self) -> String {
        syntax::shell_line(&self.argv).map_or_else(|| self.argv.join(" "), str::to_owned)
    }

    /// The size of the spec's variable-length parts, for the quota: command, environment, labels and dependencies.
    pub fn quota_bytes(&self) -> u64 {
        let variables = self.env.iter().flat_map(|(name, value)| [name, value]);
        let variables = variables.chain(self.secrets.iter().flat_map(|secret| [&secret.variable, &secret.name]));
        let labels = self.labels.iter().chain(&self.need);
        let JobExtras { process, egress, running_max: _ } = &*self.extras;
        let extras = process.entry_point.iter().chain([&process.user, &process.dir]);
        let extras = extras.chain(egress.iter().map(|host| &host.name));
        let texts: u64 =
            self.argv.iter().chain(extras).chain(variables).chain(labels).map(|text| text.len() as u64).sum();
        texts.saturating_add(DEPENDENCY_BYTES.saturating_mul(self.after.len() as u64))
    }

    /// Checks that all attributes are within their bounds and compatible with each other (EINVAL).
    pub fn check(&self) -> Result<(), Refusal> {
        JobSpec::ATTRIBUTES.check(self)?;
        self.check_count()?;
        secrets::check_distinct(&self.secrets, &self.env)?;
        if self.secrets.iter().any(|secret| secret.place.is_some()) {
            return Err(Refusal::invalid("invalid secret=: only a VM takes a path; use VARIABLE:NAME:file"));
        }
        if self.deadline_ms.is_some_and(|deadline| Some(deadline) <= self.at_ms) {
            return Err(Refusal::invalid("invalid deadline=: it must be later than at="));
        }
        if self.schedule.is_some()
            && (self.input == InputMode::Open || !self.after.is_empty() || self.deadline_ms.is_some())
        {
            return Err(Refusal::invalid("invalid every=: it cannot be combined with in=open, after= or deadline="));
        }
        Ok(())
    }

    /// The `spec` object of a job's `json`.
    pub fn to_json(&self) -> Map<String, Value> {
        let mut object = JobSpec::ATTRIBUTES.json(self);
        // Only routes set these two, so they are not attributes.
        object.insert("adapter".to_owned(), json!(self.adapter));
        object.insert("nodes".to_owned(), json!(self.nodes));
        object
    }
}

/// The contents of `spec`: every attribute on one line, in the syntax of `new`.
impl fmt::Display for JobSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        JobSpec::ATTRIBUTES.print(self, f)
    }
}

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
    /// True if the node has filled in `keep=`, which the idempotency key then does not cover. Only set with a key.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub has_default_keep: bool,
    /// The node's choice for a schedule without `timeout=`. A route may replace or lower it, and no key covers it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub default_timeout_ms: Option<u64>,
    /// `input-id=`: the submitter's name for the input that will follow, so that the idempotency key covers it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub input_id: Option<String>,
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
            spec,
            ..JobRequest::default()
        }
    }
}

impl JobRequest {
    /// The rules that this request needs.
    pub(crate) fn since(&self) -> u8 {
        if self.has_default_keep || self.default_timeout_ms.is_some() || self.input_id.is_some() {
            return RULES_SAFE_DEFAULTS;
        }
        let table = JobSpec::ATTRIBUTES;
        let attributes = table.since(&self.spec, ENTRY_FORMAT_MIN).max(table.given_since(self, ENTRY_FORMAT_MIN));
        attributes.max(secrets::secrets_since(&self.spec.secrets))
    }

    /// The query to match against the routing rules.
    pub fn route_query(&self, user: &str, rules: Rules) -> RouteQuery {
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
            default_timeout_ms: self.default_timeout_ms,
            hides_defaults: !rules.has_safe_job_defaults(),
        }
    }

    /// The spec that results from applying this route.
    pub fn routed(&self, route: &Route) -> JobSpec {
        let default = JobSpec::default();
        let mut need = [&*self.spec.need, &*route.node_labels].concat();
        need.sort_unstable();
        need.dedup();
        JobSpec {
            // The default is static, and takes no memory per job.
            queue: if route.queue == DEFAULT_QUEUE { default.queue.clone() } else { route.queue.as_str().into() },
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

/// The requested attributes, in the syntax of `new`.
impl fmt::Display for JobRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        JobSpec::ATTRIBUTES.print_request(&self.spec, self, f)
    }
}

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
