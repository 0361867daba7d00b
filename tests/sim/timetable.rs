//! What the log says of schedules, entry by entry: which jobs each makes, by an account of its own of when it is due.

use crate::joblog::JobLog;
use crate::queuelog::QueueLog;
use blixard::engine::state::{Command, Entry, Job, JobAsk, JobId, JobVerb, Reply, State};
use std::collections::BTreeMap;

/// As the documentation has it: what is noticed no later than this is not missed.
const LATE_MS: u64 = 60_000;
/// When nothing is wrong, what is due is made within this time.
const SOON_MS: u64 = 5_000;
/// A schedule that has found its queue full looks again after this time.
const FULL_AGAIN_MS: u64 = 30_000;

/// When a schedule is due, and how far it was carried out.
#[derive(Debug, Clone)]
struct Timetable {
    /// A time at which it is due, before which it is not, and the pause between two of them, in milliseconds.
    first_ms: u64,
    every_ms: u64,
    missed: String,
    may_overlap: bool,
    /// All that was due until then is made or left out.
    done_ms: u64,
    last: Option<JobId>,
    /// It has found its queue full, and rests until then.
    rests_until_ms: u64,
}

/// The value of a key among words as they were said.
fn said<'a>(times: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = times.split_once(&format!("{key}="))?;
    let end = ["at=", "every=", "missed=", "overlap="].iter().filter_map(|next| rest.find(&format!(" {next}"))).min();
    rest.get(..end.unwrap_or(rest.len()))
}

impl Timetable {
    /// What clients here ask for: so many seconds, or a cron expression for each so many minutes of an hour, in a zone whose hours begin with ours.
    fn of(ask: &JobAsk, now_ms: u64) -> Option<Timetable> {
        let every = said(&ask.times, "every")?;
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
        let missed = said(&ask.times, "missed").unwrap_or("once").to_owned();
        let may_overlap = said(&ask.times, "overlap") == Some("yes");
        Some(Timetable { first_ms, every_ms, missed, may_overlap, done_ms: now_ms, last: None, rests_until_ms: 0 })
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
    fn wanted(&self, until_ms: u64, is_held: bool) -> u64 {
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
pub struct Timetables {
    all: BTreeMap<JobId, Timetable>,
    /// Jobs that schedules have made.
    pub made: u64,
}

fn is_open(state: &State, job: JobId) -> bool {
    state.job(job).is_some_and(|job| !job.state.is_final())
}

impl Timetables {
    /// An entry has led from one state to the next: what is wrong with what it has made of schedules. `replies`: None, it was refused.
    pub fn look(
        &mut self,
        (before, after): (&State, &State),
        entry: &Entry,
        replies: Option<&[Reply]>,
        jobs: &JobLog,
        queues: &QueueLog,
    ) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut made: BTreeMap<JobId, Vec<&Job>> = BTreeMap::new();
        for job in after.jobs_changed_since(before).filter(|(old, _)| old.is_none()).filter_map(|(_, new)| new) {
            if let Some(of) = job.run_of {
                made.entry(of).or_default().push(job);
            }
        }
        self.made += made.values().map(Vec::len).sum::<usize>() as u64;
        for (command, reply) in entry.commands.iter().zip(replies.unwrap_or_default()) {
            match (command, reply) {
                (Command::JobNew { ask, .. }, Reply::Created(id)) if !self.all.contains_key(&JobId(*id)) => {
                    self.all.extend(Timetable::of(ask, after.now().millis()).map(|table| (JobId(*id), table)));
                }
                // What was due while it was cancelled is not made up for.
                (Command::Job { job, verb: JobVerb::Retry, .. }, Reply::Done) => {
                    self.all.get_mut(job).into_iter().for_each(|table| table.done_ms = after.now().millis());
                }
                (Command::JobRuns { job, done_ms, .. }, Reply::Done) => {
                    let made = made.remove(job).unwrap_or_default();
                    wrong.extend(self.carried_out((before, after), (*job, *done_ms), &made, jobs, queues));
                }
                _ => {}
            }
        }
        wrong.extend(made.keys().map(|of| format!("jobs are made of the schedule of job {of}, and it was not time")));
        wrong
    }

    /// What was due of a schedule until then is said to be made or left out.
    fn carried_out(
        &mut self,
        (before, after): (&State, &State),
        (of, until_ms): (JobId, u64),
        made: &[&Job],
        jobs: &JobLog,
        queues: &QueueLog,
    ) -> Option<String> {
        let Some(table) = self.all.get_mut(&of) else { return Some(format!("job {of} has no schedule")) };
        let now = after.now().millis();
        let was = table.clone();
        table.done_ms = until_ms;
        table.last = made.last().map(|job| job.id).or(table.last);
        if !is_open(before, of) || until_ms < was.done_ms || until_ms > now {
            return Some(format!("the schedule of job {of} is carried out until {until_ms}, at {now}: {was:?}"));
        }
        // One that a user has begun anew may run beside others.
        let again = |job: JobId| jobs.known(job.0).is_some_and(|known| known.retried > 0);
        let is_held = !was.may_overlap && was.last.is_some_and(|last| is_open(before, last) && !again(last));
        let (count, wanted) = (made.len() as u64, was.wanted(until_ms, is_held));
        let queue = made.first().map(|job| &job.spec).or_else(|| after.job(of).map(|job| &job.spec));
        let is_full = queue.is_some_and(|spec| {
            let is_new = |job: &Job| job.run_of.is_some() && before.job(job.id).is_none();
            let new = after.jobs().filter(|job| job.spec.queue == spec.queue && is_new(job)).count() as u64;
            new >= queues.room(before, &spec.queue)
        });
        if is_full && made.is_empty() && wanted > 0 {
            // It stays due until there is room.
            (table.done_ms, table.rests_until_ms) = (was.done_ms, now + FULL_AGAIN_MS);
        }
        let may_be_less = is_full || was.last.is_some_and(again);
        if count > wanted || (count < wanted && !may_be_less) {
            return Some(format!(
                "the schedule of job {of} makes {count} jobs until {until_ms}, and should {wanted}: {was:?}"
            ));
        }
        let runs = after.jobs().filter(|job| job.run_of == Some(of) && !job.state.is_final() && !again(job.id));
        let together = if made.is_empty() || was.may_overlap { 0 } else { runs.count() };
        (together > 1).then(|| format!("{together} jobs of the schedule of job {of} are there at once: {was:?}"))
    }

    /// Has it found its queue full, and is it not yet time to look again?
    pub fn rests(&self, state: &State, of: JobId) -> bool {
        self.all.get(&of).is_some_and(|table| table.rests_until_ms > state.now().millis())
    }

    /// Was all made that is due, or does the last one hold the next one back?
    pub fn is_up_to_date(&self, state: &State, of: JobId) -> bool {
        let soon = state.now().millis().saturating_sub(SOON_MS);
        self.all.get(&of).is_none_or(|table| {
            let is_held = !table.may_overlap && table.last.is_some_and(|last| is_open(state, last));
            is_held || table.due(table.done_ms, soon) == 0
        })
    }
}
