//! Queue commands and the registry of queue names. A queue is created on first use.

use super::bulk::QueueBulkOp;
use super::dispatch::QUEUES_MAX;
use super::settings::{QueueSettings, QueueVerb};
use crate::engine::state::apply::Transaction;
use crate::engine::state::job::Job;
use crate::engine::state::route::DEFAULT_QUEUE;
use crate::engine::state::{AccessTarget, EventKind, JobId, ObjectKind, Operation, Reply, RouteQuery, State, Subject};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most jobs that one entry may create or change in bulk (arrays and whole queues), because no other entry can be
/// applied meanwhile.
pub const BULK_JOBS_MAX: usize = 16_384;

/// A queue's entry in the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
    pub name: Arc<str>,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// The number of its jobs, including finished ones that are still retained.
    pub jobs: u64,
}

impl State {
    pub fn queue(&self, number: u64) -> Option<&QueueRecord> {
        self.jobs.queues.get(&number)
    }

    /// Looks up a queue's ID.
    pub fn queue_named(&self, name: &str) -> Option<u64> {
        self.jobs.queue_numbers.get(name).copied()
    }

    /// The queues with an ID greater than `after`, in ID order.
    pub fn queues_after(&self, after: u64) -> impl Iterator<Item = (u64, &QueueRecord)> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        self.jobs.queues.range(range).map(|(number, record)| (*number, record))
    }

    /// The queue's dead-letter jobs, newest first.
    pub fn dead_jobs(&self, name: &str) -> impl Iterator<Item = &Arc<Job>> {
        let dead = self.jobs.dead.range((Arc::from(name), JobId(0))..=(Arc::from(name), JobId(u64::MAX)));
        dead.rev().filter_map(|(_, id)| self.job(*id))
    }

    /// Explains in `key value` lines how a job would be routed, and whether its queue would reject it.
    pub fn explain_route(&self, query: &RouteQuery) -> String {
        let text = self.routes().explain(query);
        let refused = self.routes().route(query).into_result().ok().and_then(|route| {
            self.jobs.queue.settings(&route.queue).check_isolation(&route.queue, route.isolation).err()
        });
        refused.map_or(text.clone(), |refusal| format!("{text}rejected {}\n", refusal.message))
    }

    /// The queue's `status` file, in `key value` lines.
    pub fn queue_status(&self, name: &str) -> String {
        let dead = self.jobs.dead.range((Arc::from(name), JobId(0))..=(Arc::from(name), JobId(u64::MAX))).count();
        self.jobs.queue.status(name).line("dead", dead).print()
    }

    /// The oldest queue with no jobs and default settings. Evicting it loses nothing, because its next job recreates
    /// it.
    fn evictable_queue(&self) -> Option<(u64, Arc<str>)> {
        let is_evictable = |record: &QueueRecord| {
            record.jobs == 0
                && &*record.name != DEFAULT_QUEUE
                && self.jobs.queue.settings(&record.name) == QueueSettings::default()
        };
        let found = self.jobs.queues.iter().find(|(_, record)| is_evictable(record));
        found.map(|(number, record)| (*number, record.name.clone()))
    }

    /// The queue's numbers of (waiting, active) jobs.
    pub fn queue_counts(&self, name: &str) -> (u64, u64) {
        self.jobs.queue.counts(name)
    }
}

