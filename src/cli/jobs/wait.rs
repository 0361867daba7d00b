//! `blixard wait` for jobs.

use super::read_state;
use crate::job_link::{Link, await_end};
use crate::job_warnings::{read_ended, warn_of_end};
use blixard_client::Cluster;
use blixard_client::view::{Job, JobState};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_command::progress::with_spinner;
use futures::{StreamExt, stream};
use std::process::ExitCode;

/// The number of jobs that are awaited at once, so that one with a short `keep=` does not expire behind a slow one.
/// Each takes an open file of the user's quota.
const WAITS_MAX: usize = 32;

/// Prints each job's number and final state, in the given order.
pub(crate) async fn wait(client: &Cluster, jobs: &[u64]) -> Result<ExitCode, Failure> {
    // A mistyped number is reported before the wait for the others.
    for job in jobs {
        read_state(client, &job.to_string()).await?;
    }
    let (mut reported, mut code) = (0, ExitCode::SUCCESS);
    let report_rest = async |client: &Cluster| {
        let rest = jobs.get(reported..).unwrap_or_default();
        let mut ends = stream::iter(rest).map(|job| await_status(client, *job)).buffered(WAITS_MAX);
        for job in rest {
            let Some(end) = with_spinner(&format!("waiting for job {job}"), ends.next()).await else { break };
            let (state, status) = end?;
            print(format!("{job} {state}\n").as_bytes())?;
            warn_of_end(&status);
            reported += 1;
            if state != JobState::Succeeded.as_str() {
                code = ExitCode::FAILURE;
            }
        }
        Ok(())
    };
    Link::new(client).resuming(report_rest).await?;
    Ok(code)
}

async fn await_status(client: &Cluster, job: u64) -> Result<(String, Job), Failure> {
    let state = await_end(client, job).await?;
    Ok((state, read_ended(client, job).await))
}
