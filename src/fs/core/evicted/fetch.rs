//! Reading evicted jobs: from this node's archive, or on a worker from a member's, through its `jobs/evicted`.

use crate::core::server::Server;
use crate::core::verbs::Attributes;
use crate::forward::members::ask_any_member;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use blixard_engine::Engine;
use blixard_engine_state::{Job, JobId};
use blixard_text::{Refusal, attrs};
use std::collections::BTreeSet;
use std::time::Duration;

/// The most jobs that are read at once.
pub(super) const BATCH_JOBS_MAX: usize = 256;
/// How long to wait for entries that the archive or a worker has already.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// A job that is retried leaves the archive, and may be back by the next look at the state.
const LOOKUPS_MAX: usize = 4;

/// The jobs as they are now, evicted or not, in any order. Only removed jobs are left out.
pub(crate) async fn jobs(server: &Server, ids: &[JobId]) -> Result<Vec<Job>, Refusal> {
    if server.engine().archive().is_some() {
        return local_jobs(server.engine(), ids.to_vec()).await;
    }
    let ids: Vec<String> = ids.iter().map(JobId::to_string).collect();
    let request = format!("seq={} jobs={}\n", server.engine().state().seq(), ids.join(","));
    decode(&ask_any_member(server, "jobs/evicted", &request).await?)
}

/// A member's response to the request of [`jobs`].
pub(crate) async fn respond(engine: &Engine, request: &[u8]) -> Result<String, Refusal> {
    let (seq, ids) = parse_request(request)?;
    // A job that this node has not created yet would pass for removed.
    wait_until_applied(engine, seq).await?;
    Ok(STANDARD_NO_PAD.encode(Job::encode_all(&local_jobs(engine, ids).await?)))
}

fn parse_request(request: &[u8]) -> Result<(u64, Vec<JobId>), Refusal> {
    let invalid = || {
        Refusal::invalid(format!("invalid text: write one line, seq=SEQ jobs=ID,ID with at most {BATCH_JOBS_MAX} jobs"))
    };
    let lines = attrs::parse_lines(request)?;
    let [line] = lines.as_slice() else { return Err(invalid()) };
    let attributes = Attributes::new(&line.attrs, &["seq", "jobs"], "jobs/evicted")?;
    let ids = attributes.text("jobs").unwrap_or_default().split(',').map(|id| id.parse().ok().map(JobId));
    let ids: Option<Vec<JobId>> = ids.collect();
    match (attributes.number("seq")?, ids) {
        (Some(seq), Some(ids)) if ids.len() <= BATCH_JOBS_MAX => Ok((seq, ids)),
        _ => Err(invalid()),
    }
}

fn decode(response: &[u8]) -> Result<Vec<Job>, Refusal> {
    let invalid = |error: &dyn std::error::Error| Refusal::fault(format!("cannot decode a member's jobs: {error}"));
    let bytes = STANDARD_NO_PAD.decode(response).map_err(|error| invalid(&error))?;
    Job::decode_all(&bytes).map_err(|error| invalid(&error))
}

async fn local_jobs(engine: &Engine, mut wanted: Vec<JobId>) -> Result<Vec<Job>, Refusal> {
    let archive = engine.archive().ok_or_else(|| Refusal::again("this node is a worker; ask a member"))?;
    let mut found = Vec::new();
    for _ in 0..LOOKUPS_MAX {
        // The state comes first: a job that is resident again is newer than its archived copy.
        let state = engine.state();
        found.extend(wanted.iter().filter_map(|id| state.jobs.get(*id)).map(|job| Job::clone(job)));
        wanted.retain(|id| state.jobs.evicted(*id).is_some());
        if wanted.is_empty() {
            return Ok(found);
        }
        let stored = archive.jobs(wanted.clone()).await?.into_iter();
        let stored: Vec<Job> = stored.filter_map(|job| state.jobs.evicted(job.id)?.resolve(job)).collect();
        let stored_ids: BTreeSet<JobId> = stored.iter().map(|job| job.id).collect();
        wanted.retain(|id| !stored_ids.contains(id));
        found.extend(stored);
        if wanted.is_empty() {
            return Ok(found);
        }
        // The entry that dropped or replaced the others may not be visible yet.
        wait_until_applied(engine, archive.status().position).await?;
    }
    let first = wanted.first().map(JobId::to_string).unwrap_or_default();
    Err(Refusal::fault(format!(
        "cannot read job {first}: it is missing from this node's history database; use another node, or delete the job"
    )))
}

/// Waits until this node has applied the entry `seq`.
async fn wait_until_applied(engine: &Engine, seq: u64) -> Result<(), Refusal> {
    let mut changes = engine.changes();
    let reached = async { changes.wait_for(|_| engine.state().seq() >= seq).await.is_ok() };
    match tokio::time::timeout(CATCH_UP_TIMEOUT, reached).await {
        Ok(true) => Ok(()),
        _ => Err(Refusal::again(format!("this node has not applied entry {seq} yet; try again"))),
    }
}
