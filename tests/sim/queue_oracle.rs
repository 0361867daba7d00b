//! Oracle for queues. Checks each log entry, without using any bookkeeping of the code under test: pauses, concurrency
//! and rate limits, fair sharing, and when a queue is full.

use crate::job_oracle::same_class;
use blixard::engine::state::{Command, Entry, Job, JobId, JobState, Outcome, QueueChanges, QueueVerb, Reply, State};
use blixard::text::Code;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The queue of a job that does not name one.
const DEFAULT_QUEUE: &str = "default";

/// A queue's settings and its recent starts.
#[derive(Debug, Clone)]
struct Queue {
    running_max: Option<u64>,
    per_user_max: Option<u64>,
    per_second: Option<u64>,
    weight: u64,
    waiting_max: u64,
    paused: bool,
    /// The cluster times of the starts since `per-second=` last changed.
    starts_ms: Vec<u64>,
    /// The time of the last start.
    last_start_ms: u64,
}

/// The documented defaults.
impl Default for Queue {
    fn default() -> Queue {
        Queue {
            running_max: None,
            per_user_max: None,
            per_second: None,
            weight: 1,
            waiting_max: 100_000,
            paused: false,
            starts_ms: Vec::new(),
            last_start_ms: 0,
        }
    }
}

impl Queue {
    fn set(&mut self, changes: &QueueChanges) {
        let before = self.per_second;
        self.running_max = changes.running_max.unwrap_or(self.running_max);
        self.per_user_max = changes.per_user_max.unwrap_or(self.per_user_max);
        self.per_second = changes.per_second.unwrap_or(self.per_second);
        self.weight = changes.weight.unwrap_or(self.weight);
        self.waiting_max = changes.waiting_max.unwrap_or(self.waiting_max);
        if self.per_second != before {
            self.starts_ms.clear();
        }
    }

    /// Checks the token bucket: a burst of `per_second` starts, then `per_second` each second, measured from any
    /// earlier start.
    fn exceeds_rate(&self, now_ms: u64) -> bool {
        let Some(per_second) = self.per_second else { return false };
        let starts = self.starts_ms.len() as u64;
        let since = |(index, at_ms): (u64, &u64)| (starts - index) * 1_000 > per_second * (1_000 + now_ms - at_ms);
        (0..).zip(&self.starts_ms).any(since)
    }
}

#[derive(Default)]
pub struct QueueOracle {
    queues: BTreeMap<String, Queue>,
    /// Stands in for a queue that was never configured.
    unconfigured: Queue,
    /// For each job that waits only for capacity: how many jobs of its class each other queue has started since its own
    /// queue last started one.
    overtaken: BTreeMap<JobId, BTreeMap<String, u64>>,
    /// Accepted queue commands.
    pub commands: u64,
}

fn waiting_in(state: &State, queue: &str) -> u64 {
    state.jobs.iter().filter(|job| job.state == JobState::Ready && job.spec.queue.as_str() == queue).count() as u64
}

fn running_in(state: &State, queue: &str, user: Option<&str>) -> u64 {
    let is_of = |job: &Job| job.spec.queue.as_str() == queue && user.is_none_or(|user| *job.owner == *user);
    state.jobs.iter().filter(|job| job.is_active() && is_of(job)).count() as u64
}

impl QueueOracle {
    fn queue(&self, queue: &str) -> &Queue {
        self.queues.get(queue).unwrap_or(&self.unconfigured)
    }

    /// The names of the paused queues.
    pub fn paused(&self) -> impl Iterator<Item = &String> {
        self.queues.iter().filter(|(_, queue)| queue.paused).map(|(name, _)| name)
    }

    /// Whether the rate limit may be delaying the next start. Cluster time stalls when a majority of the clocks were
    /// set back.
    pub fn is_rate_limited(&self, state: &State, queue: &str) -> bool {
        let queue = self.queue(queue);
        queue.per_second.is_some() && state.now().millis() < queue.last_start_ms + 1_000
    }

    /// How many more waiting jobs the queue accepts.
    pub fn free_slots(&self, state: &State, queue: &str) -> u64 {
        self.queue(queue).waiting_max.saturating_sub(waiting_in(state, queue))
    }

    /// Whether the job's owner is below the queue's per-user limit.
    pub fn is_below_user_limit(&self, state: &State, job: &Job) -> bool {
        let queue = &job.spec.queue;
        self.queue(queue).per_user_max.is_none_or(|max| running_in(state, queue, Some(&job.owner)) < max)
    }

