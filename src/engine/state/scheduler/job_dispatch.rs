//! Job scheduling at the end of each entry: timers, dependents, bulk operations, the assignment of ready jobs to nodes,
//! and eviction. Each phase handles a bounded batch and leaves the rest to a later entry.

use super::job_placement::{JobPlacement, is_over_quota, place_job};
use super::parking::{PARKING_BATCH_JOBS, park, recheck_parked, should_park};
use super::reservation::{consume_reservation, is_starved, reserve_for_jobs, revalidate_reservation};
use crate::job::eviction::evict_jobs;
use crate::job::lifecycle::{JOB_BATCH_MAX, fire_job_timers, notify_dependents, store_job};
use crate::job::running_max::release_members;
use crate::queue::bulk::continue_bulk_ops;
use crate::queue::dispatch::{FIT_TESTS_MAX, Fit, PopResult};
use crate::transaction::Transaction;
use crate::{Job, JobId, State, Subject};
use std::sync::Arc;

/// How often one entry resumes an incomplete scan of the ready queues. Each scan examines a bounded number of jobs.
const RESCANS_MAX: u64 = 3;
/// The delay before unfinished scheduling work continues in another entry.
const RESCAN_DELAY_MS: u64 = 50;

/// Processes the consequences of the entry's commands and of elapsed time.
pub(crate) fn settle_jobs(tx: &mut Transaction<'_>) {
    fire_job_timers(tx);
    notify_dependents(tx);
    continue_bulk_ops(tx);
    release_members(tx);
    recheck_parked(tx);
    release_changed_users(tx);
    assign_ready(tx);
    if tx.state.queues.has_bulk_ops() || tx.state.queues.ready().is_rechecking() {
        tx.state.scheduler.wait_until_ms = Some(rescan_at_ms(tx));
    }
    evict_jobs(tx);
    if tx.state.next_to_evict().is_some() {
        tx.state.scheduler.wait_until_ms = tx.state.scheduler.wait_until_ms.into_iter().chain([rescan_at_ms(tx)]).min();
    }
}

/// Ends the holds of the users that this entry has changed or deleted: their quota or their rights may differ.
fn release_changed_users(tx: &mut Transaction<'_>) {
    for event in tx.cx.events() {
        if let Subject::User(user) = &event.subject {
            tx.state.queues.ready_mut().release(user, tx.cx.now.millis());
        }
    }
}

/// Assigns ready jobs to nodes in queue order while there is capacity.
fn assign_ready(tx: &mut Transaction<'_>) {
    revalidate_reservation(tx);
    let mut starved = Vec::new();
    let until_ms = dispatch_ready(tx, &mut starved);
    reserve_for_jobs(tx, &starved);
    tx.state.scheduler.wait_until_ms = until_ms.into_iter().chain(tx.state.scheduler.next_reservation_check_ms()).min();
}

/// Returns the time at which to run again even if nothing changes. Appends to `starved` the jobs that did not fit
/// although they have waited a long time.
fn dispatch_ready(tx: &mut Transaction<'_>, starved: &mut Vec<Arc<Job>>) -> Option<u64> {
    let (mut rescans, mut parked) = (0, 0);
    for _ in 0..JOB_BATCH_MAX {
        let mut queue = std::mem::take(tx.state.queues.ready_mut());
        let (mut found, mut unsuited, state) = (None, Vec::new(), &*tx.state);
        let next = queue.pop(state.now.millis(), |id| {
            let Some(job) = state.jobs.get(JobId(id)) else { return Fit::No };
            if is_over_quota(state, job) {
                return Fit::OverQuota;
            }
            found = place_job(state, job).map(|placement| (job.clone(), placement));
            if found.is_none() && should_park(state, job) {
                unsuited.push(job.clone());
            } else if found.is_none() && is_starved(state, job) {
                starved.push(job.clone());
            }
            Fit::from(found.is_some())
        });
        *tx.state.queues.ready_mut() = queue;
        unsuited.iter().for_each(|job| park(tx, job));
        parked = PARKING_BATCH_JOBS.min(parked + unsuited.len());
        if let Some((job, placement)) = found {
            apply_job_placement(tx, &job, placement);
        }
        match next {
            PopResult::Job(_) => {}
            PopResult::Wait(until_ms) => return until_ms,
            // A job is parked only once, so those tests have a larger budget.
            PopResult::Again if rescans < RESCANS_MAX + parked as u64 / FIT_TESTS_MAX => rescans += 1,
            PopResult::Again => break,
        }
    }
    // More work remains than one entry may do. The delay is short enough to go unnoticed, and long enough to let
    // other entries through.
    Some(rescan_at_ms(tx))
}

fn apply_job_placement(tx: &mut Transaction<'_>, job: &Job, placement: JobPlacement) {
    let mut job = Job::clone(job);
    let event = match placement {
        JobPlacement::Start(node) => {
            consume_reservation(tx, &job, node);
            if tx.rules().keeps_earlier_attempts() {
                job.record_move(node);
            }
            job.assign(node)
        }
        JobPlacement::Unplaceable(reason) => {
            tx.state.queues.ready_mut().ended(job.id.0, tx.cx.now.millis());
            job.fail_unplaceable(&reason)
        }
    };
    store_job(tx, job, event);
}

fn rescan_at_ms(tx: &Transaction<'_>) -> u64 {
    tx.cx.now.millis().saturating_add(RESCAN_DELAY_MS)
}

impl State {
    /// The cluster time at which jobs next need an entry in order to make progress.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.jobs.next_due_ms(self.now).into_iter().chain(self.scheduler.wait_until_ms).min()
    }
}
