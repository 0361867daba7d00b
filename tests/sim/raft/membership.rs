//! Membership of the simulated Raft group: voters, learners, and which nodes can be lost safely.

use super::Raft;
use crate::world::World;
use blixard::engine::state::{Command, NodeId, NodeRole, RaftChange, RaftId, RaftMembers, RaftStep};

impl Raft {
    /// Whether the node can safely lose its store: all other voters have theirs and form a majority.
    pub fn can_spare(&self, node: usize) -> bool {
        let others = || self.members.iter().enumerate().filter(|(other, member)| *other != node && member.votes);
        let intact = others().filter(|(_, member)| !(member.dead || member.store_lost || member.doomed)).count();
        self.leader.is_some_and(|leader| leader != node)
            && intact == others().count()
            && (!self.members[node].votes || 2 * intact > self.voters())
    }

    /// The number of voters.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.votes).count()
    }

    /// The member at this index, modulo the number of members.
    pub fn nth_member(&self, index: usize) -> Option<usize> {
        let joined: Vec<usize> = (0..self.members.len()).filter(|node| self.members[*node].joined).collect();
        joined.get(index.checked_rem(joined.len())?).copied()
    }

    /// The round-trip time between two nodes in milliseconds, or `None` if there is no response.
    pub fn round_trip_ms(&self, world: &World, from: usize, to: usize) -> Option<u64> {
        let mut random = world.random();
        let responds = self.is_up(to) && self.network.is_connected(from, to);
        // Lost packets are retransmitted, as in TCP.
        let retransmit_ms = if random.percent(self.network.loss_percent) { 200 } else { 0 };
        responds.then(|| retransmit_ms + 2 * random.below(self.network.delay_max_ms + 1))
    }

    /// Lets the leader take one step towards the membership that the state requires, by the rules of the real leader.
    /// Returns the command to submit, if the step needs one.
    pub fn reconcile_membership(&mut self, world: &World) -> Option<Command> {
        let leader = self.leader.filter(|leader| self.has_majority(*leader))?;
        let identity = |node: &usize| RaftId(*node as u64 + 1);
        let ids_where = |predicate: &dyn Fn(&usize) -> bool| {
            let members = (0..self.members.len()).filter(|node| self.members[*node].joined && predicate(node));
            members.map(|node| identity(&node)).collect()
        };
        let is_near = |node: &usize| {
            let is_caught_up = self.members[*node].store.applied + 64 >= self.ops.len();
            is_caught_up && self.is_up(*node) && self.network.is_connected(leader, *node)
        };
        let members = RaftMembers {
            voters: ids_where(&|node| self.members[*node].votes),
            learners: ids_where(&|node| !self.members[*node].votes),
            caught_up: ids_where(&is_near),
        };
        let step = world.reference().state.raft_step(&members)?;
        let (raft, votes) = match step {
            RaftStep::Record(command) => return Some(*command),
            RaftStep::Change(RaftChange::Promote(raft)) => (raft, true),
            RaftStep::Change(RaftChange::Demote(raft) | RaftChange::Remove(raft)) => (raft, false),
            RaftStep::Retry => return None,
        };
        let node = usize::try_from(raft.0 - 1).ok()?;
        let voted = std::mem::replace(&mut self.members[node].votes, votes);
        let agrees = |node: usize| self.members[node].votes && self.has_majority(node);
        if !(0..self.members.len()).any(agrees) {
            // The new configuration has no reachable majority, so the change has to wait.
            self.members[node].votes = voted;
            return None;
        }
        if voted != votes {
            world.trace(format_args!("node {} is a voter: {votes}", node + 1));
        }
        if node == leader && !votes {
            self.leader = None;
        }
        None
    }

    /// Describes a node whose vote differs from its role in the state.
    pub fn membership_mismatch(&self, world: &World) -> Option<String> {
        let reference = world.reference();
        let wanted = |node: usize| {
            let known = reference.state.nodes.get(NodeId(node as u64 + 1));
            known.is_some_and(|known| known.role == NodeRole::Voter)
        };
        let differs = |node: &usize| self.members[*node].joined && wanted(*node) != self.members[*node].votes;
        let node = (0..self.members.len()).find(differs)?;
        Some(format!("node {} has the wrong Raft role: voter={}", node + 1, self.members[node].votes))
    }

    /// Removes a node from the group.
    pub fn remove(&mut self, node: usize) {
        self.wipe_store(node);
        let member = &mut self.members[node];
        (member.joined, member.votes, member.alive) = (false, false, false);
        if self.leader == Some(node) {
            self.leader = None;
        }
    }

    /// Adds a node to the group, with an empty store.
    pub fn add(&mut self, node: usize, votes: bool) {
        let member = &mut self.members[node];
        (member.joined, member.votes, member.store_lost) = (true, votes, !votes);
    }
}
