//! The task that moves the leadership away from broken links.

use super::ServeError;
use blixard_engine_log::RaftLog;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) fn start(supervisor: &Supervisor, log: Arc<RaftLog>) -> Result<(), ServeError> {
    let start = move |stop: CancellationToken| {
        let running = run(log.clone());
        async move { stop.run_until_cancelled(running).await.unwrap_or(Ok(())) }
    };
    supervisor.start("connectivity", RestartPolicy::VITAL, start).map_err(ServeError::Failed)
}

async fn run(log: Arc<RaftLog>) -> Result<(), String> {
    log.keep_leader_connected().await;
    // The engine reports the end of its log.
    std::future::pending().await
}
