//! Invariants of the queues, and their agreement with the jobs.

use crate::engine::state::check::check_all;
use crate::engine::state::{JobState, State};
use imbl::OrdMap;

pub(in crate::engine::state) fn check_queues(state: &State) -> Result<(), String> {
    let (jobs, queues, ready) = (&state.jobs, &state.queues, state.queues.ready());
    let mut per_queue: OrdMap<u64, (&str, u64)> = OrdMap::new();
    for job in jobs.iter() {
        let id = queues.id_of(&job.spec.queue).unwrap_or_default();
        per_queue.entry(id).or_insert((&job.spec.queue, 0)).1 += 1;
    }
    let counted = queues.all.values().filter(|record| record.jobs > 0).map(|record| (&*record.name, record.jobs));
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
        (counted.eq(per_queue.values().copied()), "the per-queue job counts match the jobs"),
    ];
    check_all(&invariants, || "queues".to_owned())?;
    ready.check(state.now.millis())
}
