//! Raft membership: its current status, and the changes that the leader makes.
//!
//! A Raft id is never reused. A node that rejoins with an empty store gets a new id, because the old one may have cast
//! votes and acknowledged entries that the new store lacks.

use super::network::RaftRpcHandler;
use super::state_machine::RaftSequencer;
use super::types::RaftTypes;
use super::{ELECTION_TIMEOUT_HEARTBEATS, errors};
use crate::{AppendError, Health, Role};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Instant, Raft, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a membership change may take: a commit, plus the time for followers to catch up.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// After this many heartbeats (two maximum election timeouts) without contact, quorum counts as lost. Contact means an
/// acknowledgement from a majority on the leader, and a message from the leader on other nodes.
const QUORUM_TIMEOUT_HEARTBEATS: u32 = 2 * ELECTION_TIMEOUT_HEARTBEATS.1;
/// A learner that lags by at most this many entries may be promoted.
const CAUGHT_UP_LAG_MAX: u64 = 1_000;

/// The Raft membership as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftMembership {
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// The learners that have nearly caught up. Only the leader knows them.
    pub caught_up: BTreeSet<u64>,
}

/// A copy of openraft's current metrics.
pub(super) fn metrics(raft: &Raft<RaftTypes, RaftSequencer>) -> RaftMetrics<RaftTypes> {
    raft.metrics().borrow_watched().clone()
}

pub(super) fn health(metrics: &RaftMetrics<RaftTypes>, heartbeat: Duration, rpc_handler: &RaftRpcHandler) -> Health {
    let role = match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower => Role::Follower,
        ServerState::Learner | ServerState::Shutdown => Role::Learner,
    };
    let acked = || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= heartbeat * QUORUM_TIMEOUT_HEARTBEATS);
    let quorum = match role {
        // Learners do not count towards the quorum.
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
        // During joint consensus, report the old voter set. The change is complete only when the new set alone is
        // committed.
        voters: metrics.committed_membership_config.membership().get_joint_config().first().map_or(0, BTreeSet::len),
        lag: metrics.last_log_index.unwrap_or(0).saturating_sub(applied),
        fatal_error: metrics.running_state.as_ref().err().map(ToString::to_string),
    }
}

/// Whether this Raft id is a voter or a learner.
pub(super) fn is_raft_member(metrics: &RaftMetrics<RaftTypes>, raft: u64) -> bool {
    metrics.membership_config.nodes().any(|(id, ())| *id == raft)
}

/// Like [`is_raft_member`], once the entry that added it is committed. Until then, a new leader may discard that entry.
pub(super) fn has_joined(metrics: &RaftMetrics<RaftTypes>, raft: u64) -> bool {
    let is_committed = metrics.committed_membership_config.nodes().any(|(id, ())| *id == raft);
    is_raft_member(metrics, raft) && is_committed
}

/// Whether there is exactly one member.
pub(super) fn has_single_member(metrics: &RaftMetrics<RaftTypes>) -> bool {
    metrics.membership_config.nodes().count() == 1
}

/// Whether a joint configuration is committed and not yet left. Commits then need a majority of both the old and the
/// new voters.
pub(super) fn is_in_joint_consensus(metrics: &RaftMetrics<RaftTypes>) -> bool {
    let (members, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
    members == committed && members.membership().get_joint_config().len() > 1
}

/// The membership. None while a change is in progress.
pub(super) fn membership(metrics: &RaftMetrics<RaftTypes>) -> Option<RaftMembership> {
    if metrics.membership_config != metrics.committed_membership_config || is_in_joint_consensus(metrics) {
        return None;
    }
    let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    let learners: BTreeSet<u64> = metrics.membership_config.membership().non_write_voter_ids().collect();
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
    /// Adds a learner.
    Add(u64),
    /// Makes a learner a voter.
    Promote(u64),
    /// Makes a voter a learner.
    Demote(u64),
    /// Removes a voter or a learner.
    Remove(u64),
    /// Leaves joint consensus, after a leader of an earlier release stopped in the middle of a change. openraft now
    /// changes a single voter in one entry.
    Finish,
}

/// Changes the membership. This node must be the leader.
pub(super) async fn change(raft: &Raft<RaftTypes, RaftSequencer>, change: MemberChange) -> Result<(), AppendError> {
    let current = metrics(raft);
    // A leader that has removed itself leads for a moment longer, and openraft would still accept its changes.
    if !is_raft_member(&current, current.id) {
        return Err(AppendError::NotDone("this node is no longer a member".to_owned()));
    }
    let is_voter = |id| current.membership_config.voter_ids().any(|voter| voter == id);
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
        Err(_elapsed) => Err(AppendError::Unknown(format!("no response within {} s", CHANGE_TIMEOUT.as_secs()))),
    }
}
