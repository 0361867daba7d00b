//! Error replay: a write that immediately repeats a failed one gets the same error, without being executed.

use blixard_text::{Code, Refusal};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// How long an error is replayed on the same open.
const REPLAY_WINDOW: Duration = Duration::from_secs(1);

/// The last write that failed with EAGAIN or ETIMEDOUT. CPython repeats a failed write when it closes the file but
/// reports only the first failure, so its caller would retry a command that has taken effect.
#[derive(Default)]
pub struct ErrorReplay(Mutex<Option<(u128, Refusal, Instant)>>);

impl ErrorReplay {
    /// The error to replay, if `data` repeats the last failed write in time.
    pub fn replay(&self, data: &[u8]) -> Option<Refusal> {
        let mut last = self.0.lock();
        last.take_if(|(hash, _, at)| at.elapsed() > REPLAY_WINDOW || *hash != xxh3_128(data));
        last.as_ref().map(|(_, refusal, _)| refusal.clone())
    }

    /// Passes a write's result through, remembering an error that must be replayed.
    pub fn record(&self, data: &[u8], written: Result<usize, Refusal>) -> Result<usize, Refusal> {
        written.inspect_err(|refusal| {
            if matches!(refusal.code, Code::Again | Code::TimedOut) {
                *self.0.lock() = Some((xxh3_128(data), refusal.clone(), Instant::now()));
            }
        })
    }
}