    /// Whether the queue or the job's owner is at its concurrency limit.
    pub fn is_at_running_limit(&self, state: &State, job: &Job) -> bool {
        let queue = &job.spec.queue;
        self.queue(queue).running_max.is_some_and(|max| running_in(state, queue, None) >= max)
            || !self.is_below_user_limit(state, job)
    }

    /// Checks the effect of one entry on queues and returns the violations.
    pub fn check_entry(&mut self, before: &State, after: &State, entry: &Entry, outcome: &Outcome) -> Vec<String> {
        let mut violations = Vec::new();
        match outcome {
            Ok(replies) => {
                for (command, reply) in entry.commands.iter().zip(replies) {
                    violations.extend(self.on_command(before, after, command, reply));
                }
            }
            Err(refusal) if refusal.code == Code::NoSpace => violations.extend(self.check_rejection(before, entry)),
            Err(_) => {}
        }
        let if_started = |(old, new): (Option<&Arc<Job>>, Option<&Arc<Job>>)| {
            new.filter(|new| new.attempt > old.map_or(0, |old| old.attempt)).cloned()
        };
        let started: Vec<Arc<Job>> = after.jobs.changed_since(&before.jobs).filter_map(if_started).collect();
        violations.extend(self.check_fair_share(after, &started));
        violations.extend(self.check_starvation(after, &started));
        for job in &started {
            self.on_start(after, job, &mut violations);
        }
        violations
    }

    /// Checks an accepted command.
    fn on_command(&mut self, before: &State, after: &State, command: &Command, reply: &Reply) -> Option<String> {
        match (command, reply) {
            (Command::JobNew { request, .. }, Reply::Created(id)) => {
                let id = JobId(*id);
                let job = after.jobs.get(id).filter(|_| before.jobs.get(id).is_none())?;
                let (requested, is_in) = (request.queue.as_deref().unwrap_or(DEFAULT_QUEUE), &*job.spec.queue);
                if is_in != requested {
                    return Some(format!("job {id} is in queue {is_in} but requested {requested}"));
                }
                (self.free_slots(before, is_in) == 0)
                    .then(|| format!("job {id} was accepted by queue {is_in}, which is full"))
            }
            (Command::Queue { name, verb }, _) => self.on_verb(before, after, name, verb),
            _ => None,
        }
    }

    fn on_verb(&mut self, before: &State, after: &State, name: &str, verb: &QueueVerb) -> Option<String> {
        self.commands += 1;
        // Counts from before a change of weights are meaningless.
        self.overtaken.clear();
        let now = after.now().millis();
        let queue = self.queues.entry(name.to_owned()).or_default();
        let mut jobs = before.jobs.iter().filter(|job| job.spec.queue.as_str() == name);
        let is = |job: &Job, state| after.jobs.get(job.id).is_some_and(|job| job.state == state);
        match verb {
            QueueVerb::Set(changes) => queue.set(changes),
            QueueVerb::Pause => queue.paused = true,
            QueueVerb::Resume => queue.paused = false,
            QueueVerb::Purge => {
                let left = jobs.find(|job| job.state == JobState::Ready && !is(job, JobState::Cancelled))?;
                return Some(format!("job {} waits in queue {name}, which was purged", left.id));
            }
            QueueVerb::Retry => {
                let may = |job: &Job| job.spec.deadline_ms.is_none_or(|deadline| deadline > now);
                let left = jobs.find(|job| job.state == JobState::Dead && may(job) && is(job, JobState::Dead))?;
                return Some(format!("job {} is still dead after a retry of queue {name}", left.id));
            }
            QueueVerb::Delete => {
                *queue = Queue { last_start_ms: queue.last_start_ms, ..Queue::default() };
                return jobs.next().map(|job| format!("queue {name} was deleted but still has job {}", job.id));
            }
        }
        None
    }

    /// Checks a "no space" rejection. In the simulator only a full queue can cause one.
    fn check_rejection(&self, before: &State, entry: &Entry) -> Option<String> {
        let [Command::JobNew { request, .. }] = entry.commands.as_slice() else { return None };
        let queue = request.queue.as_deref().unwrap_or(DEFAULT_QUEUE);
        let free_slots = self.free_slots(before, queue);
        let needed = u64::from(request.spec.count.unwrap_or(1));
        (free_slots >= needed)
            .then(|| format!("a job was refused by queue {queue}, which has room for {free_slots} more"))
    }

