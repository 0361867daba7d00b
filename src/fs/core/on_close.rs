//! Commands that follow from a close: whoever closed is not there any more to be told, so that they are submitted until the log has them.

use crate::engine::Engine;
use crate::engine::state::{By, Command};
use crate::text::Code;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How many may wait: as many as there are files that the fronts let be open.
const WAITING_MAX: usize = 65_536;
/// How many are submitted at a time.
const AT_ONCE: usize = 64;
/// The pause when the log takes nothing now.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Those that wait.
#[derive(Debug, Default)]
pub(crate) struct Late {
    waiting: Mutex<VecDeque<(By, Command)>>,
    more: Notify,
    ended: AtomicBool,
}

impl Late {
    fn waiting(&self) -> MutexGuard<'_, VecDeque<(By, Command)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node goes down, and lets go of what is open: nobody has closed that.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    pub(crate) fn push(&self, by: By, command: Command) {
        if self.has_ended() {
            return;
        }
        let mut waiting = self.waiting();
        if waiting.len() >= WAITING_MAX {
            tracing::error!(%command, "is lost: {WAITING_MAX} others wait for the log");
            return;
        }
        waiting.push_back((by, command));
        drop(waiting);
        self.more.notify_one();
    }

    /// Submits them as they come, until `stop`.
    pub(crate) async fn run(&self, engine: &Engine, stop: CancellationToken) {
        loop {
            let some: Vec<(By, Command)> = {
                let mut waiting = self.waiting();
                let count = waiting.len().min(AT_ONCE);
                waiting.drain(..count).collect()
            };
            if some.is_empty() {
                tokio::select! {
                    () = self.more.notified() => continue,
                    () = stop.cancelled() => return,
                }
            }
            let all = some.into_iter().map(|(by, command)| async move {
                let done = engine.submit(by.clone(), vec![command.clone()]).await;
                done.err().map(|refusal| (refusal, by, command))
            });
            let mut again = false;
            for (refusal, by, command) in futures::future::join_all(all).await.into_iter().flatten() {
                if matches!(refusal.code, Code::Again | Code::TimedOut | Code::NoSpace) {
                    again = true;
                    self.waiting().push_back((by, command));
                } else {
                    tracing::debug!(%command, %refusal, "came too late");
                }
            }
            if again {
                tokio::select! {
                    () = tokio::time::sleep(AGAIN_AFTER) => {}
                    () = stop.cancelled() => return,
                }
            }
        }
    }
}
