//! Tells the log when time has come for a job: each voter says so by its own clock, and the cluster's time is what most of them say. What
//! a schedule makes then is told with it.

use crate::engine::Engine;
use crate::engine::state::job::schedule::DueRuns;
use crate::engine::state::{Command, JobId, NodeId, NodeRole, Principal, State};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How soon the same is said again, if time has not come: for the cluster, as the others' clocks are behind, or for this node, whose clock was
/// set back.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The most schedules that are told of at once.
const SCHEDULES_MAX: usize = 64;

/// What is due next: when, whether that has come for the cluster, and the first job.
type NextDeadline = (u64, bool, Option<JobId>);

/// Until `stop`.
pub(super) async fn run_timer(engine: Engine, node: NodeId, stop: CancellationToken) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    // For what it was looked, and until when that is enough; other things may be due in between.
    let mut handled: Vec<(NextDeadline, Instant)> = Vec::new();
    loop {
        changes.mark_seen();
        let state = engine.state();
        // Whoever does not vote has no say in what time it is.
        let is_voter = state.node(node).is_some_and(|node| node.role == NodeRole::Voter);
        let scheduled = state.scheduled().next().map(|(ms, _)| ms);
        let next = state.next_due_ms().into_iter().chain(scheduled).min().filter(|_| is_voter);
        // What a schedule makes is said when time has come for the cluster, which is often with the entry that was just submitted.
        let next = next.map(|due| (due, due <= state.now().millis(), state.next_due_job()));
        drop(state);
        let now = engine.time().map_err(|error| error.to_string())?.millis();
        handled.retain(|(_, until)| *until > Instant::now());
        let wait = next.map(|next| {
            let remaining = Duration::from_millis(next.0.saturating_sub(now));
            // However much else is committed meanwhile, and however near it seems to a clock that stands still.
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
                    tracing::debug!(%refusal, "it can't be said that time has come for a job");
                }
            }
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
        }
    }
}

/// What is to be said now. Schedules go by the cluster's time: by this node's clock, which may be wrong, they would run early for all.
fn due_commands(state: &State) -> Vec<Command> {
    let now = state.now().millis();
    let scheduled = state.scheduled().take_while(|(ms, _)| *ms <= now).take(SCHEDULES_MAX);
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
