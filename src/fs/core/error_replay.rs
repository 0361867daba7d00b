//! What was refused last, for a moment.

use crate::text::{Code, Refusal};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// How long what was refused stays refused on the same open.
const REPLAY_WINDOW: Duration = Duration::from_secs(1);

/// What was refused last because of the moment, or may have been done. CPython writes it once more when it closes the file, and tells its caller of the
/// first try alone, who would do it again.
#[derive(Default)]
pub(crate) struct ErrorReplay(Mutex<Option<(u128, Refusal, Instant)>>);

impl ErrorReplay {
    /// The refusal, if that is written once more at once.
    pub(crate) fn replay(&self, data: &[u8]) -> Option<Refusal> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|(hash, _, at)| at.elapsed() > REPLAY_WINDOW || *hash != xxh3_128(data));
        last.as_ref().map(|(_, refusal, _)| refusal.clone())
    }

    /// Keeps what is refused now, on its way out.
    pub(crate) fn record(&self, data: &[u8], written: Result<usize, Refusal>) -> Result<usize, Refusal> {
        written.inspect_err(|refusal| {
            if matches!(refusal.code, Code::Again | Code::TimedOut) {
                *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some((xxh3_128(data), refusal.clone(), Instant::now()));
            }
        })
    }
}
