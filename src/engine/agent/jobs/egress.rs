//! Connects the attempt of a job with `egress=` to the gateway.

use super::JobsShared;
use crate::gateway::authority;
use blixard_engine_adapters::{AdapterError, Attempt, JobEgress};
use blixard_engine_host::net::JobNetwork;
use blixard_engine_state::{Guest, Job, JobId};
use blixard_guest::trust::host_roots;
use blixard_util::backoff::Backoff;
use std::time::Duration;

/// In the run directory of an attempt that has ended.
pub(super) const DENIED_FILE: &str = "denied";
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The gateway serves the job until this is dropped.
pub(super) struct Admission<'s> {
    shared: &'s JobsShared,
    job: JobId,
    network: JobNetwork,
}

impl<'s> Admission<'s> {
    fn new(shared: &'s JobsShared, job: JobId, network: JobNetwork) -> Admission<'s> {
        shared.gateway.add_job(job, network.entrance.clone());
        Admission { shared, job, network }
    }

    /// Also returns what its adapter needs. None if the job needs no gateway.
    pub(super) async fn for_start(
        shared: &'s JobsShared,
        job: &Job,
    ) -> Result<Option<(Admission<'s>, JobEgress)>, AdapterError> {
        if !needs_gateway(shared, job) {
            return Ok(None);
        }
        let state = shared.engine.state();
        let authorities =
            authority::certificates(shared.key_store.as_deref(), &state, Guest::Job(job.id)).await.map_err(failed)?;
        let admission = Admission::new(shared, job.id, JobNetwork::create().await.map_err(failed)?);
        let namespace = admission.network.locator().map_err(failed)?;
        Ok(Some((admission, JobEgress { namespace, authorities, roots: host_roots() })))
    }

    /// Serves an attempt that was adopted, until it is dropped.
    pub(super) async fn resume<T>(shared: &'s JobsShared, job: &Job, attempt: &dyn Attempt) -> T {
        let mut backoff = RETRY_BACKOFF;
        while let Some(pid) = attempt.pid().filter(|_| needs_gateway(shared, job)) {
            match JobNetwork::of_process(pid).await {
                Ok(network) => {
                    let _admission = Admission::new(shared, job.id, network);
                    return std::future::pending().await;
                }
                // The last gateway may still have the sockets.
                Err(error) => blixard_util::warn!(job = %job.id, %error, "the job has no network yet; retrying"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        std::future::pending().await
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.shared.gateway.remove_job(self.job);
    }
}

/// A node without sandboxes only simulates its jobs.
fn needs_gateway(shared: &JobsShared, job: &Job) -> bool {
    !job.spec.extras.egress.is_empty() && shared.sandbox_ids.is_some()
}

/// Keeps the list for as long as the job's output.
pub(super) async fn save_denied(shared: &JobsShared, job: &Job) {
    if needs_gateway(shared, job)
        && let Some(dir) = shared.adapters.run_dir(job.id.0, job.attempt)
        && !dir.join(DENIED_FILE).exists()
        && let Err(error) =
            tokio::fs::write(dir.join(DENIED_FILE), shared.gateway.denied(Guest::Job(job.id)).await).await
    {
        blixard_util::warn!(job = %job.id, %error, "cannot save what the job was denied");
    }
}

fn failed(error: impl std::fmt::Display) -> AdapterError {
    AdapterError::Failed(format!("cannot prepare egress=: {error}"))
}
