//! Commands triggered by closing a file. A close cannot report an error, so they are retried in the background until
//! they are committed or rejected for good.

use blixard_engine::Engine;
use blixard_engine_state::{Command, Principal};
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Queue capacity: the number of open files that the frontends allow.
const QUEUE_MAX: usize = 65_536;
/// Commands submitted concurrently.
const BATCH_MAX: usize = 64;
/// The delays after transient failures. No single event ends them all: the cause may be a lost quorum or a full disk.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));

#[derive(Debug, Default)]
pub(super) struct OnCloseQueue {
    queue: Mutex<VecDeque<(Principal, Command)>>,
    queued: Notify,
    shutting_down: AtomicBool,
}

impl OnCloseQueue {
    fn queue(&self) -> MutexGuard<'_, VecDeque<(Principal, Command)>> {
        self.queue.lock()
    }

    /// Ignores further commands. Handles dropped during shutdown must not count as closed by their users.
    pub(super) fn shut_down(&self) {
        self.shutting_down.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::SeqCst)
    }

    pub(super) fn push(&self, by: Principal, command: Command) {
        if self.is_shutting_down() {
            return;
        }
        let mut queue = self.queue();
        if queue.len() >= QUEUE_MAX {
            blixard_util::error!(%command, "dropped an on-close command: {QUEUE_MAX} others are queued");
            return;
        }
        queue.push_back((by, command));
        drop(queue);
        self.queued.notify_one();
    }

    /// Submits queued commands until `stop`.
    pub(super) async fn run(&self, engine: &Engine, stop: CancellationToken) {
        let mut backoff = RETRY_BACKOFF;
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
                    blixard_util::debug!(%command, %refusal, "an on-close command was rejected");
                }
            }
            if retry {
                tokio::select! {
                    () = tokio::time::sleep(backoff.next_delay()) => {}
                    () = stop.cancelled() => return,
                }
            } else {
                backoff.reset();
            }
        }
    }
}
