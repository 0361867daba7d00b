//! The job timer: submits an entry when a job's deadline or schedule is due.
//!
//! Each voter submits by its own clock, and cluster time follows the majority. The runs that a schedule produces are
//! submitted in the same entry.

use blixard_engine::Engine;
use blixard_engine_state::schedule::DueRuns;
use blixard_engine_state::{Command, JobId, NodeId, NodeRole, Principal, State};
use blixard_util::mutants::{Mutant, injected};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The delay before the same deadline is handled again if it has still not passed: for the cluster, because other
/// clocks are behind, or for this node, because its clock was set back.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The most schedules handled in one entry.
const SCHEDULES_MAX: usize = 64;

/// The next deadline: its time, whether cluster time has reached it, and the first job that is due.
type NextDeadline = (u64, bool, Option<JobId>);

/// Runs the timer until `stop`.
pub(super) async fn run_timer(engine: Engine, node: NodeId, stop: CancellationToken) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    // Recently handled deadlines, each with the time before which it is not retried. Other deadlines may fire
    // meanwhile.
    let mut handled: Vec<(NextDeadline, Instant)> = Vec::new();
    loop {
        changes.mark_seen();
        let state = engine.state();
        // Only voters' clocks count towards cluster time.
        let is_voter = state.nodes.get(node).is_some_and(|node| node.role == NodeRole::Voter);
        let scheduled = state.jobs.scheduled().next().map(|(ms, _)| state.clocks.wall().cluster_ms(ms));
        let next = state.next_due_ms().into_iter().chain(scheduled).min().filter(|_| is_voter);
        // A schedule's runs are submitted once cluster time reaches it, often as a result of the entry just submitted.
        let next = next.map(|due| (due, due <= state.now().millis(), state.jobs.next_due()));
        drop(state);
        let now = engine.time().map_err(|error| error.to_string())?.millis();
        handled.retain(|(_, until)| *until > Instant::now());
        let wait = next.map(|next| {
            let remaining = Duration::from_millis(next.0.saturating_sub(now));
            if injected(Mutant::DueRepeated) {
                return remaining.max(RETRY_DELAY / 10);
            }
            // Keep the retry delay, even if other entries commit or a stopped clock makes the deadline look imminent.
            let retry_in = handled.iter().find(|(at, _)| *at == next).map(|(_, until)| *until - Instant::now());
            remaining.max(retry_in.unwrap_or_default())
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = sleep(wait) => {
                handled.extend(next.map(|next| (next, Instant::now() + RETRY_DELAY)));
                let now = engine.time().map_err(|error| error.to_string())?.millis();
                if next.is_some_and(|(due, ..)| due > now) {
                    continue;
                }
                let commands = due_commands(&engine.state());
                if let Err(refusal) = engine.submit(Principal::Agent, commands).await {
                    blixard_util::debug!(%refusal, "cannot report that a job is due");
                }
            }
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
        }
    }
}

/// The commands to submit now. Schedules use the state's time: a wrong local clock must not run them early.
fn due_commands(state: &State) -> Vec<Command> {
    let now = state.wall_ms();
    let scheduled = state.jobs.scheduled().take_while(|(ms, _)| *ms <= now).take(SCHEDULES_MAX);
    let runs = scheduled.filter_map(|(_, job)| {
        let (version, due) = state.runs_due(job, now)?;
        let DueRuns { runs_ms, done_ms, next_ms } = due;
        Some(Command::JobRuns { job, version, runs_ms, done_ms, next_ms })
    });
    std::iter::once(Command::JobsDue).chain(runs).collect()
}

async fn sleep(wait: Option<Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
