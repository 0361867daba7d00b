//! The changes of the state for those who look at all of it, and not at what changed: the entries of a busy log wake them together.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// So far apart at least are two looks. A change that comes after a rest is seen at once.
const WAKEUP_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// See the module.
pub struct ChangeWatch {
    newest: watch::Receiver<u64>,
    /// Nobody is woken before.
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

    /// What has been applied until now is no change any more: whoever calls it looks at the state after that.
    pub fn mark_seen(&mut self) {
        self.newest.borrow_and_update();
    }

    /// Waits for another entry than the one that was seen, and sees it. Dropping it loses nothing.
    ///
    /// # Errors
    /// The engine has ended.
    pub async fn changed(&mut self) -> Result<(), String> {
        if Instant::now() < self.next {
            tokio::time::sleep_until(self.next).await;
        }
        self.newest.changed().await.map_err(|_| "the engine has ended".to_owned())?;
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
        // Every ten milliseconds of a second, and once for what came after the last of these.
        assert_eq!((wakeups, changes.newest()), (101, 1_000));
        entries.await.unwrap();
    }
}
