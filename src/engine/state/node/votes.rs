//! Raft membership reconciliation: the voter set recorded by the leader, and the next step that moves Raft toward the
//! desired membership.
//!
//! A node's desired role is stored with the node and changes in a single entry. Raft follows later, one change at a
//! time. If a removed node shut down in between, the others could lose their quorum even though the desired membership
//! has one: for example, two of three nodes are removed at once, or the others are not voters yet. So a node that Raft
//! counts first becomes `leaving`, and stops being a member only when Raft no longer needs it.
//!
//! To make this safe, the leader records a promotion before making it, and records a demotion before making any other
//! change. The recorded set therefore always includes every node that may vote.

use super::membership::NODES_MAX;
use crate::scheduler::capacity::capacity_freed;
use crate::transaction::Transaction;
use crate::{Command, Node, NodeRole, NodeScheduleState, Nodes, ObjectKind, RaftId, Reply, State};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The Raft voters, as last recorded by the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoterRecord {
    /// Empty if never recorded: the cluster had a single node, or a node too old to read the command.
    voters: OrdSet<RaftId>,
    /// The node that is being promoted.
    next: Option<RaftId>,
    /// The entry that recorded this set.
    #[serde(rename = "told_seq")]
    recorded_seq: u64,
}

impl VoterRecord {
    pub(super) fn of_only_voter(raft: RaftId, recorded_seq: u64) -> VoterRecord {
        VoterRecord { voters: OrdSet::unit(raft), next: None, recorded_seq }
    }
}

/// The Raft membership as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMembers {
    pub voters: BTreeSet<RaftId>,
    pub learners: BTreeSet<RaftId>,
    /// Learners that have nearly caught up with the log.
    pub caught_up: BTreeSet<RaftId>,
}

/// A Raft membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftChange {
    /// Make a learner a voter.
    Promote(RaftId),
    /// Make a voter a learner.
    Demote(RaftId),
    /// Remove the member from Raft.
    Remove(RaftId),
}

/// The leader's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftStep {
    /// Submit this command, which records the voter set.
    Record(Box<Command>),
    /// Change the Raft membership.
    Change(RaftChange),
    /// Retry later: a learner has not caught up, or a node needed for the quorum is unreachable.
    Retry,
}

impl State {
    /// The next step, if Raft differs from the desired membership or from the recorded voter set.
    pub fn raft_step(&self, members: &RaftMembers) -> Option<RaftStep> {
        let change = self.raft_change(members);
        let next = match change {
            Some(RaftChange::Promote(raft_id)) => Some(raft_id),
            _ => None,
        };
        let VoterRecord { voters, next: recorded_next, recorded_seq } = &self.nodes.votes;
        let is_recorded = voters.iter().eq(&members.voters) && *recorded_next == next;
        let others = self.nodes.iter().filter(|node| node.role != NodeRole::Worker).count() > 1;
        let is_alone = voters.is_empty() && next.is_none() && members.voters.len() <= 1 && !others;
        let record =
            Command::Votes { previous_seq: *recorded_seq, voters: members.voters.iter().copied().collect(), next };
        if !(is_recorded || is_alone || self.nodes.entry_format() < record.since()) {
            return Some(RaftStep::Record(Box::new(record)));
        }
        let is_pending = || {
            let members = members
                .voters
                .iter()
                .map(|raft_id| (raft_id, true))
                .chain(members.learners.iter().map(|raft_id| (raft_id, false)));
            members.into_iter().any(|(raft_id, votes)| {
                self.nodes.raft_member(*raft_id).is_none_or(|node| self.should_vote(node) != votes)
            })
        };
        change.map(RaftStep::Change).or_else(|| is_pending().then_some(RaftStep::Retry))
    }

