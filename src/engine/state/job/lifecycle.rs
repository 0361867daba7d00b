//! Carries out job transitions: stores and removes jobs, informs the queues and the scheduler, and fires timers.

use super::JobChange;
use super::eviction::remove_evicted_job;
use crate::archive::emit::archive_job_change;
use crate::scheduler::capacity::account_for_job;
use crate::scheduler::parking::park_if_unsuited;
use crate::transaction::Transaction;
use crate::{EventKind, Job, JobId, JobState, NodeId, Reply, RunProgress};
use blixard_text::Refusal;
use std::sync::Arc;

/// The most jobs that one entry processes in each phase at its end.
pub(crate) const JOB_BATCH_MAX: usize = 256;
/// The most jobs that one entry may create or change in bulk (arrays and whole queues), because no other entry can be
/// applied meanwhile.
pub const BULK_JOBS_MAX: usize = 16_384;

pub(super) fn apply_job_change(tx: &mut Transaction<'_>, job: Job, change: JobChange) -> Reply {
    match change {
        JobChange::Unchanged => return Reply::Unchanged,
        JobChange::Changed(event) => store_job(tx, job, event),
        JobChange::Remove => remove_job(tx, &job),
    }
    Reply::Done
}

/// Stores a changed job, emits its event and updates its allocation and its queue.
pub(crate) fn store_job(tx: &mut Transaction<'_>, job: Job, event: EventKind) {
    let rules = tx.rules();
    let (old, new) = tx.state.jobs.store(tx.cx, job, event, rules);
    archive_job_change(tx, old.as_deref(), &new);
    account_for_job(tx, old.as_deref(), Some(&new));
    tx.state.queues.index_job(old.as_deref(), Some(&new), tx.cx.now.millis());
    if new.state == JobState::Ready {
        park_if_unsuited(tx, &new);
    }
    if new.state.is_final() && !old.is_some_and(|old| old.state.is_final()) {
        on_run_finished(tx, &new);
    }
}

pub(crate) fn cancel_job(tx: &mut Transaction<'_>, id: JobId) {
    if let Ok(mut job) = tx.state.jobs.existing(id) {
        let change = job.cancel();
        apply_job_change(tx, job, change);
    }
}

fn remove_job(tx: &mut Transaction<'_>, job: &Job) {
    let old = tx.state.jobs.remove(tx.cx, job.id);
    account_for_job(tx, old.as_deref(), None);
    tx.state.queues.index_job(old.as_deref(), None, tx.cx.now.millis());
}

/// Removes the members of a job that is about to expire. Returns their number.
fn expire_members(tx: &mut Transaction<'_>, id: JobId) -> usize {
    let Some(array) = tx.state.jobs.summary(id).filter(|_| tx.rules().keeps_arrays_whole()) else { return 0 };
    let ids = tx.state.jobs.member_ids(id, array.member_count);
    let count = ids.len();
    remove_members(tx, ids);
    count
}

/// Removes those that may be deleted, just before their array.
pub(super) fn remove_members(tx: &mut Transaction<'_>, ids: Vec<JobId>) {
    for id in ids {
        let Some(job) = tx.state.jobs.get(id).map(|job| Job::clone(job)) else {
            remove_evicted_job(tx, id);
            continue;
        };
        if let Ok(change) = tx.state.jobs.deletion_of(&job) {
            apply_job_change(tx, job, change);
        } else if job.expires_with_array {
            // It outlives its array, and would otherwise never expire.
            tx.state.jobs.replace(Job { expires_with_array: false, ..job });
        }
    }
}

/// Handles the end of a run, which may release runs that it was delaying.
fn on_run_finished(tx: &mut Transaction<'_>, ended: &Job) {
    let now_ms = tx.state.wall_ms();
    let Some(parent) = ended.run_of.and_then(|parent| tx.state.jobs.get(parent)).cloned() else { return };
    let Some(runs) = parent.runs.as_ref().filter(|runs| runs.last == Some(ended.id)) else { return };
    let failed_runs = match ended.state {
        JobState::Succeeded => 0,
        JobState::Cancelled => runs.failed_runs,
        _ => runs.failed_runs.saturating_add(tx.rules().records_evidence_for_warnings().into()),
    };
    // Make the schedule due now; the next check determines whether a run was delayed.
    let next_ms = Some(runs.next_ms.map_or(now_ms, |next| next.min(now_ms)));
    let runs = RunProgress { next_ms, failed_runs, ..RunProgress::clone(runs) };
    apply_job_change(tx, Job { runs: Some(Arc::new(runs)), ..Job::clone(&parent) }, JobChange::Changed(EventKind::Set));
}

