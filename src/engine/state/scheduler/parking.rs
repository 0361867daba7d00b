//! Parking of ready jobs that no node suits: none has their labels, name, adapter, image or size, even when idle.
//!
//! Freed capacity cannot help such jobs, and testing them would delay the jobs behind them. So a job is parked when it
//! becomes ready, or when a scan finds that its last suitable node is gone. After a change to the cluster that could
//! matter, the parked jobs are rechecked in batches while the other jobs continue to start.

use super::job_placement::{suits, unplaceable_reason};
use crate::transaction::Transaction;
use crate::{Event, EventKind, Job, JobId, State, Subject};

/// The most parked jobs that one entry rechecks, and the most that its scans park beyond their usual budget.
pub(super) const PARKING_BATCH_JOBS: usize = 2_048;

pub(super) fn has_suitable_node(state: &State, job: &Job) -> bool {
    state.nodes.iter().any(|node| suits(state, node, &job.spec))
}

/// A job that must fail is not parked, because it fails when a scan reaches it.
pub(super) fn should_park(state: &State, job: &Job) -> bool {
    state.rules().parks_unsuited_jobs() && !has_suitable_node(state, job) && unplaceable_reason(state, job).is_none()
}

pub(super) fn park(tx: &mut Transaction<'_>, job: &Job) {
    tx.state.queues.ready_mut().park(job.id.0, job.queue_key(), tx.cx.now.millis());
}

/// Parks a ready job if no node suits it.
pub(crate) fn park_if_unsuited(tx: &mut Transaction<'_>, job: &Job) {
    if should_park(tx.state, job) {
        park(tx, job);
    }
}

/// True if the event may change the result of [`should_park`].
fn affects_parked_jobs(event: &Event) -> bool {
    match event.subject {
        Subject::Node(..) | Subject::Image(_) | Subject::User(_) => true,
        Subject::Vm(_) => event.kind == EventKind::Removed,
        _ => false,
    }
}

/// Starts a recheck if this entry calls for one, and handles the next batch.
pub(super) fn recheck_parked(tx: &mut Transaction<'_>) {
    if tx.cx.events().iter().any(affects_parked_jobs) {
        tx.state.queues.ready_mut().request_recheck();
    }
    if !tx.state.queues.ready().is_rechecking() {
        return;
    }
    let mut queues = std::mem::take(tx.state.queues.ready_mut());
    let state = &*tx.state;
    let stays = |id| state.jobs.get(JobId(id)).is_some_and(|job| should_park(state, job));
    queues.continue_recheck(PARKING_BATCH_JOBS, state.now.millis(), stays);
    *tx.state.queues.ready_mut() = queues;
}
