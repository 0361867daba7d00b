//! Who is a part of Raft, who votes, and who can be done without.

use super::Raft;
use crate::world::World;
use blixard::engine::state::{Command, NodeId, NodeRole, RaftChange, RaftId, RaftMembers, RaftStep};

impl Raft {
    /// Can it lose its store? All other voters have theirs, and are a majority.
    pub fn can_spare(&self, node: usize) -> bool {
        let others = || self.members.iter().enumerate().filter(|(other, member)| *other != node && member.votes);
        let intact = others().filter(|(_, member)| !(member.dead || member.store_lost || member.doomed)).count();
        self.leader.is_some_and(|leader| leader != node)
            && intact == others().count()
            && (!self.members[node].votes || 2 * intact > self.voters())
    }

    /// How many vote.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.votes).count()
    }

    /// One of the members, by a number that counts on.
    pub fn nth_member(&self, index: usize) -> Option<usize> {
        let joined: Vec<usize> = (0..self.members.len()).filter(|node| self.members[*node].joined).collect();
        joined.get(index.checked_rem(joined.len())?).copied()
    }

    /// How long something is on its way from one to the other and back, in milliseconds; None: it is not answered.
    pub fn round_trip_ms(&self, world: &World, from: usize, to: usize) -> Option<u64> {
        let mut random = world.random();
        let responds = self.is_up(to) && self.network.is_connected(from, to);
        // What is lost is sent again, as TCP does.
        let retransmit_ms = if random.percent(self.network.loss_percent) { 200 } else { 0 };
        responds.then(|| retransmit_ms + 2 * random.below(self.network.delay_max_ms + 1))
    }

    /// Whoever leads takes the next step towards what the state wants of Raft, by the rules of a real one. What it has to tell in the log is given.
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
            // Those who would have to agree are not there: who leads is held up until they are, and that is all.
            self.members[node].votes = voted;
            return None;
        }
        if voted != votes {
            world.trace(format_args!("node {} votes: {votes}", node + 1));
        }
        if node == leader && !votes {
            self.leader = None;
        }
        None
    }

    /// Who votes otherwise than the state wants it.
    pub fn membership_mismatch(&self, world: &World) -> Option<String> {
        let reference = world.reference();
        let wanted = |node: usize| {
            let known = reference.state.node(NodeId(node as u64 + 1));
            known.is_some_and(|known| known.role == NodeRole::Voter)
        };
        let differs = |node: &usize| self.members[*node].joined && wanted(*node) != self.members[*node].votes;
        let node = (0..self.members.len()).find(differs)?;
        Some(format!("node {} votes: {}", node + 1, self.members[node].votes))
    }

    /// It is no part of Raft any more.
    pub fn remove(&mut self, node: usize) {
        self.wipe_store(node);
        let member = &mut self.members[node];
        (member.joined, member.votes, member.alive) = (false, false, false);
        if self.leader == Some(node) {
            self.leader = None;
        }
    }

    /// It is a part of Raft from now on, with an empty store.
    pub fn add(&mut self, node: usize, votes: bool) {
        let member = &mut self.members[node];
        (member.joined, member.votes, member.store_lost) = (true, votes, !votes);
    }
}