    /// Checks the start of a job. Running counts only grow while an entry assigns jobs, so a limit that holds after the
    /// entry held at each start.
    fn on_start(&mut self, after: &State, job: &Job, violations: &mut Vec<String>) {
        let (name, now) = (&job.spec.queue, after.now().millis());
        let queue = self.queues.entry(name.to_string()).or_default();
        let mut violation =
            |message: String| violations.push(format!("job {} of queue {name} started {message}", job.id));
        if queue.paused {
            violation("while the queue is paused".to_owned());
        }
        let running = running_in(after, name, None);
        if queue.running_max.is_some_and(|max| running > max) {
            violation(format!("while {running} are running, with running-max={:?}", queue.running_max));
        }
        let running = running_in(after, name, Some(&job.owner));
        if queue.per_user_max.is_some_and(|max| running > max) {
            violation(format!(
                "while {running} of user {} are running, with per-user-max={:?}",
                job.owner, queue.per_user_max
            ));
        }
        if queue.per_second.is_some() {
            queue.starts_ms.push(now);
        }
        if queue.exceeds_rate(now) {
            violation(format!(
                "at {now}, after others at {:?}, with per-second={:?}",
                queue.starts_ms, queue.per_second
            ));
        }
        queue.last_start_ms = now;
    }

    /// Whether the job waits only for capacity.
    fn may_start(&self, state: &State, job: &Job) -> bool {
        if job.state != JobState::Ready {
            return false;
        }
        let queue = self.queue(&job.spec.queue);
        !queue.paused && queue.per_second.is_none() && !self.is_at_running_limit(state, job)
    }

    /// Checks that no queue exceeded its share while another queue has a job of the same class waiting.
    ///
    /// Each start costs 1 / weight, and the queue that has paid least starts next. A round costs 1. At the first start,
    /// the waiting queue has paid at most one round more than the queue that started last. The starting queue may have
    /// paid less than that, if it was also waiting for capacity: it then gets one round and is level with the others.
    /// So before its last start in this entry it has paid at most two rounds more than the waiting queue.
    fn check_fair_share(&self, after: &State, started: &[Arc<Job>]) -> Option<String> {
        if started.len() < 2 {
            return None;
        }
        let queues: BTreeSet<&str> = started.iter().map(|job| &*job.spec.queue).collect();
        let cost = |starts: usize, queue: &Queue| starts as f64 / queue.weight as f64;
        for waiter in after.jobs.iter().filter(|job| self.may_start(after, job)) {
            let own = self.queue(&waiter.spec.queue);
            let had = started.iter().filter(|job| job.spec.queue == waiter.spec.queue).count();
            for name in queues.iter().filter(|name| **name != &*waiter.spec.queue) {
                let is_same_class =
                    |job: &&Arc<Job>| job.spec.queue.as_str() == *name && same_class(&job.spec, &waiter.spec);
                let (got, other) = (started.iter().filter(is_same_class).count(), self.queue(name));
                if cost(got.saturating_sub(1), other) > cost(had, own) + 2.0 {
                    return Some(format!(
                        "queue {name} of weight {} started {got} jobs, but queue {} of weight {} only {had}, while \
                         job {} waits",
                        other.weight, waiter.spec.queue, own.weight, waiter.id
                    ));
                }
            }
        }
        None
    }

    /// Checks that no job starves, waiting only for capacity while another queue keeps starting jobs of its class.
    ///
    /// The other queue may be behind, if it was also waiting for capacity. It then gets one round, which is as many
    /// starts as its weight, and is level with the others. The waiting queue is at most one round ahead of that. The
    /// bound is therefore two rounds, plus one start for a tie.
    fn check_starvation(&mut self, after: &State, started: &[Arc<Job>]) -> Option<String> {
        let queue_started = |job: &Job| started.iter().any(|other| other.spec.queue == job.spec.queue);
        let mut overtaken = std::mem::take(&mut self.overtaken);
        overtaken
            .retain(|id, _| after.jobs.get(*id).is_some_and(|job| !queue_started(job) && self.may_start(after, job)));
        let waiting =
            after.jobs.iter().filter(|job| !started.is_empty() && !queue_started(job) && self.may_start(after, job));
        for waiter in waiting {
            let by_queue = overtaken.entry(waiter.id).or_default();
            for job in started.iter().filter(|job| same_class(&job.spec, &waiter.spec)) {
                *by_queue.entry(job.spec.queue.to_string()).or_default() += 1;
            }
        }
        self.overtaken = overtaken;
        let all = self
            .overtaken
            .iter()
            .flat_map(|(id, by_queue)| by_queue.iter().map(move |(name, count)| (id, name, count)));
        let (id, name, count) = all.into_iter().find(|(_, name, count)| **count > 2 * self.queue(name).weight + 1)?;
        Some(format!("job {id} waits for capacity while queue {name} started {count} jobs of the same class"))
    }
}
