//! Who votes in Raft, as its leader has told, and the next step by which Raft becomes what the state wants it to be.
//!
//! What is wanted of a node is in the node, and changes with one entry. Raft follows later, one change at a time. A node that ended in between,
//! because it was removed, could cost the others their majority, though by what is wanted of them they have one: of three two are removed at
//! once, or the others have no vote yet. So a node that Raft counts is `leaving` first, and no member any more when Raft does without it.
//!
//! For that the leader tells of a vote before it gives it, and of one that it has taken before it changes anything else: who may vote is among
//! those who were told, always.

use super::membership::NODES_MAX;
use crate::engine::state::apply::Transaction;
use crate::engine::state::{Command, Node, NodeRole, NodeScheduleState, ObjectKind, RaftId, Reply, State};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, injected};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Whom Raft counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoterRecord {
    /// Those with a vote; nobody: it was never told, since there was one node alone, or one that could not read of it.
    voters: OrdSet<RaftId>,
    /// It is getting one.
    next: Option<RaftId>,
    /// The entry that told so.
    #[serde(rename = "told_seq")]
    recorded_seq: u64,
}

/// The members of Raft, as its leader knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMembers {
    /// Those with a vote.
    pub voters: BTreeSet<RaftId>,
    /// Those without.
    pub learners: BTreeSet<RaftId>,
    /// Learners that have nearly everything.
    pub caught_up: BTreeSet<RaftId>,
}

/// A change of the members of Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftChange {
    /// It gets a vote.
    Promote(RaftId),
    /// It loses its vote, and has the log.
    Demote(RaftId),
    /// It is none any more.
    Remove(RaftId),
}

/// What the leader is to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftStep {
    /// To submit this.
    Record(Box<Command>),
    /// To change the members of Raft.
    Change(RaftChange),
    /// To look again later: a learner has not everything yet, or somebody is not there without whom there would be no majority.
    Retry,
}

impl State {
    /// The next step, if Raft is not as it should be, or not as was told.
    pub fn raft_step(&self, members: &RaftMembers) -> Option<RaftStep> {
        let change = self.raft_change(members);
        let next = match change {
            Some(RaftChange::Promote(raft_id)) => Some(raft_id),
            _ => None,
        };
        let VoterRecord { voters, next: recorded_next, recorded_seq } = &self.votes;
        let is_recorded = voters.iter().eq(&members.voters) && *recorded_next == next;
        let others = self.nodes.values().filter(|node| node.role != NodeRole::Worker).count() > 1;
        let is_alone = voters.is_empty() && next.is_none() && members.voters.len() <= 1 && !others;
        let record =
            Command::Votes { previous_seq: *recorded_seq, voters: members.voters.iter().copied().collect(), next };
        if !(is_recorded || is_alone || self.entry_format() < record.since()) {
            return Some(RaftStep::Record(Box::new(record)));
        }
        let is_pending = || {
            let members = members
                .voters
                .iter()
                .map(|raft_id| (raft_id, true))
                .chain(members.learners.iter().map(|raft_id| (raft_id, false)));
            members
                .into_iter()
                .any(|(raft_id, votes)| self.raft_member(*raft_id).is_none_or(|node| self.should_vote(node) != votes))
        };
        change.map(RaftStep::Change).or_else(|| is_pending().then_some(RaftStep::Retry))
    }

    /// What can be changed now.
    fn raft_change(&self, members: &RaftMembers) -> Option<RaftChange> {
        let should_vote = |raft_id: &&RaftId| self.raft_member(**raft_id).is_some_and(|node| self.should_vote(node));
        let is_reachable = |raft_id: &&RaftId| self.raft_member(**raft_id).is_some_and(Node::is_live);
        let is_gone = |raft_id: &&RaftId| self.raft_member(**raft_id).is_none();
        // What Raft can't agree on without somebody who is away would hold up everything until that one is back.
        let can_lose = |raft_id: &&RaftId| {
            let reachable = members.voters.iter().filter(|other| other != raft_id).filter(is_reachable).count();
            2 * reachable >= members.voters.len()
        };
        // Those that are no members any more come first: a dead one counts in every majority.
        let gone = members.voters.iter().filter(is_gone).find(can_lose).copied().map(RaftChange::Remove);
        let ready =
            |raft_id: &&RaftId| members.caught_up.contains(raft_id) && is_reachable(raft_id) && should_vote(raft_id);
        gone.or_else(|| members.learners.iter().find(ready).copied().map(RaftChange::Promote))
            .or_else(|| {
                let mut others = members.voters.iter().filter(|raft_id| !should_vote(raft_id));
                others.find(can_lose).copied().map(RaftChange::Demote)
            })
            .or_else(|| members.learners.iter().find(is_gone).copied().map(RaftChange::Remove))
    }

    /// The node with this identity, if it is to be a part of Raft.
    fn raft_member(&self, raft_id: RaftId) -> Option<&Node> {
        self.node_by_raft_id(raft_id).filter(|node| node.role != NodeRole::Worker)
    }

    /// Is it to vote? One that leaves is not, as soon as it is empty.
    pub(super) fn should_vote(&self, node: &Node) -> bool {
        node.role == NodeRole::Voter && !(node.schedule == NodeScheduleState::Leaving && self.is_node_empty(node.id))
    }

    /// May Raft count it?
    pub(crate) fn votes(&self, node: &Node) -> bool {
        let VoterRecord { voters, next, recorded_seq } = &self.votes;
        // Nobody gets a vote before that is told: until then Raft has the one that the cluster began with, and nobody else.
        let is_first = self.nodes.get_min().is_some_and(|(first, _)| *first == node.id);
        let is_bootstrap_voter = *recorded_seq == 0 && is_first;
        (voters.contains(&node.raft) || *next == Some(node.raft) || is_bootstrap_voter)
            && !injected(Mutant::VoteForgotten)
    }

    /// Does Raft count it, as far as is known?
    pub(crate) fn is_known_voter(&self, node: &Node) -> bool {
        let voters = &self.votes.voters;
        match node.role {
            NodeRole::Worker => false,
            role if voters.is_empty() => role == NodeRole::Voter && self.last_entry_of(node.id) != Some((0, 0)),
            _ => voters.contains(&node.raft),
        }
    }
}

impl Transaction<'_> {
    /// `previous_seq` is the entry that told so last, as the leader knows it: if there is a newer one, this is old.
    pub(crate) fn record_voters(
        &mut self,
        previous_seq: u64,
        voters: &[RaftId],
        next: Option<RaftId>,
    ) -> Result<Reply, Refusal> {
        if self.state.votes.recorded_seq != previous_seq {
            return Ok(Reply::Unchanged);
        }
        let is_known = |raft_id: &RaftId| (1..=self.state.last_raft).contains(&raft_id.0);
        if voters.is_empty() || voters.len() > NODES_MAX || !voters.iter().chain(&next).all(is_known) {
            return Err(Refusal::invalid("invalid votes: they are those of 1 to 1024 identities that were given"));
        }
        self.state.votes = VoterRecord { voters: voters.iter().copied().collect(), next, recorded_seq: self.seq };
        self.touch(ObjectKind::Node);
        // Somebody who leaves may have waited for it.
        self.capacity_freed();
        Ok(Reply::Done)
    }
}
