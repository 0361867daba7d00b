//! Moves the leadership to the voter that is connected to the most members.
//!
//! Raft keeps a leader for as long as it can call a majority. But a member renews its lease only if it and the leader
//! can call each other, so one broken link, or a firewall on the leader, would make healthy nodes count as lost.

use super::{RaftLog, members};
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// By default, two surveys and their pauses take 3 s. A lease has at least 6 s left when a link breaks.
const PAUSE: Duration = Duration::from_millis(500);
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// For each member that has responded, the members that it cannot call.
struct Survey(BTreeMap<u64, BTreeSet<u64>>);

impl Survey {
    /// The members that would be cut off under this leader. None if it has not responded.
    fn cut_off_from(&self, leader: u64) -> Option<usize> {
        let callers = self.0.iter().filter(|(_, unreachable)| unreachable.contains(&leader)).map(|(id, _)| id);
        Some(self.0.get(&leader)?.iter().chain(callers).collect::<BTreeSet<_>>().len())
    }

    fn better_leader(&self, leader: u64, voters: &BTreeSet<u64>) -> Option<u64> {
        let (cut_off, best) = voters.iter().filter_map(|id| Some((self.cut_off_from(*id)?, *id))).min()?;
        (cut_off < self.cut_off_from(leader)?).then_some(best)
    }
}

impl RaftLog {
    /// Runs until Raft shuts down.
    pub async fn keep_leader_connected(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut favourite = None;
        while metrics.wait_until(|now| now.state.is_leader() && now.membership_config.nodes().count() > 2).await.is_ok()
        {
            let last_index = members::metrics(&self.raft).last_log_index;
            tokio::time::sleep(PAUSE).await;
            let better = self.find_better_leader(last_index).await;
            // A single survey may have caught a member that was starting or stopping.
            match better.filter(|_| better == favourite) {
                Some(next) => {
                    blixard_util::warn!(next, "a link between nodes is broken; transferring the leadership");
                    if self.raft.trigger().transfer_leader(next).await.is_err() {
                        return;
                    }
                    favourite = None;
                }
                None => favourite = better,
            }
        }
    }

    /// A voter that still lacks the entry `last_index` is too slow to win an election.
    async fn find_better_leader(&self, last_index: Option<u64>) -> Option<u64> {
        // A former leader that nobody can call never learns of its successor.
        let metrics = members::metrics(&self.raft);
        let has_quorum = members::health(&metrics, self.options.heartbeat, &self.rpc_handler).quorum;
        let membership = members::membership(&metrics).filter(|_| has_quorum)?;
        let all = &(&membership.voters | &membership.learners);
        let timeout = PING_TIMEOUT_MIN.max(2 * self.options.heartbeat);
        let ask = |member: u64| async move {
            if member != self.own_id {
                self.network.probe(member, BTreeSet::new(), timeout).await?;
            }
            let others = all - &BTreeSet::from([member]);
            match member == self.own_id {
                true => Some((member, self.network.unreachable_among(others, timeout).await)),
                false => Some((member, self.network.probe(member, others, 2 * timeout).await?)),
            }
        };
        let responses = join_all(all.iter().copied().map(ask)).await;
        let matched = |voter: &u64| Some(metrics.replication.as_ref()?.get(voter)?.as_ref()?.index());
        let candidates = membership.voters.into_iter().filter(|voter| matched(voter) >= last_index).collect();
        Survey(responses.into_iter().flatten().collect()).better_leader(self.own_id, &candidates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leadership_moves_only_to_a_better_connected_voter() {
        let successor_of_1 = |reports: &[&[u64]]| {
            let survey = (1..).zip(reports.iter().map(|unreachable| unreachable.iter().copied().collect()));
            Survey(survey.collect()).better_leader(1, &[1, 2, 3].into())
        };
        assert_eq!(successor_of_1(&[&[], &[], &[]]), None);
        assert_eq!(successor_of_1(&[&[3], &[3]]), None, "3 is down");
        assert_eq!(successor_of_1(&[&[], &[3], &[2]]), None, "followers need no link between them");
        assert_eq!(successor_of_1(&[&[3], &[]]), Some(2), "the link between 1 and 3 is broken");
        assert_eq!(successor_of_1(&[&[], &[1], &[1]]), Some(2), "1 accepts no connections");
    }
}
