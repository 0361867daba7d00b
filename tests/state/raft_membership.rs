//! Reconciliation of the Raft configuration with the cluster membership, one step at a time. A node stops once it is no
//! longer a member, so it must lose its vote first.

use crate::cluster::{Cluster, node_up, node_verb, user};
use blixard::engine::state::{
    Command, ENTRY_FORMAT, Entry, EntryId, NodeId, NodeRole, NodeVerb, Principal, RaftChange, RaftId, RaftMembers,
    RaftStep, Reply,
};
use blixard::text::{Code, Refusal};
use blixard::util::clock::HybridTime;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// A cluster state and a Raft configuration whose leader follows that state.
struct Fixture {
    cluster: Cluster,
    raft: RaftMembers,
}

impl Fixture {
    fn new(voters: u64) -> Fixture {
        let mut cluster = Cluster::new();
        let reach =
            Command::NodeReach { address: "alpha!5640".into(), entry_format: ENTRY_FORMAT, release: "0".into() };
        cluster.submit_ok(Principal::Agent, reach);
        let raft = RaftMembers { voters: BTreeSet::from([RaftId(1)]), ..RaftMembers::default() };
        let mut fixture = Fixture { cluster, raft };
        (1..voters).for_each(|_| fixture.join());
        fixture.settle();
        assert_eq!(fixture.raft.voters.len() as u64, voters);
        fixture
    }

    /// Submits a command from this node.
    fn submit_from(&mut self, node: NodeId, by: Principal, command: Command) -> Result<Reply, Refusal> {
        let (boot, n) = self.cluster.state.nodes.last_entry_of(node).unwrap();
        let id = EntryId { node, boot: boot.max(1), n: n + 1 };
        let at = HybridTime::from_millis(self.cluster.now_ms);
        self.cluster.apply(Entry { id, at, by, commands: vec![command] }).map(|mut replies| replies.remove(0))
    }

    /// Submits a command from a node that is still a member.
    fn submit(&mut self, by: Principal, command: Command) -> Result<Reply, Refusal> {
        let node = self.cluster.state.nodes.iter().last().unwrap().id;
        self.submit_from(node, by, command)
    }

