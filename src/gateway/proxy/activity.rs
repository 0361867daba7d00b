//! Tells when a connection's work, such as its streams or its uploads, has ended or stands still.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

#[derive(Clone, Default)]
pub(super) struct Activity {
    /// Their number so far. Each piece of work that is in progress has a receiver.
    steps: watch::Sender<u64>,
    on_begin: Arc<Notify>,
}

/// One piece of work. Dropping it ends that.
pub(super) struct InProgress {
    _receiver: watch::Receiver<u64>,
}

impl Activity {
    pub(super) fn begin(&self) -> InProgress {
        self.step();
        let in_progress = InProgress { _receiver: self.steps.subscribe() };
        self.on_begin.notify_one();
        in_progress
    }

    pub(super) fn step(&self) {
        self.steps.send_modify(|count| *count += 1);
    }

    pub(super) async fn idle_for(&self, limit: Duration) {
        loop {
            self.steps.closed().await;
            if self.stands_still_for(limit).await {
                return;
            }
        }
    }

    /// Resolves when at least `count` pieces are in progress, and there has been no step. Only one task may wait.
    pub(super) async fn stalled_for(&self, count: usize, limit: Duration) {
        loop {
            while self.steps.receiver_count() < count {
                self.on_begin.notified().await;
            }
            if self.stands_still_for(limit).await && self.steps.receiver_count() >= count {
                return;
            }
        }
    }

    async fn stands_still_for(&self, limit: Duration) -> bool {
        let before = *self.steps.borrow();
        sleep(limit).await;
        *self.steps.borrow() == before
    }
}
