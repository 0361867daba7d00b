//! Whom Raft counts and who is a member: the state on one side, Raft on the other, one step at a time, and a node that is no member ends.

use crate::cluster::{Cluster, node_up, node_verb, user};
use blixard::engine::state::{
    By, Command, ENTRY_FORMAT, Entry, EntryId, NodeId, NodeRole, NodeVerb, RaftChange, RaftId, RaftMembers, RaftStep,
    Reply,
};
use blixard::text::{Code, Refusal};
use blixard::util::clock::HybridTime;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// A cluster, and Raft, whose leader does what the state says.
struct Both {
    cluster: Cluster,
    raft: RaftMembers,
}

impl Both {
    /// So many voters.
    fn new(voters: u64) -> Both {
        let mut cluster = Cluster::new();
        let reach =
            Command::NodeReach { address: "alpha!5640".into(), entry_format: ENTRY_FORMAT, release: "0".into() };
        cluster.done(By::Agent, reach);
        let raft = RaftMembers { voters: BTreeSet::from([RaftId(1)]), ..RaftMembers::default() };
        let mut both = Both { cluster, raft };
        (1..voters).for_each(|_| both.join());
        both.rest();
        assert_eq!(both.raft.voters.len() as u64, voters);
        both
    }

    /// An entry of this node.
    fn said_by(&mut self, node: NodeId, by: By, command: Command) -> Result<Reply, Refusal> {
        let (boot, n) = self.cluster.state.last_of(node).unwrap();
        let id = EntryId { node, boot: boot.max(1), n: n + 1 };
        let at = HybridTime::from_millis(self.cluster.now_ms);
        self.cluster.apply(Entry { id, at, by, commands: vec![command] }).map(|mut replies| replies.remove(0))
    }

    /// An entry of one that is a member yet.
    fn one(&mut self, by: By, command: Command) -> Result<Reply, Refusal> {
        let node = self.cluster.state.nodes().last().unwrap().id;
        self.said_by(node, by, command)
    }

    /// One that has joined, and of which nothing was heard yet.
    fn comes(&mut self) -> NodeId {
        let (secret_sha256, expires_ms) = ([1; 32], self.cluster.now_ms + 1_000);
        let invite = Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms };
        self.one(user("root"), invite).unwrap();
        let name = format!("n{}", self.cluster.log.len());
        let (address, release) = (format!("{name}!5640"), "0".to_owned());
        let join = Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release };
        let Ok(Reply::Created(id)) = self.one(By::Agent, join) else { panic!() };
        NodeId(id)
    }

    fn join(&mut self) {
        let id = self.comes();
        self.said_by(id, By::Agent, node_up("boot-x")).unwrap();
        let raft = self.cluster.state.node(id).unwrap().raft;
        self.raft.learners.insert(raft);
        self.raft.near.insert(raft);
    }

    /// One step of the leader. False: there is none, or it must wait.
    fn step(&mut self) -> bool {
        match self.cluster.state.raft_step(&self.raft) {
            None | Some(RaftStep::Later) => return false,
            Some(RaftStep::Tell(command)) => drop(self.one(By::Agent, *command).unwrap()),
            Some(RaftStep::Change(change)) => self.change(change),
        }
        true
    }

    fn change(&mut self, change: RaftChange) {
        let RaftMembers { voters, learners, .. } = &mut self.raft;
        match change {
            RaftChange::Promote(raft) => assert!(learners.remove(&raft) && voters.insert(raft)),
            RaftChange::Demote(raft) => assert!(voters.remove(&raft) && learners.insert(raft)),
            RaftChange::Remove(raft) => assert!(voters.remove(&raft) || learners.remove(&raft)),
        }
        assert!(!self.raft.voters.is_empty());
    }

    fn rest(&mut self) {
        let steps = (0..100).take_while(|_| self.step()).count();
        assert!(steps < 100, "it comes to no rest");
    }

    fn verb(&mut self, node: u64, verb: NodeVerb) {
        self.one(user("root"), node_verb(node, verb)).unwrap();
    }

    fn is_member(&self, node: u64) -> bool {
        self.cluster.state.node(NodeId(node)).is_some()
    }

    /// Nodes that are no members any more have ended: is Raft left with a majority?
    fn has_majority(&self) -> bool {
        let there = self.raft.voters.iter().filter(|raft| self.cluster.state.node_of_raft(**raft).is_some()).count();
        2 * there > self.raft.voters.len()
    }
}

