//! Invariants of the queues, and their agreement with the jobs.

use crate::support::check::check_all;
use crate::{JobId, JobState, State};
use imbl::OrdMap;

pub(crate) fn check_queues(state: &State) -> Result<(), String> {
    let (jobs, queues, ready) = (&state.jobs, &state.queues, state.queues.ready());
    let mut per_queue: OrdMap<Option<u64>, u64> = OrdMap::new();
    let of_evicted = jobs.evicted_after(JobId(0)).map(|(_, job)| queues.id_of(&job.queue));
    for id in jobs.iter().map(|job| queues.id_of(&job.spec.queue)).chain(of_evicted) {
        *per_queue.entry(id).or_default() += 1;
    }
    let counted = queues.all.iter().filter(|(_, record)| record.jobs > 0).map(|(id, record)| (Some(*id), record.jobs));
    let waiting = jobs.iter().filter(|job| job.state == JobState::Ready).count();
    let running = jobs.iter().filter(|job| job.is_active()).count();
    let invariants = [
        (
            jobs.iter().all(|job| ready.is_waiting(job.id.0) == (job.state == JobState::Ready)),
            "exactly the ready jobs are queued",
        ),
        (
            jobs.iter().all(|job| ready.is_running(job.id.0) == job.is_active()),
            "exactly the active jobs are counted as running",
        ),
        ((ready.waiting(), ready.running()) == (waiting, running), "the queues hold no other jobs"),
        (counted.eq(per_queue), "the per-queue job counts match the jobs"),
    ];
    check_all(&invariants, || "queues".to_owned())?;
    ready.check(state.now.millis())
}
