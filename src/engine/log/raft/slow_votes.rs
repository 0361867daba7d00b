//! Elections on slow disks.
//!
//! A voter syncs its vote before it responds. openraft counts a late response only until the next election, which
//! starts after the election timeout, so every election fails if a sync takes longer. Longer timeouts would slow down
//! every failover. Instead, a voter keeps out of new elections for a time that grows with its own sync time
//! ([`ElectionPause`]).

use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// How long a voter may take to make its vote durable.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a granted vote, in multiples of the time that it took. The winner syncs its vote once more, and then
/// so does this node, before heartbeats keep it from starting an election. The rest is margin.
const PAUSE_FACTOR: u32 = 4;

/// The time during which this node neither requests nor grants pre-votes, because an election is still in progress.
#[derive(Default)]
pub(super) struct ElectionPause(Mutex<PauseState>);

#[derive(Default)]
struct PauseState {
    /// The number of vote requests being handled.
    votes_pending: usize,
    until: Option<Instant>,
}

impl ElectionPause {
    fn state(&self) -> MutexGuard<'_, PauseState> {
        self.0.lock()
    }

    /// Fails during a pause.
    pub(super) fn check(&self) -> Result<(), String> {
        let state = self.state();
        match state.votes_pending > 0 || state.until.is_some_and(|until| Instant::now() < until) {
            true => Err("an election is in progress".to_owned()),
            false => Ok(()),
        }
    }

    /// Pauses until the returned guard is dropped.
    pub(super) fn start_vote(&self) -> PendingVote<'_> {
        self.state().votes_pending += 1;
        PendingVote { pause: self, started: Instant::now() }
    }
}

/// A vote request that this node is handling.
pub(super) struct PendingVote<'a> {
    pause: &'a ElectionPause,
    started: Instant,
}

impl PendingVote<'_> {
    /// Extends the pause, so that the candidate has time to take office.
    pub(super) fn granted(self) {
        let until = Instant::now() + (self.started.elapsed() * PAUSE_FACTOR).min(VOTE_TIMEOUT);
        let mut state = self.pause.state();
        state.until = state.until.max(Some(until));
    }
}

impl Drop for PendingVote<'_> {
    fn drop(&mut self) {
        self.pause.state().votes_pending -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_pause_grows_with_the_time_that_a_granted_vote_took() {
        let (pause, sync) = (ElectionPause::default(), Duration::from_millis(500));
        drop(pause.start_vote());
        assert!(pause.check().is_ok(), "a rejected vote leaves no pause");
        let vote = pause.start_vote();
        tokio::time::advance(sync).await;
        assert!(pause.check().is_err());
        vote.granted();
        tokio::time::advance(sync * (PAUSE_FACTOR - 1)).await;
        assert!(pause.check().is_err());
        tokio::time::advance(sync).await;
        assert!(pause.check().is_ok());
    }
}
