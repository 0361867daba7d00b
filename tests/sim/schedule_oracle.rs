//! Oracle for schedules. Computes the due times independently and checks the jobs that each log entry creates.

use crate::job_oracle::JobOracle;
use crate::queue_oracle::QueueOracle;
use blixard::engine::state::{Command, Entry, Job, JobId, JobRequest, JobVerb, Reply, State};
use std::collections::BTreeMap;

/// The documented limit: a run that is at most this late does not count as missed.
const LATE_MS: u64 = 60_000;
/// Without faults, a due run is created within this time.
const SOON_MS: u64 = 5_000;
/// How long a schedule waits after finding its queue full.
const QUEUE_FULL_RETRY_MS: u64 = 30_000;

/// A schedule's due times and progress.
#[derive(Debug, Clone)]
struct ScheduleRecord {
    /// The first due time, and the interval between due times.
    first_ms: u64,
    every_ms: u64,
    missed: String,
    may_overlap: bool,
    /// All runs due up to this time were created or skipped.
    done_ms: u64,
    last: Option<JobId>,
    /// The schedule found its queue full and waits until this time.
    backoff_until_ms: u64,
}

/// The value of `key` in the submitted attribute text.
fn attr_value<'a>(times: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = times.split_once(&format!("{key}="))?;
    let end = ["at=", "every=", "missed=", "overlap="].iter().filter_map(|next| rest.find(&format!(" {next}"))).min();
    rest.get(..end.unwrap_or(rest.len()))
}

impl ScheduleRecord {
    /// Parses the forms that the workload uses: a number of seconds, or a cron expression for every N minutes in a time
    /// zone with a whole-hour offset.
    fn parse(ask: &JobRequest, now_ms: u64) -> Option<ScheduleRecord> {
        let every = attr_value(&ask.times, "every")?;
        let (first_ms, every_ms) = match every.strip_suffix('s').and_then(|seconds| seconds.parse::<u64>().ok()) {
            Some(seconds) => {
                // The interval counts from submission, a time that only the receiving node knows.
                let spec = serde_json::to_value(&ask.spec.schedule).ok()?;
                (spec.get("at_ms")?.as_u64()?, seconds * 1_000)
            }
            None => {
                let minutes = every.split(' ').next()?.trim_start_matches("*/").parse().unwrap_or(1);
                (0, 60_000 * minutes)
            }
        };
        let missed = attr_value(&ask.times, "missed").unwrap_or("once").to_owned();
        let may_overlap = attr_value(&ask.times, "overlap") == Some("yes");
        Some(ScheduleRecord {
            first_ms,
            every_ms,
            missed,
            may_overlap,
            done_ms: now_ms,
            last: None,
            backoff_until_ms: 0,
        })
    }

    /// The number of due times up to `until_ms`.
    fn times(&self, until_ms: u64) -> u64 {
        until_ms.checked_sub(self.first_ms).map_or(0, |since| since / self.every_ms + 1)
    }

    /// The number of due times in `(after_ms, until_ms]`.
    fn due(&self, after_ms: u64, until_ms: u64) -> u64 {
        self.times(until_ms).saturating_sub(self.times(after_ms))
    }

    /// The number of jobs to create for the due times up to `until_ms`. `is_held` means that the last run is unfinished
    /// and overlap is not allowed.
    fn expected_runs(&self, until_ms: u64, is_held: bool) -> u64 {
        let due = self.due(self.done_ms, until_ms);
        match &*self.missed {
            "all" => due,
            "once" => due.min(1),
            _ if is_held => 0,
            _ => self.due(self.done_ms.max(until_ms.saturating_sub(LATE_MS + 1)), until_ms).min(1),
        }
    }
}

#[derive(Default)]
pub struct ScheduleOracle {
    all: BTreeMap<JobId, ScheduleRecord>,
    /// Jobs that schedules have created.
    pub created: u64,
}

fn is_open(state: &State, job: JobId) -> bool {
    state.jobs.get(job).is_some_and(|job| !job.state.is_final())
}

