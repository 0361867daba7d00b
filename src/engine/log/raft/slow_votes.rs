//! Elections on slow disks.
//!
//! A voter syncs its vote before it responds, but openraft waits for the response only for the minimum election
//! timeout, and then starts another election. If a sync takes longer, every election fails. Longer timeouts would slow
//! down every failover. Instead, the candidate also counts the votes that arrive late ([`VoteTally`]), and a voter
//! keeps out of new elections for a time that grows with its own sync time ([`ElectionPause`]).

use super::state_machine::RaftSequencer;
use super::types::{RaftTypes, Vote};
use openraft::Raft;
use openraft::raft::VoteRequest;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a voter may take to make its vote durable.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a granted vote, in multiples of the time that it took. The winner syncs its vote once more, and then
/// so does this node, before heartbeats keep it from starting an election. The rest is margin.
const PAUSE_FACTOR: u32 = 4;

/// The members that have granted this node's newest candidacy.
#[derive(Default)]
pub(super) struct VoteTally(Mutex<Option<(Vote, BTreeSet<u64>)>>);

impl VoteTally {
    /// Records that `voter` has granted `vote`. Returns all that have, including the candidate, whose own vote was
    /// durable before it sent a request. None if there is a newer candidacy.
    pub(super) fn record(&self, vote: Vote, voter: u64) -> Option<BTreeSet<u64>> {
        let mut tally = self.0.lock();
        tally.take_if(|(counted, _)| *counted < vote);
        let (counted, granted) = tally.get_or_insert_with(|| (vote, BTreeSet::from([vote.leader_id.node_id])));
        (*counted == vote).then(|| {
            granted.insert(voter);
            granted.clone()
        })
    }
}

/// Makes this node the leader if it is still the candidate of `request` and `granted` is a quorum.
pub(super) async fn conclude_election(
    raft: &Raft<RaftTypes, RaftSequencer>,
    request: VoteRequest<RaftTypes>,
    granted: BTreeSet<u64>,
) {
    let vote = request.vote;
    // A candidate's log, and so its membership, cannot change unless its vote does.
    let has_won = raft.with_raft_state(move |state| {
        *state.vote_ref() == vote && is_quorum(state.membership_state.effective().get_joint_config(), &granted)
    });
    if !matches!(has_won.await, Ok(true)) {
        return;
    }
    // openraft becomes the leader when it receives its own vote as committed, unless it has seen a higher one by then.
    let committed = VoteRequest { vote: Vote { committed: true, ..vote }, ..request };
    if raft.vote(committed).await.is_ok_and(|response| response.vote_granted) {
        blixard_util::warn!(%vote, "elected by votes that took longer than the election timeout: a disk or link is slow");
    }
}

/// Whether `granted` has a majority of each set of voters. There are two sets during joint consensus.
fn is_quorum(voter_sets: &[BTreeSet<u64>], granted: &BTreeSet<u64>) -> bool {
    !voter_sets.is_empty() && voter_sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
}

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

    #[test]
    fn votes_of_different_terms_are_not_added_up() {
        let tally = VoteTally::default();
        assert_eq!(tally.record(Vote::new(7, 1), 2), Some([1, 2].into()));
        assert_eq!(tally.record(Vote::new(8, 1), 3), Some([1, 3].into()));
        assert_eq!(tally.record(Vote::new(7, 1), 4), None);
        assert_eq!(tally.record(Vote::new(8, 1), 5), Some([1, 3, 5].into()));
    }

    #[test]
    fn a_quorum_is_a_majority_of_every_voter_set() {
        assert!(is_quorum(&[[1, 2, 3].into()], &[1, 3].into()));
        assert!(!is_quorum(&[[1, 2, 3, 4].into()], &[1, 3, 9].into()));
        let joint = [[1, 2, 3].into(), [3, 4, 5].into()];
        assert!(!is_quorum(&joint, &[1, 2, 3].into()));
        assert!(is_quorum(&joint, &[1, 3, 4].into()));
        assert!(!is_quorum(&[], &[1].into()));
    }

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
