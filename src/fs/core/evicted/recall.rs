//! `retry` of an evicted job: `apply` cannot read the archive, so the entry carries the job.

use super::fetch::{self, BATCH_JOBS_MAX};
use crate::core::handles::{self, OpenContext};
use crate::core::server::Server;
use blixard_engine_state::{Command, JobId, Principal, Reply, State};
use blixard_text::{Code, Refusal};
use std::sync::Arc;

/// A further attempt is needed only if the job is evicted, or runs again, between the read and the commit.
const ATTEMPTS_MAX: usize = 4;

/// Like [`handles::submit`], for the verbs of a ctl file.
pub(in crate::core) async fn submit(open: &OpenContext, lines: Vec<(usize, Command)>) -> Result<Vec<Reply>, Refusal> {
    match retried_job(lines.iter().map(|(_, command)| command)) {
        Some(job) => open.record_error(submit_with_recall(open, job, lines).await),
        None => handles::submit(open, lines).await,
    }
}

/// The state in which to preview these commands: the present one, with the evicted jobs that they need.
pub(in crate::core) async fn state_for(open: &OpenContext, commands: &[Command]) -> Result<Arc<State>, Refusal> {
    let state = open.server.engine().state();
    let Some(job) = retried_job(commands.iter()) else { return Ok(state) };
    let Some(recall) = recall_command(&open.server, job).await? else { return Ok(state) };
    let mut copy = State::clone(&state);
    copy.rehearse(open.server.node(), open.principal(), recall)?;
    Ok(Arc::new(copy))
}

fn retried_job<'c>(mut commands: impl Iterator<Item = &'c Command>) -> Option<JobId> {
    commands.find_map(|command| match command {
        Command::Job { job, verb, .. } if verb.is_retry() => Some(*job),
        _ => None,
    })
}

async fn submit_with_recall(
    open: &OpenContext,
    job: JobId,
    lines: Vec<(usize, Command)>,
) -> Result<Vec<Reply>, Refusal> {
    let (numbers, verbs): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
    let mut attempts = 1;
    loop {
        let recall = recall_command(&open.server, job).await?;
        let added = usize::from(recall.is_some());
        // A lack of quorum is EAGAIN too. It names no command, but neither does the refusal of a single one.
        let has_lost_race = |refusal: &Refusal| {
            let needs_recall = || !open.server.engine().state().jobs.needed_for_retry(job).is_empty();
            refusal.code == Code::Again && (refusal.index.is_some() || (added == 0 && needs_recall()))
        };
        let commands = recall.into_iter().chain(verbs.iter().cloned()).collect();
        match open.server.engine().submit(Principal::User(open.caller.user.clone()), commands).await {
            Ok(replies) => return Ok(replies.into_iter().skip(added).collect()),
            Err(refusal) if attempts < ATTEMPTS_MAX && has_lost_race(&refusal) => attempts += 1,
            Err(mut refusal) => {
                refusal.index = refusal.index.and_then(|index| index.checked_sub(added));
                return Err(open.name_refused_line(refusal, &numbers));
            }
        }
    }
}

/// The command that must precede `retry`, if the job or members of its array are evicted.
async fn recall_command(server: &Server, job: JobId) -> Result<Option<Command>, Refusal> {
    let state = server.engine().state();
    let mut archived = Vec::new();
    for ids in state.jobs.needed_for_retry(job).chunks(BATCH_JOBS_MAX) {
        archived.extend(fetch::jobs(server, ids).await?);
    }
    Ok(state.jobs.recall_command(job, archived))
}