    /// A membership change that is safe to make now.
    fn raft_change(&self, members: &RaftMembers) -> Option<RaftChange> {
        let should_vote =
            |raft_id: &&RaftId| self.nodes.raft_member(**raft_id).is_some_and(|node| self.should_vote(node));
        let is_reachable = |raft_id: &&RaftId| self.nodes.raft_member(**raft_id).is_some_and(Node::is_live);
        let is_gone = |raft_id: &&RaftId| self.nodes.raft_member(**raft_id).is_none();
        // A change that needs an unreachable node for its quorum would block all commits until that node returns.
        let can_lose = |raft_id: &&RaftId| {
            let reachable = members.voters.iter().filter(|other| other != raft_id).filter(is_reachable).count();
            2 * reachable >= members.voters.len()
        };
        // Remove former members first: a dead voter still counts toward the size of every quorum.
        let gone = members.voters.iter().filter(is_gone).find(can_lose).copied().map(RaftChange::Remove);
        // A node with an unbounded lease stays in every quorum until it has a bounded one. Otherwise the cluster could
        // outlive it, and never restart its VMs.
        let is_unbounded =
            |raft_id: &RaftId| self.nodes.raft_member(*raft_id).is_some_and(|node| node.lease.is_unbounded());
        let may_grow = members.voters.len() != 2 || !members.voters.iter().any(is_unbounded);
        let ready = |raft_id: &&RaftId| {
            may_grow && members.caught_up.contains(raft_id) && is_reachable(raft_id) && should_vote(raft_id)
        };
        gone.or_else(|| members.learners.iter().find(ready).copied().map(RaftChange::Promote))
            .or_else(|| {
                let mut others =
                    members.voters.iter().filter(|raft_id| !should_vote(raft_id) && !is_unbounded(raft_id));
                others.find(can_lose).copied().map(RaftChange::Demote)
            })
            .or_else(|| members.learners.iter().find(is_gone).copied().map(RaftChange::Remove))
    }

    /// Whether every quorum includes the node, because it is one of at most two voters. No other node can start its VMs
    /// while it is unreachable, so fencing them would gain nothing.
    ///
    /// Safety does not depend on this result: an unbounded lease never expires, whatever the membership becomes.
    pub fn may_hold_unbounded_lease(&self, node: &Node) -> bool {
        let voters = self.nodes.iter().filter(|other| other.role == NodeRole::Voter || self.nodes.may_vote(other));
        let is_voter = self.should_vote(node) && self.nodes.may_vote(node) && self.nodes.is_known_voter(node);
        // An older release would not revoke an unbounded lease after a downgrade.
        self.rules().allows_unbounded_leases() && is_voter && voters.take(3).count() <= 2
    }

    /// Whether the node should be a voter. A leaving node should not, once it is empty.
    pub(super) fn should_vote(&self, node: &Node) -> bool {
        node.role == NodeRole::Voter && !(node.schedule == NodeScheduleState::Leaving && self.is_node_empty(node.id))
    }
}

impl Nodes {
    /// The node with this Raft id, unless it is a worker.
    fn raft_member(&self, raft_id: RaftId) -> Option<&Node> {
        self.by_raft_id(raft_id).filter(|node| node.role != NodeRole::Worker)
    }

    /// Whether Raft may be counting the node as a voter.
    pub(super) fn may_vote(&self, node: &Node) -> bool {
        let VoterRecord { voters, next, recorded_seq } = &self.votes;
        // A promotion is recorded before it is made, so until the first record the only voter is the bootstrap node.
        let is_first = self.all.get_min().is_some_and(|(first, _)| *first == node.id);
        let is_bootstrap_voter = *recorded_seq == 0 && is_first;
        (voters.contains(&node.raft) || *next == Some(node.raft) || is_bootstrap_voter)
            && !injected(Mutant::VoteForgotten)
    }

    /// Whether the node is known to be a Raft voter.
    pub(super) fn is_known_voter(&self, node: &Node) -> bool {
        let voters = &self.votes.voters;
        match node.role {
            NodeRole::Worker => false,
            role if voters.is_empty() => role == NodeRole::Voter && self.last_entry_of(node.id) != Some((0, 0)),
            _ => voters.contains(&node.raft),
        }
    }
}

/// Records the voter set. `previous_seq` is the last such entry that the leader knows of; if a newer one exists,
/// this command is stale and is ignored.
pub(crate) fn record_voters(
    tx: &mut Transaction<'_>,
    previous_seq: u64,
    voters: &[RaftId],
    next: Option<RaftId>,
) -> Result<Reply, Refusal> {
    if tx.state.nodes.votes.recorded_seq != previous_seq {
        return Ok(Reply::Unchanged);
    }
    let is_known = |raft_id: &RaftId| (1..=tx.state.nodes.last_raft).contains(&raft_id.0);
    if voters.is_empty() || voters.len() > NODES_MAX || !voters.iter().chain(&next).all(is_known) {
        return Err(Refusal::invalid("invalid votes: expected 1 to 1024 raft ids that this cluster has issued"));
    }
    tx.state.nodes.votes = VoterRecord { voters: voters.iter().copied().collect(), next, recorded_seq: tx.cx.seq };
    tx.cx.touch(ObjectKind::Node);
    // A leaving node may have been waiting for this.
    capacity_freed(tx);
    Ok(Reply::Done)
}
