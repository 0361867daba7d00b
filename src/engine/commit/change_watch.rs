//! A rate-limited change notification for tasks that rescan the whole state. Under load, many entries share one wakeup.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The shortest interval between wakeups. A change after an idle period is delivered at once.
const WAKEUP_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The engine has stopped, so the state no longer changes.
#[derive(Debug, thiserror::Error)]
#[error("the engine has stopped")]
pub struct EngineStopped;

/// A supervised task fails with a text.
impl From<EngineStopped> for String {
    fn from(error: EngineStopped) -> String {
        error.to_string()
    }
}

pub struct ChangeWatch {
    newest: watch::Receiver<u64>,
    /// The earliest time of the next wakeup.
    next: Instant,
}

impl ChangeWatch {
    pub(crate) fn new(newest: watch::Receiver<u64>) -> ChangeWatch {
        ChangeWatch { newest, next: Instant::now() }
    }

    /// The number of the newest applied entry.
    pub fn newest(&self) -> u64 {
        *self.newest.borrow()
    }

    /// Marks all entries applied so far as seen. Call this before reading the state.
    pub fn mark_seen(&mut self) {
        self.newest.borrow_and_update();
    }

    /// Waits for an unseen entry and marks it as seen. Cancel-safe. Fails if the engine has stopped.
    pub async fn changed(&mut self) -> Result<(), EngineStopped> {
        if Instant::now() < self.next {
            tokio::time::sleep_until(self.next).await;
        }
        self.newest.changed().await.map_err(|_| EngineStopped)?;
        self.next = Instant::now() + WAKEUP_INTERVAL_MIN;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_change_is_immediate_and_later_ones_are_coalesced() {
        let (sender, receiver) = watch::channel(0);
        let (mut changes, start) = (ChangeWatch::new(receiver), Instant::now());
        let entries = tokio::spawn(async move {
            for seq in 1..=1_000 {
                sender.send_replace(seq);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        changes.changed().await.unwrap();
        assert_eq!((start.elapsed(), changes.newest()), (Duration::ZERO, 1));
        let mut wakeups = 1;
        while changes.changed().await.is_ok() {
            wakeups += 1;
        }
        // One wakeup per 10 ms for a second, and one more for the entries after the last.
        assert_eq!((wakeups, changes.newest()), (101, 1_000));
        entries.await.unwrap();
    }
}
