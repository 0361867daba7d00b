//! Who votes in Raft, as its leader has told, and the next step by which Raft becomes what the state wants it to be.
//!
//! What is wanted of a node is in the node, and changes with one entry. Raft follows later, one change at a time. A node that ended in between,
//! because it was removed, could cost the others their majority, though by what is wanted of them they have one: of three two are removed at
//! once, or the others have no vote yet. So a node that Raft counts is `leaving` first, and no member any more when Raft does without it.
//!
//! For that the leader tells of a vote before it gives it, and of one that it has taken before it changes anything else: who may vote is among
//! those who were told, always.

use super::membership::NODES_MAX;
use crate::engine::state::apply::Work;
use crate::engine::state::{Command, Kind, Node, NodeRole, RaftId, Reply, Schedule, State};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, planted};
use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Whom Raft counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Votes {
    /// Those with a vote; nobody: it was never told, since there was one node alone, or one that could not read of it.
    voters: OrdSet<RaftId>,
    /// It is getting one.
    next: Option<RaftId>,
    /// The entry that told so.
    told_seq: u64,
}

/// The members of Raft, as its leader knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMembers {
    /// Those with a vote.
    pub voters: BTreeSet<RaftId>,
    /// Those without.
    pub learners: BTreeSet<RaftId>,
    /// Learners that have nearly everything.
    pub near: BTreeSet<RaftId>,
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
    Tell(Box<Command>),
    /// To change the members of Raft.
    Change(RaftChange),
    /// To look again later: a learner has not everything yet, or somebody is not there without whom there would be no majority.
    Later,
}

impl State {
    /// The next step, if Raft is not as it should be, or not as was told.
    pub fn raft_step(&self, members: &RaftMembers) -> Option<RaftStep> {
        let change = self.raft_change(members);
        let next = match change {
            Some(RaftChange::Promote(raft)) => Some(raft),
            _ => None,
        };
        let Votes { voters, next: told_next, told_seq } = &self.votes;
        let is_told = voters.iter().eq(&members.voters) && *told_next == next;
        let others = self.nodes.values().filter(|node| node.role != NodeRole::Worker).count() > 1;
        let is_alone = voters.is_empty() && next.is_none() && members.voters.len() <= 1 && !others;
        let tell = Command::Votes { was: *told_seq, voters: members.voters.iter().copied().collect(), next };
        if !(is_told || is_alone || self.entry_format() < tell.since()) {
            return Some(RaftStep::Tell(Box::new(tell)));
        }
        let is_late = || {
            let members =
                members.voters.iter().map(|raft| (raft, true)).chain(members.learners.iter().map(|raft| (raft, false)));
            members
                .into_iter()
                .any(|(raft, votes)| self.member(*raft).is_none_or(|node| self.is_to_vote(node) != votes))
        };
        change.map(RaftStep::Change).or_else(|| is_late().then_some(RaftStep::Later))
    }

    /// What can be changed now.
    fn raft_change(&self, members: &RaftMembers) -> Option<RaftChange> {
        let is_to_vote = |raft: &&RaftId| self.member(**raft).is_some_and(|node| self.is_to_vote(node));
        let is_there = |raft: &&RaftId| self.member(**raft).is_some_and(Node::is_there);
        let is_gone = |raft: &&RaftId| self.member(**raft).is_none();
        // What Raft can't agree on without somebody who is away would hold up everything until that one is back.
        let can_lose = |raft: &&RaftId| {
            let there = members.voters.iter().filter(|other| other != raft).filter(is_there).count();
            2 * there >= members.voters.len()
        };
        // Those that are no members any more come first: a dead one counts in every majority.
        let gone = members.voters.iter().filter(is_gone).find(can_lose).copied().map(RaftChange::Remove);
        let ready = |raft: &&RaftId| members.near.contains(raft) && is_there(raft) && is_to_vote(raft);
        gone.or_else(|| members.learners.iter().find(ready).copied().map(RaftChange::Promote))
            .or_else(|| {
                let mut others = members.voters.iter().filter(|raft| !is_to_vote(raft));
                others.find(can_lose).copied().map(RaftChange::Demote)
            })
            .or_else(|| members.learners.iter().find(is_gone).copied().map(RaftChange::Remove))
    }

    /// The node with this identity, if it is to be a part of Raft.
    fn member(&self, raft: RaftId) -> Option<&Node> {
        self.node_of_raft(raft).filter(|node| node.role != NodeRole::Worker)
    }

    /// Is it to vote? One that leaves is not, as soon as it is empty.
    pub(super) fn is_to_vote(&self, node: &Node) -> bool {
        node.role == NodeRole::Voter && !(node.schedule == Schedule::Leaving && self.is_empty(node.id))
    }

    /// May Raft count it?
    pub(crate) fn votes(&self, node: &Node) -> bool {
        let Votes { voters, next, told_seq } = &self.votes;
        // Nobody gets a vote before that is told: until then Raft has the one that the cluster began with, and nobody else.
        let is_first = self.nodes.get_min().is_some_and(|(first, _)| *first == node.id);
        let is_untold = *told_seq == 0 && is_first;
        (voters.contains(&node.raft) || *next == Some(node.raft) || is_untold) && !planted(Mutant::VoteForgotten)
    }

    /// Does Raft count it, as far as is known?
    pub(crate) fn is_counted(&self, node: &Node) -> bool {
        let voters = &self.votes.voters;
        match node.role {
            NodeRole::Worker => false,
            role if voters.is_empty() => role == NodeRole::Voter && self.last_of(node.id) != Some((0, 0)),
            _ => voters.contains(&node.raft),
        }
    }
}

impl Work<'_> {
    /// `was` is the entry that told so last, as the leader knows it: if there is a newer one, this is old.
    pub(crate) fn votes_told(&mut self, was: u64, voters: &[RaftId], next: Option<RaftId>) -> Result<Reply, Refusal> {
        if self.state.votes.told_seq != was {
            return Ok(Reply::Unchanged);
        }
        let is_known = |raft: &RaftId| (1..=self.state.last_raft).contains(&raft.0);
        if voters.is_empty() || voters.len() > NODES_MAX || !voters.iter().chain(&next).all(is_known) {
            return Err(Refusal::invalid("invalid votes: they are those of 1 to 1024 identities that were given"));
        }
        self.state.votes = Votes { voters: voters.iter().copied().collect(), next, told_seq: self.seq };
        self.touch(Kind::Node);
        // Somebody who leaves may have waited for it.
        self.room_grew();
        Ok(Reply::Done)
    }
}