#[test]
fn two_of_three_are_removed_at_once_and_go_when_raft_does_without_them() {
    let mut both = Both::new(3);
    both.verb(2, NodeVerb::Remove);
    both.verb(1, NodeVerb::Remove);
    assert!(both.is_member(1) && both.is_member(2), "Raft counts them still");
    let last = both.one(user("root"), node_verb(3, NodeVerb::Remove)).unwrap_err();
    assert!(last.code == Code::Busy && last.sentence.contains("the last voter"), "{last:?}");
    both.rest();
    assert!(!both.is_member(1) && !both.is_member(2) && both.is_member(3));
    assert_eq!(both.raft.voters, BTreeSet::from([RaftId(3)]));
    assert!(both.raft.learners.is_empty());
}

#[test]
fn who_leads_stays_until_the_others_have_their_votes_back() {
    let mut both = Both::new(3);
    for node in [2, 3] {
        both.verb(node, NodeVerb::Demote);
        both.rest();
        both.verb(node, NodeVerb::Promote);
        both.raft.near.clear();
    }
    assert_eq!(both.raft.voters, BTreeSet::from([RaftId(1)]), "they have not everything yet");
    both.verb(1, NodeVerb::Leave);
    both.rest();
    assert!(both.is_member(1), "nobody else votes");
    both.raft.near.extend([RaftId(2), RaftId(3)]);
    both.rest();
    assert!(!both.is_member(1) && both.has_majority());
}

#[test]
fn the_first_stays_until_raft_has_somebody_else() {
    let mut both = Both::new(1);
    both.join();
    both.verb(1, NodeVerb::Remove);
    assert!(both.is_member(1), "the leader has told nothing yet");
    both.rest();
    assert!(!both.is_member(1) && both.has_majority());
}

#[test]
fn who_has_joined_and_never_comes_up_does_not_stop_the_clusters_time() {
    let mut both = Both::new(1);
    both.comes();
    for _ in 0..2 {
        both.cluster.now_ms += 60_000;
        both.said_by(NodeId(1), By::Agent, Command::JobsDue).unwrap();
        assert_eq!(both.cluster.state.now().millis(), both.cluster.now_ms);
        both.cluster.now_ms += 1;
        let told = both.cluster.state.raft_step(&both.raft);
        if let Some(RaftStep::Tell(command)) = told {
            both.said_by(NodeId(1), By::Agent, *command).unwrap();
        }
    }
    both.said_by(NodeId(1), user("root"), node_verb(2, NodeVerb::Remove)).unwrap();
    assert!(!both.is_member(2), "Raft has never counted it");
}

#[test]
fn one_fast_clock_does_not_move_the_clusters_time_while_votes_change_hands() {
    let mut both = Both::new(3);
    both.verb(2, NodeVerb::Demote);
    both.rest();
    let right_ms = both.cluster.now_ms;
    both.cluster.now_ms += 38 * 60_000;
    both.said_by(NodeId(1), By::Agent, Command::JobsDue).unwrap();
    both.cluster.now_ms = right_ms;
    both.verb(2, NodeVerb::Promote);
    both.verb(3, NodeVerb::Demote);
    both.rest();
    assert_eq!(both.raft.voters, BTreeSet::from([RaftId(1), RaftId(2)]));
    assert!(both.cluster.state.now().millis() <= right_ms);
}

#[test]
fn a_removal_can_be_taken_back_until_then() {
    let mut both = Both::new(3);
    both.verb(2, NodeVerb::Remove);
    assert!(both.step(), "its vote is taken");
    both.verb(2, NodeVerb::Undrain);
    both.rest();
    assert!(both.is_member(2) && both.raft.voters.len() == 3);
}