impl Transaction<'_> {
    /// Returns a queue's ID, creating the queue if necessary.
    pub(crate) fn ensure_queue(&mut self, queue_name: &str) -> Result<u64, Refusal> {
        if let Some(number) = self.state.queue_named(queue_name) {
            return Ok(number);
        }
        name::check(queue_name)?;
        if self.state.jobs.queues.len() >= QUEUES_MAX
            && let Some((number, name)) = self.state.evictable_queue()
        {
            self.remove_queue(&name, number);
        }
        let jobs = &mut self.state.jobs;
        // The default queue is exempt from the limit.
        if jobs.queues.len() >= QUEUES_MAX && queue_name != DEFAULT_QUEUE {
            let message =
                format!("no capacity: {QUEUES_MAX} queues are the most, and '{}' would be new", shown(queue_name));
            return Err(Refusal::no_space(message));
        }
        jobs.last_queue += 1;
        let (number, name) = (jobs.last_queue, Arc::<str>::from(queue_name));
        jobs.queue_numbers.insert(name.clone(), number);
        jobs.queues.insert(number, QueueRecord { name, changed: self.state.now, changed_seq: self.seq, jobs: 0 });
        self.touch_members(ObjectKind::Queue);
        Ok(number)
    }

    pub(crate) fn queue_verb(&mut self, queue_name: &str, verb: &QueueVerb) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Administer, "jobs/queues")?;
        let is_new = self.state.queue_named(queue_name).is_none();
        let number = self.ensure_queue(queue_name)?;
        let now_ms = self.state.now.millis();
        let queue = &mut self.state.jobs.queue;
        let before = queue.settings(queue_name);
        match verb {
            QueueVerb::Set(changes) => queue.set(queue_name, changes, now_ms),
            QueueVerb::Pause => queue.pause(queue_name, true, now_ms),
            QueueVerb::Resume => queue.pause(queue_name, false, now_ms),
            QueueVerb::Purge => return self.start_bulk_op(queue_name, QueueBulkOp::Purge),
            QueueVerb::Retry => return self.start_bulk_op(queue_name, QueueBulkOp::Retry),
            QueueVerb::Delete if is_new => {
                return Err(Refusal::not_found(format!("queue '{}' was not found", shown(queue_name))));
            }
            QueueVerb::Delete => return self.queue_delete(queue_name, number),
        }
        if self.state.jobs.queue.settings(queue_name) == before && !is_new {
            return Ok(Reply::Unchanged);
        }
        if let Some(record) = self.state.jobs.queues.get_mut(&number) {
            (record.changed, record.changed_seq) = (self.state.now, self.seq);
        }
        self.event(Subject::Queue(queue_name.into()), if is_new { EventKind::Created } else { EventKind::Set });
        Ok(if is_new { Reply::Created(number) } else { Reply::Done })
    }

    /// Deletes an empty queue and its settings. The next job that names it recreates it.
    fn queue_delete(&mut self, queue_name: &str, number: u64) -> Result<Reply, Refusal> {
        let jobs = self.state.queue(number).map_or(0, |record| record.jobs);
        if jobs > 0 {
            return Err(Refusal::busy(format!(
                "queue '{queue_name}' is busy: it still has jobs ({jobs}, including finished ones); delete them first"
            )));
        }
        self.remove_queue(queue_name, number);
        Ok(Reply::Done)
    }

    fn remove_queue(&mut self, queue_name: &str, number: u64) {
        let now_ms = self.state.now.millis();
        let jobs = &mut self.state.jobs;
        jobs.queue.unset(queue_name, now_ms);
        jobs.queue_numbers.remove(queue_name);
        jobs.queues.remove(&number);
        self.event(Subject::Queue(queue_name.into()), EventKind::Removed);
    }

    /// Adjusts the queue's job count.
    pub(crate) fn adjust_queue_job_count(&mut self, queue_name: &str, count: impl FnOnce(u64) -> u64) {
        if let Some(number) = self.state.queue_named(queue_name)
            && let Some(record) = self.state.jobs.queues.get_mut(&number)
        {
            record.jobs = count(record.jobs);
        }
    }

    /// Charges `more` job changes against the entry's limit of [`BULK_JOBS_MAX`].
    pub(crate) fn charge_job_changes(&mut self, more: usize) -> Result<(), Refusal> {
        self.jobs_changed = self.jobs_changed.saturating_add(more);
        if self.jobs_changed > BULK_JOBS_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: one write may create or change at most {BULK_JOBS_MAX} jobs of arrays and queues; \
                 split it into smaller writes"
            )));
        }
        Ok(())
    }

    /// Applies a change to each job, skipping those that reject it.
    pub(crate) fn change_each_job(
        &mut self,
        jobs: Vec<JobId>,
        change: impl Fn(&mut Self, &mut Job) -> Result<crate::engine::state::job::JobChange, Refusal>,
    ) -> Result<Reply, Refusal> {
        self.charge_job_changes(jobs.len())?;
        let mut reply = Reply::Unchanged;
        for id in jobs {
            let Some(mut job) = self.state.job(id).map(|job| Job::clone(job)) else { continue };
            if let Ok(change) = change(self, &mut job)
                && self.apply_job_change(job, change) == Reply::Done
            {
                reply = Reply::Done;
            }
        }
        Ok(reply)
    }
}
