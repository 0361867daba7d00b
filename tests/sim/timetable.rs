//! What the log says of schedules, entry by entry: which jobs each makes, by an account of its own of when it is due.

use crate::joblog::JobOracle;
use crate::queuelog::QueueOracle;
use blixard::engine::state::{Command, Entry, Job, JobId, JobRequest, JobVerb, Reply, State};
use std::collections::BTreeMap;

/// As the documentation has it: what is noticed no later than this is not missed.
const LATE_MS: u64 = 60_000;
/// When nothing is wrong, what is due is made within this time.
const SOON_MS: u64 = 5_000;
/// A schedule that has found its queue full looks again after this time.
const QUEUE_FULL_RETRY_MS: u64 = 30_000;

/// When a schedule is due, and how far it was carried out.
#[derive(Debug, Clone)]
struct ScheduleRecord {
    /// A time at which it is due, before which it is not, and the pause between two of them, in milliseconds.
    first_ms: u64,
    every_ms: u64,
    missed: String,
    may_overlap: bool,
    /// All that was due until then is made or left out.
    done_ms: u64,
    last: Option<JobId>,
    /// It has found its queue full, and rests until then.
    backoff_until_ms: u64,
}

/// The value of a key among words as they were said.
fn attr_value<'a>(times: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = times.split_once(&format!("{key}="))?;
    let end = ["at=", "every=", "missed=", "overlap="].iter().filter_map(|next| rest.find(&format!(" {next}"))).min();
    rest.get(..end.unwrap_or(rest.len()))
}

impl ScheduleRecord {
    /// What clients here ask for: so many seconds, or a cron expression for each so many minutes of an hour, in a zone whose hours begin with ours.
    fn parse(ask: &JobRequest, now_ms: u64) -> Option<ScheduleRecord> {
        let every = attr_value(&ask.times, "every")?;
        let (first_ms, every_ms) = match every.strip_suffix('s').and_then(|seconds| seconds.parse::<u64>().ok()) {
            Some(seconds) => {
                // From when it was said on, which only the node knows that was told.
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

    /// How many of its times there are until then.
    fn times(&self, until_ms: u64) -> u64 {
        until_ms.checked_sub(self.first_ms).map_or(0, |since| since / self.every_ms + 1)
    }

    /// How many come after the one time, up to the other.
    fn due(&self, after_ms: u64, until_ms: u64) -> u64 {
        self.times(until_ms).saturating_sub(self.times(after_ms))
    }

    /// How many jobs are to be made of what was due until then. `is_held`: the last one is not over, and none may begin beside it.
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

/// See the module.
#[derive(Default)]
pub struct ScheduleOracle {
    all: BTreeMap<JobId, ScheduleRecord>,
    /// Jobs that schedules have made.
    pub created: u64,
}

fn is_open(state: &State, job: JobId) -> bool {
    state.job(job).is_some_and(|job| !job.state.is_final())
}

impl ScheduleOracle {
    /// An entry has led from one state to the next: what is wrong with what it has made of schedules. `replies`: None, it was refused.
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
        for job in after.jobs_changed_since(before).filter(|(old, _)| old.is_none()).filter_map(|(_, new)| new) {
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
                // What was due while it was cancelled is not made up for.
                (Command::Job { job, verb: JobVerb::Retry, .. }, Reply::Done) => {
                    self.all.get_mut(job).into_iter().for_each(|record| record.done_ms = after.now().millis());
                }
                (Command::JobRuns { job, done_ms, .. }, Reply::Done) => {
                    let created = created.remove(job).unwrap_or_default();
                    violations.extend(self.check_runs((before, after), (*job, *done_ms), &created, jobs, queues));
                }
                _ => {}
            }
        }
        violations.extend(
            created.keys().map(|parent| format!("jobs are made of the schedule of job {parent}, and it was not time")),
        );
        violations
    }

    /// What was due of a schedule until then is said to be made or left out.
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
            return Some(format!(
                "the schedule of job {parent} is carried out until {until_ms}, at {now}: {previous:?}"
            ));
        }
        // One that a user has begun anew may run beside others.
        let was_retried = |job: JobId| jobs.record(job.0).is_some_and(|known| known.retried > 0);
        let is_held =
            !previous.may_overlap && previous.last.is_some_and(|last| is_open(before, last) && !was_retried(last));
        let (count, expected) = (created.len() as u64, previous.expected_runs(until_ms, is_held));
        let queue = created.first().map(|job| &job.spec).or_else(|| after.job(parent).map(|job| &job.spec));
        let is_full = queue.is_some_and(|spec| {
            let is_new = |job: &Job| job.run_of.is_some() && before.job(job.id).is_none();
            let new = after.jobs().filter(|job| job.spec.queue == spec.queue && is_new(job)).count() as u64;
            new >= queues.free_slots(before, &spec.queue)
        });
        if is_full && created.is_empty() && expected > 0 {
            // It stays due until there is room.
            (record.done_ms, record.backoff_until_ms) = (previous.done_ms, now + QUEUE_FULL_RETRY_MS);
        }
        let may_be_less = is_full || previous.last.is_some_and(was_retried);
        if count > expected || (count < expected && !may_be_less) {
            return Some(format!(
                "the schedule of job {parent} makes {count} jobs until {until_ms}, and should {expected}: {previous:?}"
            ));
        }
        let runs =
            after.jobs().filter(|job| job.run_of == Some(parent) && !job.state.is_final() && !was_retried(job.id));
        let concurrent = if created.is_empty() || previous.may_overlap { 0 } else { runs.count() };
        (concurrent > 1)
            .then(|| format!("{concurrent} jobs of the schedule of job {parent} are there at once: {previous:?}"))
    }

    /// Has it found its queue full, and is it not yet time to look again?
    pub fn is_backing_off(&self, state: &State, parent: JobId) -> bool {
        self.all.get(&parent).is_some_and(|record| record.backoff_until_ms > state.now().millis())
    }

    /// Was all made that is due, or does the last one hold the next one back?
    pub fn is_up_to_date(&self, state: &State, parent: JobId) -> bool {
        let soon = state.now().millis().saturating_sub(SOON_MS);
        self.all.get(&parent).is_none_or(|record| {
            let is_held = !record.may_overlap && record.last.is_some_and(|last| is_open(state, last));
            is_held || record.due(record.done_ms, soon) == 0
        })
    }
}