/// Applies a change to each job, skipping those that reject it.
pub(crate) fn change_each_job(
    tx: &mut Transaction<'_>,
    jobs: Vec<JobId>,
    change: impl Fn(&mut Transaction<'_>, &mut Job) -> Result<JobChange, Refusal>,
) -> Result<Reply, Refusal> {
    charge_job_changes(tx, jobs.len())?;
    let mut reply = Reply::Unchanged;
    for id in jobs {
        let Some(mut job) = tx.state.jobs.get(id).map(|job| Job::clone(job)) else { continue };
        if let Ok(change) = change(tx, &mut job)
            && apply_job_change(tx, job, change) == Reply::Done
        {
            reply = Reply::Done;
        }
    }
    Ok(reply)
}

/// Charges `more` job changes against the entry's limit of [`BULK_JOBS_MAX`].
pub(super) fn charge_job_changes(tx: &mut Transaction<'_>, more: usize) -> Result<(), Refusal> {
    tx.jobs_changed = tx.jobs_changed.saturating_add(more);
    if tx.jobs_changed > BULK_JOBS_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: one write may create or change at most {BULK_JOBS_MAX} jobs of arrays and queues; \
             split it into smaller writes"
        )));
    }
    Ok(())
}

/// Marks every active attempt on a node as lost.
pub(crate) fn mark_jobs_lost(tx: &mut Transaction<'_>, node: NodeId, message: &str) {
    let active: Vec<Arc<Job>> = tx.state.jobs.on_node(node).filter(|job| job.is_active()).cloned().collect();
    for job in active {
        let mut job = Job::clone(&job);
        let change = job.attempt_lost(message, tx.cx.now, tx.cx.seq);
        apply_job_change(tx, job, change);
    }
}

pub(crate) fn fire_job_timers(tx: &mut Transaction<'_>) {
    let now = tx.cx.now;
    let jobs = &tx.state.jobs;
    let is_due = |(ms, _): &(u64, JobId)| *ms <= now.millis();
    let due = jobs.due.iter().copied().take_while(is_due);
    // A job does not expire until its dependents are notified, nor in the entry that finished it, so its final
    // state is observable even with keep=0s.
    let has_just_ended = |id| jobs.get(id).is_some_and(|job| job.state.is_final() && job.changed_seq == tx.cx.seq);
    let is_retained = |id: &JobId| jobs.notifying.contains(id) || has_just_ended(*id);
    let due: Vec<(u64, JobId)> = due.filter(|(_, id)| !is_retained(id)).take(JOB_BATCH_MAX).collect();
    let mut due = due.into_iter().peekable();
    let mut handled = 0;
    while handled < JOB_BATCH_MAX {
        handled += 1;
        // Evicted jobs expire in their turn.
        let expired = tx.state.jobs.evicted.next_expiry().filter(is_due);
        let Some((_, id)) = due.next_if(|timer| expired.is_none_or(|expired| *timer < expired)) else {
            let Some((_, id)) = expired else { return };
            handled += expire_members(tx, id);
            remove_evicted_job(tx, id);
            continue;
        };
        let Some(mut job) = tx.state.jobs.get(id).map(|job| Job::clone(job)) else { continue };
        let change = job.on_timer(now);
        if change == JobChange::Remove {
            handled += expire_members(tx, id);
        }
        apply_job_change(tx, job, change);
    }
}

pub(crate) fn notify_dependents(tx: &mut Transaction<'_>) {
    let mut left = JOB_BATCH_MAX;
    // A notified job may finish as a result, and have dependents of its own.
    while let Some(id) = tx.state.jobs.notifying.get_min().copied().filter(|_| left > 0) {
        let Some(ended) = tx.state.jobs.get(id).map(|job| job.state) else {
            tx.state.jobs.notifying.remove(&id);
            continue;
        };
        let dependents: Vec<JobId> = tx.state.jobs.dependents_of(id).take(left).collect();
        left -= dependents.len();
        for dependent in dependents {
            tx.state.jobs.dependents.remove(&(id, dependent));
            let Some(mut job) = tx.state.jobs.get(dependent).map(|job| Job::clone(job)) else { continue };
            let change = match job.array {
                Some(_) => job.member_ended(ended),
                None => job.dependency_finished(id, ended == JobState::Succeeded, tx.rules()),
            };
            apply_job_change(tx, job, change);
        }
        if tx.state.jobs.dependents_of(id).next().is_none() {
            tx.state.jobs.notifying.remove(&id);
        }
    }
}
