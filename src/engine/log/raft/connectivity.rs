//! Moves the leadership to the voter that is connected to the most members.
//!
//! Raft keeps a leader for as long as it can call a majority. But a member renews its lease only if it and the leader
//! can call each other, so one broken link, or a firewall on the leader, would make healthy nodes count as lost.

use super::network::RaftClientFactory;
use super::wire::{RaftRequest, RaftResponse};
use super::{RaftLog, members};
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// By default, two surveys and their pauses take 3 s. A lease has at least 6 s left when a link breaks.
const PAUSE_HEARTBEATS: u32 = 5;
const PING_HEARTBEATS: u32 = 10;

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
    /// Runs until Raft shuts down. Older releases close a connection that carries a probe, so no member may run one.
    pub async fn keep_leader_connected(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut favourite = None;
        while metrics.wait_until(|now| now.state.is_leader() && now.membership_config.nodes().count() > 2).await.is_ok()
        {
            tokio::time::sleep(self.options.heartbeat * PAUSE_HEARTBEATS).await;
            let better = self.find_better_leader().await;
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

    async fn find_better_leader(&self) -> Option<u64> {
        // A former leader that nobody can call never learns of its successor.
        let metrics = members::metrics(&self.raft);
        let has_quorum = members::health(&metrics, self.options.heartbeat, &self.rpc_handler).quorum;
        let membership = members::membership(&metrics).filter(|_| has_quorum)?;
        let all = &(&membership.voters | &membership.learners);
        let timeout = self.options.heartbeat * PING_HEARTBEATS;
        let ask = |member: u64| async move {
            if member != self.own_id {
                probe(&self.network, member, BTreeSet::new(), timeout).await?;
            }
            let others = all - &BTreeSet::from([member]);
            match member == self.own_id {
                true => Some((member, unreachable_among(&self.network, others, timeout).await)),
                false => Some((member, probe(&self.network, member, others, 2 * timeout).await?)),
            }
        };
        let responses = join_all(all.iter().copied().map(ask)).await;
        Survey(responses.into_iter().flatten().collect()).better_leader(self.own_id, &membership.voters)
    }
}

/// Asks a member which of `members` it cannot call, and gives it half of the time for that.
async fn probe(
    network: &RaftClientFactory,
    member: u64,
    members: BTreeSet<u64>,
    timeout: Duration,
) -> Option<BTreeSet<u64>> {
    match network.client(member).call(&RaftRequest::Probe { members, timeout: timeout / 2 }, timeout).await {
        Ok(RaftResponse::Unreachable(members)) => Some(members),
        _ => None,
    }
}

pub(super) async fn unreachable_among(
    network: &RaftClientFactory,
    members: BTreeSet<u64>,
    timeout: Duration,
) -> BTreeSet<u64> {
    let pings: Vec<_> = members.iter().map(|member| probe(network, *member, BTreeSet::new(), timeout)).collect();
    let responses = members.into_iter().zip(join_all(pings).await);
    responses.filter_map(|(member, response)| response.is_none().then_some(member)).collect()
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