impl ScheduleOracle {
    /// Checks the effect of one entry on schedules and returns the violations. `replies` is `None` if the entry was
    /// rejected.
    pub fn check_entry(
        &mut self,
        (before, after): (&State, &State),
        entry: &Entry,
        replies: Option<&[Reply]>,
        jobs: &JobOracle,
        queues: &QueueOracle,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        let mut created: BTreeMap<JobId, Vec<&Job>> = BTreeMap::new();
        for job in after.jobs.changed_since(&before.jobs).filter(|(old, _)| old.is_none()).filter_map(|(_, new)| new) {
            if let Some(parent) = job.run_of {
                created.entry(parent).or_default().push(job);
            }
        }
        self.created += created.values().map(Vec::len).sum::<usize>() as u64;
        for (command, reply) in entry.commands.iter().zip(replies.unwrap_or_default()) {
            match (command, reply) {
                (Command::JobNew { request, .. }, Reply::Created(id)) if !self.all.contains_key(&JobId(*id)) => {
                    self.all.extend(
                        ScheduleRecord::parse(request, after.now().millis()).map(|record| (JobId(*id), record)),
                    );
                }
                // Runs that were due while the schedule was cancelled are not made up.
                (Command::Job { job, verb: JobVerb::Retry | JobVerb::RetryWithDependents, .. }, Reply::Done) => {
                    self.all.get_mut(job).into_iter().for_each(|record| record.done_ms = after.now().millis());
                }
                (Command::JobRuns { job, done_ms, .. }, Reply::Done) => {
                    let created = created.remove(job).unwrap_or_default();
                    violations.extend(self.check_runs((before, after), (*job, *done_ms), &created, jobs, queues));
                }
                _ => {}
            }
        }
        violations.extend(created.keys().map(|parent| format!("schedule {parent} created jobs although none was due")));
        violations
    }

    /// Checks an entry that claims to have created or skipped all runs due up to `until_ms`.
    fn check_runs(
        &mut self,
        (before, after): (&State, &State),
        (parent, until_ms): (JobId, u64),
        created: &[&Job],
        jobs: &JobOracle,
        queues: &QueueOracle,
    ) -> Option<String> {
        let Some(record) = self.all.get_mut(&parent) else { return Some(format!("job {parent} has no schedule")) };
        let now = after.now().millis();
        let previous = record.clone();
        record.done_ms = until_ms;
        record.last = created.last().map(|job| job.id).or(record.last);
        if !is_open(before, parent) || until_ms < previous.done_ms || until_ms > now {
            return Some(format!("schedule {parent} was advanced to {until_ms} at {now}: {previous:?}"));
        }
        // A run that a user retried may overlap with others.
        let was_retried = |job: JobId| jobs.record(job.0).is_some_and(|known| known.retried > 0);
        let is_held =
            !previous.may_overlap && previous.last.is_some_and(|last| is_open(before, last) && !was_retried(last));
        let (count, expected) = (created.len() as u64, previous.expected_runs(until_ms, is_held));
        let queue = created.first().map(|job| &job.spec).or_else(|| after.jobs.get(parent).map(|job| &job.spec));
        let is_full = queue.is_some_and(|spec| {
            let is_new = |job: &Job| job.run_of.is_some() && before.jobs.get(job.id).is_none();
            let new = after.jobs.iter().filter(|job| job.spec.queue == spec.queue && is_new(job)).count() as u64;
            new >= queues.free_slots(before, &spec.queue)
        });
        if is_full && created.is_empty() && expected > 0 {
            // The run stays due until the queue has space.
            (record.done_ms, record.backoff_until_ms) = (previous.done_ms, now + QUEUE_FULL_RETRY_MS);
        }
        let may_be_less = is_full || previous.last.is_some_and(was_retried);
        if count > expected || (count < expected && !may_be_less) {
            return Some(format!(
                "schedule {parent} created {count} jobs up to {until_ms}, expected {expected}: {previous:?}"
            ));
        }
        let runs =
            after.jobs.iter().filter(|job| job.run_of == Some(parent) && !job.state.is_final() && !was_retried(job.id));
        let concurrent = if created.is_empty() || previous.may_overlap { 0 } else { runs.count() };
        (concurrent > 1).then(|| format!("{concurrent} jobs of schedule {parent} overlap: {previous:?}"))
    }

    /// Whether the schedule is waiting after it found its queue full.
    pub fn is_backing_off(&self, state: &State, parent: JobId) -> bool {
        self.all.get(&parent).is_some_and(|record| record.backoff_until_ms > state.now().millis())
    }

    /// Whether all due runs were created, or the last run is holding back the next.
    pub fn is_up_to_date(&self, state: &State, parent: JobId) -> bool {
        let soon = state.now().millis().saturating_sub(SOON_MS);
        self.all.get(&parent).is_none_or(|record| {
            let is_held = !record.may_overlap && record.last.is_some_and(|last| is_open(state, last));
            is_held || record.due(record.done_ms, soon) == 0
        })
    }
}
