//! Who is in Raft: how it is, and the changes of it that its leader makes.
//!
//! An identity in Raft is used once: a node that begins with a fresh store gets a new one, because the old one may have voted
//! for what the fresh store has not.

use super::network::RaftRpcHandler;
use super::state_machine::RaftSequencer;
use super::types::RaftTypes;
use super::{ELECTION_TIMEOUT_HEARTBEATS, errors};
use crate::engine::log::{AppendError, Health, Role};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Instant, Raft, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a change of the membership may take: two commits, and until the others have what was before.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader that a majority has not answered for so many heartbeats does not know whether it still leads, nor does one who has not heard it: two of
/// the longest elections.
const QUORUM_TIMEOUT_HEARTBEATS: u32 = 2 * ELECTION_TIMEOUT_HEARTBEATS.1;
/// A learner that has all but so many entries is near enough to vote.
const CAUGHT_UP_LAG_MAX: u64 = 1_000;

/// The members as this node knows them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftMembership {
    /// Those with a vote.
    pub voters: BTreeSet<u64>,
    /// Those without.
    pub learners: BTreeSet<u64>,
    /// Learners that have nearly everything; only the leader knows.
    pub caught_up: BTreeSet<u64>,
}

/// Its figures, as they are at this moment.
pub(super) fn metrics(raft: &Raft<RaftTypes, RaftSequencer>) -> RaftMetrics<RaftTypes> {
    raft.metrics().borrow_watched().clone()
}

/// How it is.
pub(super) fn health(metrics: &RaftMetrics<RaftTypes>, heartbeat: Duration, rpc_handler: &RaftRpcHandler) -> Health {
    let role = match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower => Role::Follower,
        ServerState::Learner | ServerState::Shutdown => Role::Learner,
    };
    let acked = || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= heartbeat * QUORUM_TIMEOUT_HEARTBEATS);
    let quorum = match role {
        // Who only learns has no say.
        Role::Leader => metrics.membership_config.voter_ids().count() == 1 || acked(),
        _ => {
            metrics.current_leader.is_some()
                && rpc_handler.had_leader_contact_within(heartbeat * QUORUM_TIMEOUT_HEARTBEATS)
        }
    };
    let applied = metrics.last_applied.as_ref().map_or(0, |last| last.index());
    Health {
        role,
        term: metrics.current_term,
        leader: metrics.current_leader,
        quorum,
        // While they change both the old ones and the new ones must agree: it is done when there are no old ones any more, and a majority knows that.
        voters: metrics.committed_membership_config.membership().get_joint_config().first().map_or(0, BTreeSet::len),
        lag: metrics.last_log_index.unwrap_or(0).saturating_sub(applied),
        fatal_error: metrics.running_state.as_ref().err().map(ToString::to_string),
    }
}

/// Is it a member?
pub(super) fn is_raft_member(metrics: &RaftMetrics<RaftTypes>, raft: u64) -> bool {
    metrics.membership_config.nodes().any(|(id, ())| *id == raft)
}

/// Is there one member alone?
pub(super) fn has_single_member(metrics: &RaftMetrics<RaftTypes>) -> bool {
    metrics.membership_config.nodes().count() == 1
}

/// Has a change of the members been made half-way, and is that committed? Those before and those after must agree then, each.
pub(super) fn is_in_joint_consensus(metrics: &RaftMetrics<RaftTypes>) -> bool {
    let (members, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
    members == committed && members.membership().get_joint_config().len() > 1
}

/// The members; None: a change of them is under way.
pub(super) fn membership(metrics: &RaftMetrics<RaftTypes>) -> Option<RaftMembership> {
    if metrics.membership_config != metrics.committed_membership_config || is_in_joint_consensus(metrics) {
        return None;
    }
    let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    let learners: BTreeSet<u64> = metrics.membership_config.membership().learner_ids().collect();
    let last = metrics.last_log_index.unwrap_or(0);
    let replicated: BTreeMap<u64, u64> = metrics
        .replication
        .iter()
        .flatten()
        .filter_map(|(id, matched)| matched.as_ref().map(|matched| (*id, matched.index())))
        .collect();
    let is_caught_up =
        |id: &u64| replicated.get(id).is_some_and(|index| last.saturating_sub(*index) <= CAUGHT_UP_LAG_MAX);
    let caught_up = learners.iter().copied().filter(is_caught_up).collect();
    Some(RaftMembership { voters, learners, caught_up })
}

/// A change of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    /// It gets the log, and has no vote.
    Add(u64),
    /// A learner gets a vote.
    Promote(u64),
    /// A voter loses its vote and stays.
    Demote(u64),
    /// It is no member any more.
    Remove(u64),
    /// The second half of a change whose leader has ended after the first one.
    Finish,
}

/// Makes a change: this node must be the leader.
pub(super) async fn change(raft: &Raft<RaftTypes, RaftSequencer>, change: MemberChange) -> Result<(), AppendError> {
    let is_voter = |id| metrics(raft).membership_config.voter_ids().any(|voter| voter == id);
    let (members, retain) = match change {
        MemberChange::Add(id) => (ChangeMembers::AddNodes([(id, ())].into()), true),
        MemberChange::Promote(id) => (ChangeMembers::AddVoterIds([id].into()), true),
        MemberChange::Finish => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
        MemberChange::Demote(id) => (ChangeMembers::RemoveVoters([id].into()), true),
        MemberChange::Remove(id) if is_voter(id) => (ChangeMembers::RemoveVoters([id].into()), false),
        MemberChange::Remove(id) => (ChangeMembers::RemoveNodes([id].into()), false),
    };
    match tokio::time::timeout(CHANGE_TIMEOUT, raft.change_membership(members, retain)).await {
        Ok(changed) => changed.map(drop).map_err(errors::from_write_error),
        Err(_elapsed) => Err(AppendError::Unknown(format!("no answer within {} s", CHANGE_TIMEOUT.as_secs()))),
    }
}
