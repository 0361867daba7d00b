//! Bulk `purge` and `retry` of a queue. If it has more jobs than one entry may change, later entries process the rest
//! in batches.

use crate::job::lifecycle::{BULK_JOBS_MAX, change_each_job};
use crate::job::retry::retry_job;
use crate::scheduler::capacity::job_capacity_freed;
use crate::transaction::Transaction;
use crate::{JobId, Reply, State};
use blixard_text::Refusal;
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

/// Starts a bulk operation on the queue's current jobs, and processes as many as one entry may change.
pub(super) fn start_bulk_op(tx: &mut Transaction<'_>, queue: &str, op: QueueBulkOp) -> Result<Reply, Refusal> {
    if op == QueueBulkOp::Purge {
        tx.state.queues.bulk_ops.remove(&(Arc::from(queue), QueueBulkOp::Retry));
        tx.state.queues.ready_mut().purge(queue, tx.cx.now.millis());
    }
    run_bulk_batch(tx, queue, op, (JobId(0), tx.cx.seq), BULK_JOBS_MAX)
}

/// Continues the bulk operations of earlier entries. A batch that exceeds this entry's limit is left for the next
/// one.
pub(crate) fn continue_bulk_ops(tx: &mut Transaction<'_>) {
    let in_progress: Vec<_> = tx.state.queues.bulk_ops.iter().map(|(key, cursor)| (key.clone(), *cursor)).collect();
    for ((queue, op), cursor) in in_progress {
        let _later = run_bulk_batch(tx, &queue, op, cursor, BULK_BATCH_JOBS);
    }
}

fn run_bulk_batch(
    tx: &mut Transaction<'_>,
    queue: &str,
    op: QueueBulkOp,
    cursor: BulkCursor,
    limit: usize,
) -> Result<Reply, Refusal> {
    let jobs = next_bulk_batch(tx.state, queue, op, cursor, limit);
    let (last, key) = (jobs.last().copied().unwrap_or(cursor.0), (Arc::from(queue), op));
    let is_last_batch = jobs.len() < limit;
    let reply = match op {
        QueueBulkOp::Purge => change_each_job(tx, jobs, |_, job| Ok(job.cancel())),
        QueueBulkOp::Retry => change_each_job(tx, jobs, retry_job),
    }?;
    if !is_last_batch {
        tx.state.queues.bulk_ops.insert(key, (last, cursor.1));
    } else if tx.state.queues.bulk_ops.remove(&key).is_some() {
        // Newer jobs may have been skipped together with purged ones of their class.
        job_capacity_freed(tx);
    }
    Ok(reply)
}

fn next_bulk_batch(state: &State, queue: &str, op: QueueBulkOp, (after, seq): BulkCursor, limit: usize) -> Vec<JobId> {
    match op {
        QueueBulkOp::Purge => state.queues.ready().purged(queue).take(limit).map(JobId).collect(),
        QueueBulkOp::Retry => {
            let dead = state.jobs.dead_letters_after(queue, after);
            let is_unchanged = |id: &JobId| state.jobs.get(*id).is_some_and(|job| job.changed_seq <= seq);
            dead.filter(is_unchanged).take(limit).collect()
        }
    }
}
