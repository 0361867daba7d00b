//! Exponential backoff for work on a disk, and the moment from which its status shows why it is stalled.

use blixard_engine_volumes::VolumeError;
use blixard_util::backoff::Backoff;
use std::time::Duration;

/// The first retries are quick, because another node may not have applied the entry yet.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
const STALL_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Retry {
    backoff: Backoff,
    delay: Duration,
    shown: String,
}

impl Retry {
    pub(crate) fn new() -> Retry {
        let mut backoff = BACKOFF;
        Retry { delay: backoff.next_delay(), backoff, shown: String::new() }
    }

    /// None during the first retries, and while the reason stays the same.
    pub(crate) fn reason_to_show(&mut self, error: &VolumeError) -> Option<String> {
        let reason = format!("{error}; retrying");
        if self.delay < STALL_DELAY || reason == self.shown {
            return None;
        }
        self.shown.clone_from(&reason);
        Some(reason)
    }

    pub(crate) async fn pause(&mut self) {
        tokio::time::sleep(self.delay).await;
        self.delay = self.backoff.next_delay();
    }
}