#[test]
fn nobody_loses_a_vote_without_whom_there_would_be_no_majority() {
    let mut both = Both::new(3);
    both.verb(2, NodeVerb::Demote);
    let lease = |counter| Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() };
    both.said_by(NodeId(3), By::Agent, lease(1)).unwrap();
    both.one(By::Agent, Command::LeaseExpire { node: NodeId(3), counter: 1 }).unwrap();
    assert_eq!(both.cluster.state.raft_step(&both.raft), Some(RaftStep::Later));
    both.said_by(NodeId(3), By::Agent, lease(2)).unwrap();
    both.rest();
    assert_eq!(both.raft.voters, BTreeSet::from([RaftId(1), RaftId(3)]));
}

#[test]
fn what_an_older_leader_tells_late_changes_nothing() {
    let mut both = Both::new(3);
    let told = both.cluster.state.raft_step(&RaftMembers { voters: [RaftId(1)].into(), ..both.raft.clone() });
    let Some(RaftStep::Tell(late)) = told else { panic!("{told:?}") };
    both.join();
    both.rest();
    assert_eq!(both.one(By::Agent, Command::clone(&late)), Ok(Reply::Unchanged));
    both.verb(2, NodeVerb::Remove);
    assert!(both.is_member(2));
    assert_eq!(both.one(user("root"), *late).unwrap_err().code, Code::Denied);
    let (was, next) = (0, None);
    for voters in [vec![], vec![RaftId(0)], vec![RaftId(99)]] {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.refused(By::Agent, Command::Votes { was, voters, next }).0, Code::Invalid);
    }
}

#[test]
fn a_node_alone_is_told_nothing() {
    let alone = Both::new(1);
    let is_told = |entry: &Entry| entry.commands.iter().any(|command| matches!(command, Command::Votes { .. }));
    assert!(!alone.cluster.log.iter().any(is_told));
}

/// What may come between two steps of the leader.
#[derive(Debug, Clone)]
enum Does {
    Verb(usize, NodeVerb),
    Join,
    Step,
    /// Learners have everything, or have not.
    Near(bool),
}

fn does() -> impl Strategy<Value = Does> {
    let verbs = [NodeVerb::Promote, NodeVerb::Demote, NodeVerb::Remove, NodeVerb::Leave, NodeVerb::Undrain];
    prop_oneof![
        4 => (0_usize..8, proptest::sample::select(verbs.to_vec())).prop_map(|(node, verb)| Does::Verb(node, verb)),
        1 => Just(Does::Join),
        6 => Just(Does::Step),
        1 => any::<bool>().prop_map(Does::Near),
    ]
}

proptest! {
    /// Whatever is asked for between whichever steps: who ends has no vote, and all comes to rest.
    #[test]
    fn no_node_goes_with_a_vote(all in proptest::collection::vec(does(), 1..60)) {
        let mut both = Both::new(3);
        for one in all {
            match one {
                Does::Step => drop(both.step()),
                Does::Join if both.cluster.state.voters().count() < 7 => both.join(),
                Does::Join => {}
                Does::Near(true) => both.raft.near = both.raft.learners.clone(),
                Does::Near(false) => both.raft.near.clear(),
                Does::Verb(nth, verb) => {
                    let ids: Vec<u64> = both.cluster.state.nodes().map(|node| node.id.0).collect();
                    let _refused = both.one(user("root"), node_verb(ids[nth % ids.len()], verb));
                }
            }
            for raft in &both.raft.voters {
                prop_assert!(both.cluster.state.node_of_raft(*raft).is_some(), "{raft:?} has gone with its vote");
            }
        }
        both.raft.near = both.raft.learners.clone();
        both.rest();
        let wanted: BTreeSet<RaftId> = both.cluster.state.voters().map(|node| node.raft).collect();
        prop_assert_eq!(&both.raft.voters, &wanted);
        prop_assert!(both.raft.learners.iter().all(|raft| both.cluster.state.node_of_raft(*raft).is_some()));
    }
}