    /// Joins a node without bringing it up.
    fn join_without_start(&mut self) -> NodeId {
        let (secret_sha256, expires_ms) = ([1; 32], self.cluster.now_ms + 1_000);
        let invite = Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms };
        self.submit(user("root"), invite).unwrap();
        let name = format!("n{}", self.cluster.log.len());
        let (address, release) = (format!("{name}!5640"), "0".to_owned());
        let join = Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release };
        let Ok(Reply::Created(id)) = self.submit(Principal::Agent, join) else { panic!() };
        NodeId(id)
    }

    fn join(&mut self) {
        let id = self.join_without_start();
        self.submit_from(id, Principal::Agent, node_up("boot-x")).unwrap();
        let raft = self.cluster.state.nodes.get(id).unwrap().raft;
        self.raft.learners.insert(raft);
        self.raft.caught_up.insert(raft);
    }

    /// Performs one step of the leader. Returns false if there is none, or it has to wait.
    fn step(&mut self) -> bool {
        match self.cluster.state.raft_step(&self.raft) {
            None | Some(RaftStep::Retry) => return false,
            Some(RaftStep::Record(command)) => drop(self.submit(Principal::Agent, *command).unwrap()),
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

    fn settle(&mut self) {
        let steps = (0..100).take_while(|_| self.step()).count();
        assert!(steps < 100, "the configuration does not converge");
    }

    fn verb(&mut self, node: u64, verb: NodeVerb) {
        self.submit(user("root"), node_verb(node, verb)).unwrap();
    }

    fn is_member(&self, node: u64) -> bool {
        self.cluster.state.nodes.get(NodeId(node)).is_some()
    }

    /// Whether Raft keeps a majority once the nodes that are no longer members have stopped.
    fn has_majority(&self) -> bool {
        let members =
            self.raft.voters.iter().filter(|raft| self.cluster.state.nodes.by_raft_id(**raft).is_some()).count();
        2 * members > self.raft.voters.len()
    }
}

#[test]
fn two_of_three_nodes_are_removed_after_losing_their_votes() {
    let mut fixture = Fixture::new(3);
    fixture.verb(2, NodeVerb::Remove);
    fixture.verb(1, NodeVerb::Remove);
    assert!(fixture.is_member(1) && fixture.is_member(2), "they are still Raft voters");
    let last = fixture.submit(user("root"), node_verb(3, NodeVerb::Remove)).unwrap_err();
    assert!(last.code == Code::Busy && last.message.contains("the last voter"), "{last:?}");
    fixture.settle();
    assert!(!fixture.is_member(1) && !fixture.is_member(2) && fixture.is_member(3));
    assert_eq!(fixture.raft.voters, BTreeSet::from([RaftId(3)]));
    assert!(fixture.raft.learners.is_empty());
}

#[test]
fn leader_stays_until_the_others_are_voters_again() {
    let mut fixture = Fixture::new(3);
    for node in [2, 3] {
        fixture.verb(node, NodeVerb::Demote);
        fixture.settle();
        fixture.verb(node, NodeVerb::Promote);
        fixture.raft.caught_up.clear();
    }
    assert_eq!(fixture.raft.voters, BTreeSet::from([RaftId(1)]), "the learners have not caught up");
    fixture.verb(1, NodeVerb::Leave);
    fixture.settle();
    assert!(fixture.is_member(1), "it is the only voter");
    fixture.raft.caught_up.extend([RaftId(2), RaftId(3)]);
    fixture.settle();
    assert!(!fixture.is_member(1) && fixture.has_majority());
}

#[test]
fn first_node_stays_until_there_is_another_voter() {
    let mut fixture = Fixture::new(1);
    fixture.join();
    fixture.verb(1, NodeVerb::Remove);
    assert!(fixture.is_member(1), "the leader has not recorded the voters yet");
    fixture.settle();
    assert!(!fixture.is_member(1) && fixture.has_majority());
}

#[test]
fn node_that_never_starts_does_not_stall_cluster_time() {
    let mut fixture = Fixture::new(1);
    fixture.join_without_start();
    for _ in 0..2 {
        fixture.cluster.now_ms += 60_000;
        fixture.submit_from(NodeId(1), Principal::Agent, Command::JobsDue).unwrap();
        assert_eq!(fixture.cluster.state.now().millis(), fixture.cluster.now_ms);
        fixture.cluster.now_ms += 1;
        let step = fixture.cluster.state.raft_step(&fixture.raft);
        if let Some(RaftStep::Record(command)) = step {
            fixture.submit_from(NodeId(1), Principal::Agent, *command).unwrap();
        }
    }
    fixture.submit_from(NodeId(1), user("root"), node_verb(2, NodeVerb::Remove)).unwrap();
    assert!(!fixture.is_member(2), "it never was a Raft voter");
}

#[test]
fn one_fast_clock_cannot_advance_time_during_a_voter_change() {
    let mut fixture = Fixture::new(3);
    fixture.verb(2, NodeVerb::Demote);
    fixture.settle();
    let correct_ms = fixture.cluster.now_ms;
    fixture.cluster.now_ms += 38 * 60_000;
    fixture.submit_from(NodeId(1), Principal::Agent, Command::JobsDue).unwrap();
    fixture.cluster.now_ms = correct_ms;
    fixture.verb(2, NodeVerb::Promote);
    fixture.verb(3, NodeVerb::Demote);
    fixture.settle();
    assert_eq!(fixture.raft.voters, BTreeSet::from([RaftId(1), RaftId(2)]));
    assert!(fixture.cluster.state.now().millis() <= correct_ms);
}

#[test]
fn pending_removal_can_be_cancelled() {
    let mut fixture = Fixture::new(3);
    fixture.verb(2, NodeVerb::Remove);
    assert!(fixture.step(), "its vote is removed");
    fixture.verb(2, NodeVerb::Undrain);
    fixture.settle();
    assert!(fixture.is_member(2) && fixture.raft.voters.len() == 3);
}

#[test]
fn demotion_waits_if_it_would_break_the_majority() {
    let mut fixture = Fixture::new(3);
    fixture.verb(2, NodeVerb::Demote);
    let lease = |counter| Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() };
    fixture.submit_from(NodeId(3), Principal::Agent, lease(1)).unwrap();
    fixture.submit(Principal::Agent, Command::LeaseExpire { node: NodeId(3), counter: 1 }).unwrap();
    assert_eq!(fixture.cluster.state.raft_step(&fixture.raft), Some(RaftStep::Retry));
    fixture.submit_from(NodeId(3), Principal::Agent, lease(2)).unwrap();
    fixture.settle();
    assert_eq!(fixture.raft.voters, BTreeSet::from([RaftId(1), RaftId(3)]));
}

