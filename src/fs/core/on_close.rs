//! Commands that follow from a close: whoever closed is not there any more to be told, so that they are submitted until the log has them.

use crate::engine::Engine;
use crate::engine::state::{Command, Principal};
use crate::text::Code;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How many may wait: as many as there are files that the fronts let be open.
const QUEUE_MAX: usize = 65_536;
/// How many are submitted at a time.
const BATCH_MAX: usize = 64;
/// The pause when the log takes nothing now.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Those that wait.
#[derive(Debug, Default)]
pub(crate) struct OnCloseQueue {
    queue: Mutex<VecDeque<(Principal, Command)>>,
    queued: Notify,
    shutting_down: AtomicBool,
}

impl OnCloseQueue {
    fn queue(&self) -> MutexGuard<'_, VecDeque<(Principal, Command)>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node goes down, and lets go of what is open: nobody has closed that.
    pub(crate) fn shut_down(&self) {
        self.shutting_down.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::SeqCst)
    }

    pub(crate) fn push(&self, by: Principal, command: Command) {
        if self.is_shutting_down() {
            return;
        }
        let mut queue = self.queue();
        if queue.len() >= QUEUE_MAX {
            tracing::error!(%command, "is lost: {QUEUE_MAX} others wait for the log");
            return;
        }
        queue.push_back((by, command));
        drop(queue);
        self.queued.notify_one();
    }

    /// Submits them as they come, until `stop`.
    pub(crate) async fn run(&self, engine: &Engine, stop: CancellationToken) {
        loop {
            let batch: Vec<(Principal, Command)> = {
                let mut queue = self.queue();
                let count = queue.len().min(BATCH_MAX);
                queue.drain(..count).collect()
            };
            if batch.is_empty() {
                tokio::select! {
                    () = self.queued.notified() => continue,
                    () = stop.cancelled() => return,
                }
            }
            let submissions = batch.into_iter().map(|(by, command)| async move {
                let done = engine.submit(by.clone(), vec![command.clone()]).await;
                done.err().map(|refusal| (refusal, by, command))
            });
            let mut retry = false;
            for (refusal, by, command) in futures::future::join_all(submissions).await.into_iter().flatten() {
                if matches!(refusal.code, Code::Again | Code::TimedOut | Code::NoSpace) {
                    retry = true;
                    self.queue().push_back((by, command));
                } else {
                    tracing::debug!(%command, %refusal, "came too late");
                }
            }
            if retry {
                tokio::select! {
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                    () = stop.cancelled() => return,
                }
            }
        }
    }
}
