//! Supervised tasks that are never restarted.

use super::ServeError;
use blixard_util::supervisor::{RestartMode, RestartPolicy, Supervisor};
use tokio_util::sync::CancellationToken;

/// For a task whose failure a restart cannot fix. Its first failure ends the process.
pub(super) const NO_RESTART: RestartPolicy =
    RestartPolicy { mode: RestartMode::Transient, restarts_max: 0, ..RestartPolicy::VITAL };

/// Supervises a task that cannot be restarted. If it ends early, the process exits.
pub(super) fn start_once<R>(
    supervisor: &Supervisor,
    name: &'static str,
    run: impl FnOnce(CancellationToken) -> R + Send + 'static,
) -> Result<(), ServeError>
where
    R: Future<Output = ()> + Send + 'static,
{
    let run = parking_lot::Mutex::new(Some(run));
    let start = move |supervisor_stop: CancellationToken| {
        let run = run.lock().take();
        async move {
            let Some(run) = run else { return Err(format!("{name} cannot be started twice")) };
            run(supervisor_stop.clone()).await;
            if supervisor_stop.is_cancelled() { Ok(()) } else { Err(format!("{name} stopped unexpectedly")) }
        }
    };
    supervisor.start(name, NO_RESTART, start).map_err(ServeError::Failed)
}

/// Supervises work that is dropped at a stop.
pub(super) fn start_vital<T: Clone + Send + Sync + 'static, R: Future<Output = Result<(), String>> + Send + 'static>(
    supervisor: &Supervisor,
    name: &str,
    context: &T,
    run: fn(T) -> R,
) -> Result<(), ServeError> {
    let context = context.clone();
    let start = move |stop: CancellationToken| {
        let running = run(context.clone());
        async move { stop.run_until_cancelled(running).await.unwrap_or(Ok(())) }
    };
    supervisor.start(name, RestartPolicy::VITAL, start).map_err(ServeError::Failed)
}