#[test]
fn late_votes_from_an_old_leader_change_nothing() {
    let mut fixture = Fixture::new(3);
    let step = fixture.cluster.state.raft_step(&RaftMembers { voters: [RaftId(1)].into(), ..fixture.raft.clone() });
    let Some(RaftStep::Record(late)) = step else { panic!("{step:?}") };
    fixture.join();
    fixture.settle();
    assert_eq!(fixture.submit(Principal::Agent, Command::clone(&late)), Ok(Reply::Unchanged));
    fixture.verb(2, NodeVerb::Remove);
    assert!(fixture.is_member(2));
    assert_eq!(fixture.submit(user("root"), *late).unwrap_err().code, Code::Denied);
    let (previous_seq, next) = (0, None);
    for voters in [vec![], vec![RaftId(0)], vec![RaftId(99)]] {
        let mut cluster = Cluster::new();
        assert_eq!(
            cluster.submit_err(Principal::Agent, Command::Votes { previous_seq, voters, next }).0,
            Code::Invalid
        );
    }
}

#[test]
fn single_node_logs_no_votes_command() {
    let alone = Fixture::new(1);
    let has_votes = |entry: &Entry| entry.commands.iter().any(|command| matches!(command, Command::Votes { .. }));
    assert!(!alone.cluster.log.iter().any(has_votes));
}

/// An event between two steps of the leader.
#[derive(Debug, Clone)]
enum Action {
    Verb(usize, NodeVerb),
    Join,
    Step,
    /// Sets whether the learners have caught up.
    CaughtUp(bool),
}

fn any_action() -> impl Strategy<Value = Action> {
    let verbs = [NodeVerb::Promote, NodeVerb::Demote, NodeVerb::Remove, NodeVerb::Leave, NodeVerb::Undrain];
    prop_oneof![
        4 => (0_usize..8, proptest::sample::select(verbs.to_vec())).prop_map(|(node, verb)| Action::Verb(node, verb)),
        1 => Just(Action::Join),
        6 => Just(Action::Step),
        1 => any::<bool>().prop_map(Action::CaughtUp),
    ]
}

proptest! {
    /// For any interleaving of verbs and steps, no node stops while it has a vote, and the configuration converges.
    #[test]
    fn no_node_is_removed_while_it_votes(actions in proptest::collection::vec(any_action(), 1..60)) {
        let mut fixture = Fixture::new(3);
        for action in actions {
            match action {
                Action::Step => drop(fixture.step()),
                Action::Join if fixture.cluster.state.nodes.voters().count() < 7 => fixture.join(),
                Action::Join => {}
                Action::CaughtUp(true) => fixture.raft.caught_up = fixture.raft.learners.clone(),
                Action::CaughtUp(false) => fixture.raft.caught_up.clear(),
                Action::Verb(index, verb) => {
                    let ids: Vec<u64> = fixture.cluster.state.nodes.iter().map(|node| node.id.0).collect();
                    let _refused = fixture.submit(user("root"), node_verb(ids[index % ids.len()], verb));
                }
            }
            for raft in &fixture.raft.voters {
                prop_assert!(fixture.cluster.state.nodes.by_raft_id(*raft).is_some(),
                    "{raft:?} left while it had a vote");
            }
        }
        fixture.raft.caught_up = fixture.raft.learners.clone();
        fixture.settle();
        let expected: BTreeSet<RaftId> = fixture.cluster.state.nodes.voters().map(|node| node.raft).collect();
        prop_assert_eq!(&fixture.raft.voters, &expected);
        prop_assert!(fixture.raft.learners.iter().all(|raft| fixture.cluster.state.nodes.by_raft_id(*raft).is_some()));
    }
}
