//! `purge` and `retry` of a queue with more jobs than one entry may change: the rest follows entry by entry.

use super::apply::BULK_JOBS_MAX;
use crate::engine::state::apply::Transaction;
use crate::engine::state::{JobId, Reply, State};
use crate::text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// So many jobs follow in one entry: others are to be applied in between.
const BULK_BATCH_JOBS: usize = 2_048;

/// What is done to the jobs of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum QueueBulkOp {
    /// Those that wait are cancelled.
    Purge,
    /// Those that have failed for good begin anew.
    Retry,
}

/// How far it is, for those that are tried again: after this number, of all that have not changed since that entry.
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
    /// All jobs that a queue has now, as many at once as one entry may change.
    pub(super) fn start_bulk_op(&mut self, queue: &str, op: QueueBulkOp) -> Result<Reply, Refusal> {
        if op == QueueBulkOp::Purge {
            self.state.jobs.bulk_ops.remove(&(Arc::from(queue), QueueBulkOp::Retry));
            self.state.jobs.queue.purge(queue, self.state.now.millis());
        }
        self.run_bulk_batch(queue, op, (JobId(0), self.seq), BULK_JOBS_MAX)
    }

    /// Goes on with what earlier entries have begun. What is too much for this one is left for the next.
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
            // Younger ones may have been passed over with those.
            self.job_capacity_freed();
        }
        Ok(reply)
    }
}
