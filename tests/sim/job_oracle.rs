//! Oracle for jobs. Checks each log entry, without using any bookkeeping of the code under test: when a job may be
//! assigned, why it ended, and that it stays ended.

use crate::attempts::{Attempts, JobBehaviour, token_in};
use crate::queue_oracle::QueueOracle;
use blixard::engine::state::{
    Command, DependencyCondition, Entry, ExitKind, Job, JobExit, JobId, JobReport, JobSpec, JobState, JobVerb, Node,
    NodeId, NodeScheduleState, OnLost, QueueVerb, Reply, State,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The documented limit: a job with more lost attempts is dead.
const LOSSES_MAX: u64 = 10;

/// Priority aging: waiting this long is worth one priority level.
const AGING_STEP_MS: u64 = 60_000;
/// Ordering is only checked in queues with at most this many jobs. The scheduler scans 64 jobs per pass and resumes
/// after them, so in a longer queue it may skip some for one pass.
const ORDER_CHECK_JOBS_MAX: usize = 32;

/// The oracle's record of a job. It is kept after the job is removed.
#[derive(Debug, Clone)]
pub struct JobRecord {
    pub spec: JobSpec,
    /// How often a user retried the job.
    pub retried: u64,
    /// The node of each attempt.
    pub assigned: BTreeMap<u64, NodeId>,
    /// Each time the job ended: (entry, time in ms, final state).
    pub ends: Vec<(u64, u64, JobState)>,
    /// Whether cancellation was requested.
    pub cancelled: bool,
    /// The input so far, and whether it is closed.
    pub input: Vec<u8>,
    pub closed: bool,
    pub removed: bool,
    /// Failed and lost attempts since the last user retry.
    failures: u64,
    losses: u64,
    /// Attempts since the last user retry.
    tries: u64,
    /// The backoff after the last attempt ends between these two times.
    not_before_ms: u64,
    backoff_until_ms: u64,
    /// When the job last became ready: (entry, cluster time in ms).
    ready: (u64, u64),
}

impl JobRecord {
    fn new(spec: JobSpec) -> JobRecord {
        JobRecord {
            spec,
            retried: 0,
            assigned: BTreeMap::new(),
            ends: Vec::new(),
            cancelled: false,
            input: Vec::new(),
            closed: false,
            removed: false,
            failures: 0,
            losses: 0,
            tries: 0,
            not_before_ms: 0,
            backoff_until_ms: 0,
            ready: (0, 0),
        }
    }

    fn reset_for_retry(&mut self) {
        self.retried += 1;
        (self.failures, self.losses, self.tries) = (0, 0, 0);
        (self.not_before_ms, self.backoff_until_ms, self.cancelled) = (0, 0, false);
    }
}

#[derive(Default)]
pub struct JobOracle {
    records: BTreeMap<u64, JobRecord>,
    /// Attempts that were assigned to a node.
    pub assigned: u64,
    pub ended: u64,
    pub lost: u64,
    pub retried: u64,
    pub removed: u64,
}

fn is_open(node: &Node) -> bool {
    node.up && !node.lease.expired && node.schedule == NodeScheduleState::Open
}

/// The reason why a job must not run on this node, ignoring capacity.
fn unfit_reason(spec: &JobSpec, node: &Node) -> Option<String> {
    if !is_open(node) {
        return Some("the node is not schedulable".to_owned());
    }
    if spec.node.as_ref().is_some_and(|name| *name != node.name) {
        return Some(format!("the node is not the requested {:?}", spec.node));
    }
    if node.offers.adapters.is_empty() {
        return Some("the node has no adapter".to_owned());
    }
    spec.need.iter().find(|label| !node.labels.contains(label)).map(|label| format!("the node lacks the label {label}"))
}

/// The node memory that a job uses, including its working directory.
fn memory_of(spec: &JobSpec) -> u64 {
    spec.memory_bytes + spec.disk_bytes
}

/// The CPUs and memory that active jobs use on a node.
pub fn used_by_jobs(state: &State, id: NodeId) -> (u64, u64) {
    let active = state.jobs.iter().filter(|job| job.is_active() && job.node == Some(id));
    active.fold((0, 0), |sum, job| (sum.0 + u64::from(job.spec.cpus), sum.1 + memory_of(&job.spec)))
}

fn reports_on(entry: &Entry, id: JobId) -> impl Iterator<Item = &JobReport> {
    entry.commands.iter().filter_map(move |command| match command {
        Command::JobReport { job, report, .. } if *job == id => Some(report),
        _ => None,
    })
}

/// Whether the entry retries this finished job, directly or through its queue.
fn is_retried(entry: &Entry, old: &Job) -> bool {
    let of_queue = |command: &Command| match command {
        Command::Queue { name, verb: QueueVerb::Retry } => **name == *old.spec.queue,
        _ => false,
    };
    let has_retry = |job| has_verb(entry, job, &JobVerb::Retry) || has_verb(entry, job, &JobVerb::RetryWithDependents);
    let (of_queue, is_array) = (entry.commands.iter().any(of_queue), old.members().next().is_some());
    has_retry(old.id)
        || old.members().chain(old.array_parent()).any(has_retry)
        || ((old.is_dead_letter() || is_array) && of_queue)
}

/// Whether the entry asks for lost results, and this job has had such results or is their array.
fn is_retried_as_lost(before: &State, entry: &Entry, old: &Job) -> bool {
    let is_down = |id| !before.nodes.get(id).is_some_and(|node| node.up && !node.lease.expired);
    let is_lost = old.array.is_some() || (old.exit.is_some() && old.node.is_none_or(is_down));
    is_lost && has_verb(entry, old.array_parent().unwrap_or(old.id), &JobVerb::RetryLost)
}

/// Whether the entry may revive this job as a dependent: it was cancelled, and none of its dependencies stays failed.
fn is_revived(after: &State, entry: &Entry, old: &Job) -> bool {
    let is_request = |command: &Command| match command {
        Command::Job { job, verb: JobVerb::RetryWithDependents, .. } => *job < old.id,
        _ => false,
    };
    let has_failed = |id: &JobId| after.jobs.state_of(*id).is_some_and(JobState::may_be_retried);
    let was_cancelled = old.state == JobState::Cancelled || old.array.is_some();
    entry.commands.iter().any(is_request)
        && was_cancelled
        && !old.spec.after.is_empty()
        && !old.spec.after.iter().any(has_failed)
}

/// The number of members of the job's array that are ready or active.
fn slots_taken(state: &State, member: &Job) -> u32 {
    let members = state.jobs.iter().filter(|job| job.array_parent() == member.array_parent());
    members.filter(|job| job.state == JobState::Ready || job.is_active()).count() as u32
}

/// Whether both jobs have the same constraints and size, and so fit on the same nodes.
pub fn same_class(a: &JobSpec, b: &JobSpec) -> bool {
    (&a.need, &a.node) == (&b.need, &b.node)
        && (a.cpus, a.memory_bytes, a.disk_bytes) == (b.cpus, b.memory_bytes, b.disk_bytes)
}

fn has_verb(entry: &Entry, id: JobId, wanted: &JobVerb) -> bool {
    entry
        .commands
        .iter()
        .any(|command| matches!(command, Command::Job { job, verb, .. } if *job == id && verb == wanted))
}

impl JobOracle {
    pub fn record(&self, job: u64) -> Option<&JobRecord> {
        self.records.get(&job)
    }

    pub fn records(&self) -> impl Iterator<Item = (u64, &JobRecord)> {
        self.records.iter().map(|(id, record)| (*id, record))
    }

    /// Checks the effect of one entry on jobs and returns the violations. `replies` is `None` if the entry was
    /// rejected.
    pub fn check_entry(
        &mut self,
        before: &State,
        after: &State,
        entry: &Entry,
        replies: Option<&[Reply]>,
        queues: &QueueOracle,
        attempts: &Attempts,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        for (command, reply) in entry.commands.iter().zip(replies.unwrap_or_default()) {
            self.on_command(before, entry, command, reply, &mut violations);
            if let (Command::Queue { name, verb }, Reply::Done) = (command, reply) {
                self.on_queue_verb(before, after, name, *verb);
            }
            if matches!((command, reply), (Command::Job { verb, .. }, Reply::Done) if verb.is_retry()) {
                self.on_retry(before, after);
            }
        }
        let mut placed = Vec::new();
        for (old, new) in after.jobs.changed_since(&before.jobs) {
            match (old, new) {
                (old, Some(new)) => {
                    self.on_changed((before, after), entry, old.map(AsRef::as_ref), new, attempts, &mut violations);
                    if new.attempt > old.map_or(0, |old| old.attempt) {
                        placed.push(new.clone());
                    }
                }
                (Some(old), None) => self.on_removed(after, entry, old, &mut violations),
                (None, None) => {}
            }
        }
        for job in placed {
            self.on_assigned(after, &job, &mut violations);
            violations.extend(self.check_order(after, &job, queues));
        }
        violations
    }

    /// Records the ended jobs that a `retry` has reopened. `on_changed` checks that it was allowed to.
    fn on_retry(&mut self, before: &State, after: &State) {
        for (old, new) in after.jobs.changed_since(&before.jobs) {
            if let (Some(old), Some(new)) = (old, new)
                && old.state.is_final()
                && old.state != new.state
                && let Some(record) = self.records.get_mut(&old.id.0)
            {
                self.retried += 1;
                record.reset_for_retry();
            }
        }
    }

    /// Applies a queue verb to the queue's jobs: purge to the ready ones, retry to the dead ones.
    fn on_queue_verb(&mut self, before: &State, after: &State, name: &str, verb: QueueVerb) {
        for job in before.jobs.iter().filter(|job| job.spec.queue.as_str() == name) {
            let Some(record) = self.records.get_mut(&job.id.0) else { continue };
            record.cancelled |= verb == QueueVerb::Purge && job.state == JobState::Ready;
            let is_open = after.jobs.get(job.id).is_some_and(|job| !job.state.is_final());
            if verb == QueueVerb::Retry && job.is_dead_letter() && is_open {
                self.retried += 1;
                record.reset_for_retry();
            }
        }
    }

    /// Records an accepted command.
    fn on_command(
        &mut self,
        before: &State,
        entry: &Entry,
        command: &Command,
        reply: &Reply,
        violations: &mut Vec<String>,
    ) {
        match (command, reply) {
            (Command::JobNew { request, .. }, Reply::Created(id)) if !self.records.contains_key(id) => {
                let mut spec = request.spec.clone();
                let default = JobSpec::default();
                spec.cpus = request.cpus.unwrap_or(default.cpus);
                spec.memory_bytes = request.memory_bytes.unwrap_or(default.memory_bytes);
                spec.timeout_ms = request.timeout_ms;
                for member in 1..=u64::from(spec.count.unwrap_or(0)) {
                    self.records.insert(id + member, JobRecord::new(JobSpec { count: None, ..spec.clone() }));
                }
                self.records.insert(*id, JobRecord::new(spec));
            }
            (Command::JobInput { job, bytes, end }, Reply::Done) => {
                if let Some(record) = self.records.get_mut(&job.0) {
                    if record.closed {
                        violations.push(format!("job {job} received input after its input was closed"));
                    }
                    record.input.extend_from_slice(bytes);
                    record.closed |= end;
                }
            }
            (Command::Job { job, verb, .. }, Reply::Done) => {
                let members = self.records.get(&job.0).and_then(|record| record.spec.count).unwrap_or(0);
                for (_, record) in self.records.range_mut(job.0..=job.0 + u64::from(members)) {
                    record.closed |= *verb == JobVerb::Go;
                    record.cancelled |= *verb == JobVerb::Cancel;
                }
            }
            (Command::JobReport { job, attempt, .. }, reply) => {
                let previous = before.jobs.get(*job).map(|job| (job.attempt, job.node, job.is_active()));
                let is_right =
                    matches!(previous, Some((number, node, _)) if number == *attempt && node == Some(entry.id.node));
                if !is_right {
                    violations.push(format!(
                        "a report about attempt {attempt} of job {job} from node {} was accepted, but the job is at \
                         {previous:?}",
                        entry.id.node
                    ));
                }
                if *reply == Reply::Done && previous.is_some_and(|(_, _, active)| !active) {
                    violations.push(format!("a report about job {job} took effect, but the job has no node"));
                }
            }
            _ => {}
        }
    }

    fn on_changed(
        &mut self,
        (before, after): (&State, &State),
        entry: &Entry,
        old: Option<&Job>,
        new: &Job,
        attempts: &Attempts,
        violations: &mut Vec<String>,
    ) {
        // A scheduled run has the spec of its parent, without the schedule.
        let of = new.run_of.filter(|_| old.is_none()).and_then(|of| self.records.get(&of.0));
        if let Some(run) = of.map(|of| JobRecord::new(JobSpec { schedule: None, ..of.spec.clone() })) {
            self.records.insert(new.id.0, run);
        }
        let Some(record) = self.records.get_mut(&new.id.0) else {
            violations.push(format!("job {} exists but was never created", new.id));
            return;
        };
        let now = after.now().millis();
        if let Some(old) = old.filter(|old| old.state.is_final())
            && old.state != new.state
            && !is_retried(entry, old)
            && !is_retried_as_lost(before, entry, old)
            && !is_revived(after, entry, old)
        {
            violations.push(format!("job {} went from {} to {} without a request", new.id, old.state, new.state));
        }
        let was_ready = old.is_some_and(|old| old.state == JobState::Ready);
        if !was_ready && (new.state == JobState::Ready || new.attempt > old.map_or(0, |old| old.attempt)) {
            record.ready = (after.seq(), now);
        }
        let was_active = old.filter(|old| old.is_active());
        if let Some(old) = was_active.filter(|old| !new.is_active() || new.attempt != old.attempt) {
            let failed = reports_on(entry, new.id).any(|report| match report {
                JobReport::Ended { exit } => !is_success(exit),
                JobReport::Refused { .. } => true,
                _ => false,
            });
            let returned = reports_on(entry, new.id).any(|report| matches!(report, JobReport::Returned { .. }));
            let count = if failed { &mut record.failures } else { &mut record.losses };
            *count += 1;
            let doubled = record.spec.backoff_ms.saturating_mul(1 << (*count - 1).min(20)).min(600_000);
            // Jitter adds up to a quarter.
            (record.not_before_ms, record.backoff_until_ms) = (now + doubled, now + doubled + doubled / 4);
            self.lost += u64::from(!failed && new.state != JobState::Succeeded);
            if !failed && !returned && record.spec.on_lost == OnLost::Fail && !new.state.is_final() {
                violations.push(format!("job {} was lost at attempt {} but is retried", new.id, old.attempt));
            }
        }
        if new.state.is_final() && old.is_none_or(|old| old.state != new.state) {
            self.ended += 1;
            record.ends.push((after.seq(), now, new.state));
            violations.extend(match new.array {
                Some(_) => check_array_end(after, new),
                None => check_final_state(record, entry, new, now),
            });
        }
        if let Some(how) = new.exit.as_ref().map(|exit| exit.how).filter(|_| old.is_none_or(|old| old.exit != new.exit))
        {
            violations.extend(check_exit(record, new, how, attempts));
        }
    }

    /// A member is kept as long as its array. None if that has not ended.
    fn kept_until(&self, job: &Job) -> Option<u64> {
        let record = self.records.get(&job.array_parent().filter(|_| job.expires_with_array).unwrap_or(job.id).0)?;
        record.ends.last().map(|(_, at, _)| at + record.spec.keep_ms)
    }

    fn on_removed(&mut self, after: &State, entry: &Entry, old: &Job, violations: &mut Vec<String>) {
        let kept = self.kept_until(old);
        let Some(record) = self.records.get_mut(&old.id.0) else { return };
        record.removed = true;
        self.removed += 1;
        let is_deleted = old.array_parent().into_iter().chain([old.id]).any(|id| has_verb(entry, id, &JobVerb::Delete));
        if !is_deleted && kept.is_none_or(|until| until > after.now().millis()) {
            violations.push(format!("job {} was purged early: it must be kept until {kept:?}", old.id));
        }
        if !old.state.is_final() {
            violations.push(format!("job {} was removed while it was {}", old.id, old.state));
        }
    }

    /// Checks the assignment of a job to a node.
    fn on_assigned(&mut self, after: &State, job: &Job, violations: &mut Vec<String>) {
        let (id, now) = (job.id, after.now().millis());
        let Some(node) = job.node else {
            violations.push(format!("job {id} was assigned without a node"));
            return;
        };
        self.assigned += 1;
        let unmet: Vec<JobId> = {
            // A user retry ignores how the dependencies ended.
            let any_end = job.spec.when == DependencyCondition::AnyEnd
                || self.records.get(&id.0).is_some_and(|record| record.retried > 0);
            let ok = |(_, _, state): &(u64, u64, JobState)| any_end || *state == JobState::Succeeded;
            let is_met = |on: &JobId| self.records.get(&on.0).is_some_and(|on| on.ends.iter().any(ok));
            job.spec.after.iter().filter(|on| !is_met(on)).copied().collect()
        };
        let Some(record) = self.records.get_mut(&id.0) else { return };
        record.assigned.insert(job.attempt, node);
        record.tries += 1;
        let mut violation =
            |message: String| violations.push(format!("job {id} was assigned to node {node}: {message}"));
        if record.spec.extras.running_max.is_some_and(|limit| slots_taken(after, job) > limit) {
            violation("its array is over its running-max=".to_owned());
        }
        if !unmet.is_empty() {
            violation(format!("its dependencies {unmet:?} do not satisfy {:?}", job.spec.when));
        }
        if record.spec.at_ms.is_some_and(|at| now < at) {
            violation(format!("at {now}, before its at={:?}", record.spec.at_ms));
        }
        if record.spec.deadline_ms.is_some_and(|deadline| deadline <= now) {
            violation(format!("at {now}, after its deadline={:?}", record.spec.deadline_ms));
        }
        if now < record.not_before_ms {
            violation(format!("at {now}, during its retry backoff, which ends at {}", record.not_before_ms));
        }
        if record.failures > u64::from(record.spec.retries) || record.losses > LOSSES_MAX {
            violation(format!(
                "after {} failures and {} losses, with retries={}",
                record.failures, record.losses, record.spec.retries
            ));
        }
        match after.nodes.get(node) {
            Some(node) => unfit_reason(&job.spec, node).into_iter().for_each(&mut violation),
            None => violation("the node was removed".to_owned()),
        }
    }

    /// Checks that the job did not overtake a ready job of the same class. The other job goes first if it has a higher
    /// priority that aging does not offset, or the same priority and became ready earlier. Jobs of a user who is at the
    /// per-user limit may be overtaken.
    fn check_order(&self, after: &State, job: &Job, queues: &QueueOracle) -> Option<String> {
        let same = |other: &Job| {
            let is_same = other.spec.queue == job.spec.queue && same_class(&other.spec, &job.spec);
            is_same && queues.is_below_user_limit(after, other)
        };
        let since = |job: &Job| self.records.get(&job.id.0).map_or((u64::MAX, u64::MAX), |record| record.ready);
        let goes_first = |other: &Job| match other.spec.priority.cmp(&job.spec.priority) {
            std::cmp::Ordering::Greater => {
                let levels = u64::from(other.spec.priority - job.spec.priority);
                since(other).1 < since(job).1.saturating_add(levels * AGING_STEP_MS)
            }
            std::cmp::Ordering::Equal => since(other).0 < since(job).0,
            std::cmp::Ordering::Less => false,
        };
        let in_queue = |other: &&Arc<Job>| !other.state.is_final() && other.spec.queue == job.spec.queue;
        if after.jobs.iter().filter(in_queue).count() > ORDER_CHECK_JOBS_MAX {
            return None;
        }
        let first =
            after.jobs.iter().find(|other| other.state == JobState::Ready && same(other) && goes_first(other))?;
        Some(format!("job {} was assigned before job {}, which was ahead of it", job.id, first.id))
    }

    /// Finds a job that has not settled: it is due and unfinished although it has or could have a node, or it has
    /// outlived its retention time.
    pub fn unsettled(
        &self,
        state: &State,
        queues: &QueueOracle,
        free_capacity: impl Fn(&Node) -> (u64, u64),
    ) -> Option<String> {
        let now = state.now().millis();
        if let Some(node) = state.nodes.iter().find(|node| node.is_live() && !node.offers.broken.is_empty()) {
            return Some(format!("node {} still has disabled adapters: {:?}", node.id, node.offers.broken));
        }
        let waiting: BTreeSet<JobId> =
            state.jobs.iter().filter(|job| !job.state.is_final()).map(|job| job.id).collect();
        for job in state.jobs.iter() {
            let Some(record) = self.records.get(&job.id.0) else {
                return Some(format!("job {} is unknown to the oracle", job.id));
            };
            match job.state {
                JobState::Pending if job.spec.after.iter().any(|on| waiting.contains(on)) => {}
                JobState::Pending if job.members().any(|member| waiting.contains(&member)) => {}
                JobState::Pending
                    if job.index.is_some() && record.spec.extras.running_max == Some(slots_taken(state, job)) => {}
                // Cluster time stalls when a majority of the clocks were set back.
                JobState::Pending if record.backoff_until_ms.max(record.spec.at_ms.unwrap_or(0)) > now => {}
                JobState::Assigned | JobState::Running if record.spec.deadline_ms.is_some_and(|at| at > now) => {}
                JobState::Ready if queues.is_rate_limited(state, &job.spec.queue) => {}
                // The running jobs are checked separately: they may run until a distant deadline.
                JobState::Ready if queues.is_at_running_limit(state, job) => {}
                JobState::Ready => {
                    let fits = |node: &&Node| {
                        let (cpus, memory) = free_capacity(node);
                        unfit_reason(&job.spec, node).is_none()
                            && u64::from(job.spec.cpus) <= cpus
                            && memory_of(&job.spec) <= memory
                    };
                    if let Some(node) = state.nodes.iter().find(fits) {
                        return Some(format!("job {} is still ready although it fits on node {}", job.id, node.id));
                    }
                }
                end if end.is_final() && job.array_parent().is_some_and(|array| waiting.contains(&array)) => {}
                end if end.is_final() => {
                    let until = self.kept_until(job).unwrap_or(0);
                    if now > until + 5_000 {
                        return Some(format!("job {} expired at {until} but still exists at {now}", job.id));
                    }
                }
                other => return Some(format!("job {} is {other}: {job:?}", job.id)),
            }
        }
        None
    }
}

/// Checks that an array ends after its members, and succeeds only if they did.
fn check_array_end(state: &State, array: &Job) -> Option<String> {
    let mut members = array.members().filter_map(|id| state.jobs.state_of(id));
    let wrong =
        members.find(|member| !member.is_final() || (array.state == JobState::Succeeded && *member != array.state))?;
    Some(format!("array {} is {} with a member that is {wrong}", array.id, array.state))
}

/// Checks that the job had a reason to end in this state.
fn check_final_state(record: &JobRecord, entry: &Entry, job: &Job, now: u64) -> Option<String> {
    let reported = |wanted: fn(&JobReport) -> bool| reports_on(entry, job.id).any(wanted);
    let late = record.spec.deadline_ms.is_some_and(|deadline| deadline <= now);
    let justified = match job.state {
        JobState::Succeeded => reported(|r| matches!(r, JobReport::Ended { exit } if is_success(exit))),
        JobState::Cancelled => record.cancelled || !job.spec.after.is_empty(),
        JobState::TimedOut => {
            late || reported(|r| matches!(r, JobReport::Ended { exit } if exit.how == ExitKind::TimedOut))
        }
        JobState::Dead => record.failures > u64::from(record.spec.retries) || record.losses > LOSSES_MAX,
        _ => record.failures + record.losses > 0,
    };
    (!justified).then(|| format!("job {} is {} without a cause: {record:?}", job.id, job.state))
}

fn is_success(exit: &JobExit) -> bool {
    exit.how == ExitKind::Code(0) && exit.limit.is_none()
}

/// Checks that the exit of an attempt is possible for its command.
fn check_exit(record: &JobRecord, job: &Job, how: ExitKind, attempts: &Attempts) -> Option<String> {
    let behavior = token_in(&record.spec.env).and_then(|token| attempts.behaviour(token))?;
    let code = match behavior {
        JobBehaviour::Exit { code, .. } => *code,
        JobBehaviour::Copy => 0,
    };
    let printed = match behavior {
        JobBehaviour::Exit { output, .. } => output.len(),
        JobBehaviour::Copy => record.input.len(),
    };
    let bytes = job.exit.as_ref().map_or(0, |exit| exit.out_bytes);
    match how {
        ExitKind::Code(ended) if ended == code && bytes == printed as u64 => None,
        ExitKind::TimedOut if record.spec.timeout_ms.is_some() => None,
        ExitKind::Ended if job.stop_reason.is_some() => None,
        _ => Some(format!("job {} ended with {how} and {bytes} bytes, expected {code} and {printed}", job.id)),
    }
}
