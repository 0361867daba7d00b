//! The registry of queues. A queue is created on first use.

use super::bulk::{BulkCursor, QueueBulkOp};
use super::dispatch::{QUEUES_MAX, ReadyQueues};
use super::settings::QueueSettings;
use crate::route::DEFAULT_QUEUE;
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::{EventKind, Job, JobSpec, JobState, ObjectKind, Reply, Subject, frozen_messages};
use blixard_text::{Refusal, name};
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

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

/// All queues: their names, their settings, and the jobs that wait or run in them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Queues {
    pub(super) all: OrdMap<u64, QueueRecord>,
    /// IDs are never reused.
    last_id: u64,
    ids: OrdMap<Arc<str>, u64>,
    ready: ReadyQueues,
    /// Bulk operations on whole queues that are in progress.
    pub(super) bulk_ops: OrdMap<(Arc<str>, QueueBulkOp), BulkCursor>,
}

stored_as!(Queues {
    all: jobs.queues,
    last_id: jobs.last_queue,
    ids: jobs.queue_numbers,
    ready: jobs.queue,
    bulk_ops: jobs.sweeps,
});

impl Queues {
    pub fn get(&self, number: u64) -> Option<&QueueRecord> {
        self.all.get(&number)
    }

    /// Looks up a queue's ID.
    pub fn id_of(&self, name: &str) -> Option<u64> {
        self.ids.get(name).copied()
    }

    /// The queues with an ID greater than `after`, in ID order.
    pub fn after(&self, after: u64) -> impl Iterator<Item = (u64, &QueueRecord)> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        self.all.range(range).map(|(number, record)| (*number, record))
    }

    /// The queue's numbers of (waiting, active) jobs.
    pub fn counts(&self, name: &str) -> (u64, u64) {
        self.ready.counts(name)
    }

    pub fn is_paused(&self, name: &str) -> bool {
        self.ready.settings(name).paused
    }

    /// Checks that the job's queue allows its isolation level.
    pub(crate) fn check_isolation(&self, spec: &JobSpec) -> Result<(), Refusal> {
        self.ready.settings(&spec.queue).check_isolation(&spec.queue, spec.isolation)
    }

    /// Returns a queue's ID, creating the queue if necessary.
    pub(crate) fn ensure(&mut self, cx: &mut Context, queue_name: &str) -> Result<u64, Refusal> {
        if let Some(number) = self.id_of(queue_name) {
            return Ok(number);
        }
        name::check(queue_name)?;
        if self.all.len() >= QUEUES_MAX
            && let Some((number, name)) = self.evictable()
        {
            self.remove(cx, &name, number);
        }
        // The default queue is exempt from the limit.
        if self.all.len() >= QUEUES_MAX && queue_name != DEFAULT_QUEUE {
            return Err(frozen_messages::queue_registry_full(QUEUES_MAX, queue_name));
        }
        self.last_id += 1;
        let (number, name) = (self.last_id, Arc::<str>::from(queue_name));
        self.ids.insert(name.clone(), number);
        self.all.insert(number, QueueRecord { name, changed: cx.now, changed_seq: cx.seq, jobs: 0 });
        cx.touch_members(ObjectKind::Queue);
        Ok(number)
    }

    /// The oldest queue with no jobs and default settings. Evicting it loses nothing, because its next job recreates
    /// it.
    fn evictable(&self) -> Option<(u64, Arc<str>)> {
        let is_evictable = |record: &QueueRecord| {
            record.jobs == 0
                && &*record.name != DEFAULT_QUEUE
                && self.ready.settings(&record.name) == QueueSettings::default()
        };
        let found = self.all.iter().find(|(_, record)| is_evictable(record));
        found.map(|(number, record)| (*number, record.name.clone()))
    }

    /// Deletes an empty queue and its settings. The next job that names it recreates it.
    pub(super) fn delete(&mut self, cx: &mut Context, queue_name: &str, number: u64) -> Result<Reply, Refusal> {
        let jobs = self.get(number).map_or(0, |record| record.jobs);
        if jobs > 0 {
            return Err(Refusal::busy(format!(
                "queue '{queue_name}' is busy: it still has jobs ({jobs}, including finished ones); delete them first"
            )));
        }
        self.remove(cx, queue_name, number);
        Ok(Reply::Done)
    }

    pub(super) fn remove(&mut self, cx: &mut Context, queue_name: &str, number: u64) {
        let now_ms = cx.now.millis();
        self.ready.unset(queue_name, now_ms);
        self.ids.remove(queue_name);
        self.all.remove(&number);
        cx.event(Subject::Queue(queue_name.into()), EventKind::Removed);
    }

    /// Follows a job that was created, changed or removed. Starting a job needs no update, because the queue has
    /// already popped it.
    pub(crate) fn index_job(&mut self, old: Option<&Job>, new: Option<&Job>, now_ms: u64) {
        match (old, new) {
            (None, Some(new)) => self.adjust_job_count(&new.spec.queue, |count| count.saturating_add(1)),
            (Some(old), None) => self.uncount_job(&old.spec.queue),
            _ => {}
        }
        let Some(id) = old.or(new).map(|job| job.id.0) else { return };
        let was = |state: JobState| old.is_some_and(|old| old.state == state);
        match new {
            Some(new) if new.state == JobState::Ready && !was(JobState::Ready) => {
                if old.is_some_and(Job::is_active) {
                    self.ready.ended(id, now_ms);
                }
                let priority = if injected(Mutant::JobTurn) { 0 } else { new.spec.priority };
                self.ready.push(id, new.queue_key(), priority, now_ms);
            }
            Some(new) if new.state == JobState::Ready || new.is_active() => {}
            _ if was(JobState::Ready) => {
                old.map(|old| self.ready.remove(id, old.queue_key(), now_ms));
            }
            _ => {
                self.ready.ended(id, now_ms);
            }
        }
    }

    /// Follows the removal of one of the queue's jobs.
    pub(crate) fn uncount_job(&mut self, queue_name: &str) {
        self.adjust_job_count(queue_name, |count| count.saturating_sub(1));
    }

    /// Adjusts the queue's job count.
    fn adjust_job_count(&mut self, queue_name: &str, count: impl FnOnce(u64) -> u64) {
        if let Some(number) = self.id_of(queue_name)
            && let Some(record) = self.all.get_mut(&number)
        {
            record.jobs = count(record.jobs);
        }
    }

    /// The ready jobs, and the counts of active ones.
    pub(crate) fn ready(&self) -> &ReadyQueues {
        &self.ready
    }

    pub(crate) fn ready_mut(&mut self) -> &mut ReadyQueues {
        &mut self.ready
    }

    pub(crate) fn has_bulk_ops(&self) -> bool {
        !self.bulk_ops.is_empty()
    }

    pub(crate) fn cancel_bulk_ops(&mut self) {
        self.bulk_ops.clear();
    }
}
