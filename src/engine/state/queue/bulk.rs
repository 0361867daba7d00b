//! Bulk `purge` and `retry` of a queue. If it has more jobs than one entry may change, later entries process the rest
//! in batches.

use super::apply::BULK_JOBS_MAX;
use crate::engine::state::apply::Transaction;
use crate::engine::state::{JobId, Reply, State};
use crate::text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The jobs processed by each later entry. Small enough to let other entries through in between.
const BULK_BATCH_JOBS: usize = 2_048;

/// An operation on all jobs of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum QueueBulkOp {
    /// Cancel the waiting jobs.
    Purge,
    /// Retry the dead-letter jobs.
    Retry,
}

/// The progress of a bulk retry: (last job ID processed, entry that requested it). Jobs changed after that entry are
/// skipped.
pub(crate) type BulkCursor = (JobId, u64);

impl State {
    fn next_bulk_batch(&self, queue: &str, op: QueueBulkOp, (after, seq): BulkCursor, limit: usize) -> Vec<JobId> {
        match op {
            QueueBulkOp::Purge => self.jobs.queue.purged(queue).take(limit).map(JobId).collect(),
            QueueBulkOp::Retry => {
                let index_key = |id| (Arc::from(queue), JobId(id));
                let dead =
                    self.jobs.dead.range(index_key(after.0.saturating_add(1))..=index_key(u64::MAX)).map(|(_, id)| *id);
                let is_unchanged = |id: &JobId| self.job(*id).is_some_and(|job| job.changed_seq <= seq);
                dead.filter(is_unchanged).take(limit).collect()
            }
        }
    }
}

impl Transaction<'_> {
    /// Starts a bulk operation on the queue's current jobs, and processes as many as one entry may change.
    pub(super) fn start_bulk_op(&mut self, queue: &str, op: QueueBulkOp) -> Result<Reply, Refusal> {
        if op == QueueBulkOp::Purge {
            self.state.jobs.bulk_ops.remove(&(Arc::from(queue), QueueBulkOp::Retry));
            self.state.jobs.queue.purge(queue, self.state.now.millis());
        }
        self.run_bulk_batch(queue, op, (JobId(0), self.seq), BULK_JOBS_MAX)
    }

    /// Continues the bulk operations of earlier entries. A batch that exceeds this entry's limit is left for the next
    /// one.
    pub(crate) fn continue_bulk_ops(&mut self) {
        let in_progress: Vec<_> = self.state.jobs.bulk_ops.iter().map(|(key, cursor)| (key.clone(), *cursor)).collect();
        for ((queue, op), cursor) in in_progress {
            let _later = self.run_bulk_batch(&queue, op, cursor, BULK_BATCH_JOBS);
        }
    }

    fn run_bulk_batch(
        &mut self,
        queue: &str,
        op: QueueBulkOp,
        cursor: BulkCursor,
        limit: usize,
    ) -> Result<Reply, Refusal> {
        let jobs = self.state.next_bulk_batch(queue, op, cursor, limit);
        let (last, key) = (jobs.last().copied().unwrap_or(cursor.0), (Arc::from(queue), op));
        let is_last_batch = jobs.len() < limit;
        let reply = match op {
            QueueBulkOp::Purge => self.change_each_job(jobs, |_, job| Ok(job.cancel())),
            QueueBulkOp::Retry => self.change_each_job(jobs, Transaction::retry_job),
        }?;
        if !is_last_batch {
            self.state.jobs.bulk_ops.insert(key, (last, cursor.1));
        } else if self.state.jobs.bulk_ops.remove(&key).is_some() {
            // Newer jobs may have been skipped together with purged ones of their class.
            self.job_capacity_freed();
        }
        Ok(reply)
    }
}
