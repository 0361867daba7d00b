//! Membership synchronization: keeps the member file in step with the state and, on the leader, reconciles Raft's
//! membership with the state, one change at a time.

use super::address_change::AddressOverrides;
use super::archive_transfer::ArchiveClient;
use super::error::NodeExitReason;
use super::peer_service::peers_of;
use blixard_cluster::member_file::{Member, Voter};
use blixard_engine::{ChangeWatch, Engine};
use blixard_engine_log::{Log, MemberChange, RaftLog, RaftMembership, Role};
use blixard_engine_state::{NodeId, ObjectKind, Principal, RaftChange, RaftId, RaftMembers, RaftStep, State};
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The delay before retrying a change that failed or is not yet possible, such as promoting a learner that is still
/// behind.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time for a removed node to learn of its removal from the log, which it stops receiving once it is out of Raft.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// After this long without an entry, a node checks whether it has missed any.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The membership synchronization task.
#[derive(Clone)]
pub(super) struct MembershipSync {
    pub(super) engine: Engine,
    pub(super) log: Arc<dyn Log>,
    /// None on a worker, which is not a Raft member.
    pub(super) store: Option<Arc<RaftLog>>,
    pub(super) data_dir: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
    pub(super) archives: Arc<ArchiveClient>,
    pub(super) address_overrides: Arc<AddressOverrides>,
    /// The sequence number of the entry that last added or removed a node.
    pub(super) membership_seq: watch::Sender<u64>,
    /// Records why this task ended the node, for the shutdown path.
    pub(super) exit_reason: Arc<OnceLock<NodeExitReason>>,
}

impl MembershipSync {
    /// Runs until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) -> Result<(), String> {
        let mut changes = self.engine.coalesced_changes();
        let mut written = Member { formed: true, ..self.member.clone() };
        loop {
            changes.mark_seen();
            let (state, checked_at) = (self.engine.state(), Instant::now());
            let nodes = state.directory(ObjectKind::Node).objects;
            if state.cluster().is_some() && state.nodes.get(NodeId(self.member.node)).is_none() {
                return Err(self.record_exit(NodeExitReason::Removed, "this node has been removed from the cluster"));
            }
            let changed = state.directory(ObjectKind::Node).members.seq;
            self.membership_seq.send_if_modified(|known| std::mem::replace(known, changed) != changed);
            self.update_peers(&state, &mut written).await?;
            // Revoke only now, after a removed node has had time to learn of its removal.
            self.identity.revoked_nodes().set(written.removed.clone());
            let next = self.reconcile(&state).await;
            drop(state);
            loop {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    changed = changes.changed() => changed?,
                    () = tokio::time::sleep(next.unwrap_or_default()), if next.is_some() => break,
                    () = tokio::time::sleep(STALL_TIMEOUT), if !self.log.is_sole_replica() => {
                        self.check_stall(&mut changes).await?;
                    }
                }
                // Thousands of unrelated entries may arrive per second. Without a change to the nodes, reconcile only
                // periodically, in case the leader has changed.
                if self.engine.state().directory(ObjectKind::Node).objects != nodes
                    || checked_at.elapsed() >= RETRY_DELAY
                {
                    break;
                }
            }
        }
    }

    /// Updates the member file and the peer list. A removed member stays a peer briefly, so that it receives the record
    /// of its removal.
    async fn update_peers(&self, state: &State, written: &mut Member) -> Result<(), String> {
        let peers = self.address_overrides.apply(peers_of(state, self.member.node));
        // This includes addresses that members announced directly, which are known before the file has them.
        let voters = state.nodes.voters().map(|node| Voter { raft: node.raft.0, name: node.name.clone() }).collect();
        let removed = state.nodes.removed_ids().collect();
        let member = Member { peers: peers.clone(), voters, removed, ..written.clone() };
        if *written != member {
            member.write(&self.data_dir).map_err(|error| error.to_string())?;
            *written = member;
        }
        if *self.peers.borrow() == peers {
            return Ok(());
        }
        let known = self.peers.borrow().clone();
        let has_left = |old: &Peer| peers.iter().all(|peer| peer.address != old.address);
        let gone: Vec<Peer> = known.into_iter().filter(has_left).collect();
        // A worker skips the delay: it sends the removed member nothing, and must not send it requests.
        if !gone.is_empty() && self.store.is_some() {
            self.publish(state, &gone);
            tokio::time::sleep(REMOVAL_GRACE).await;
        }
        self.publish(state, &[]);
        Ok(())
    }

    /// Computes the peer list under the channel's lock, so that a concurrent address announcement is not lost.
    fn publish(&self, state: &State, extra: &[Peer]) {
        let logged = peers_of(state, self.member.node);
        self.peers.send_modify(|peers| *peers = [&*self.address_overrides.apply(logged), extra].concat());
    }

    /// On the leader, takes one step towards the Raft membership that the state requires. Returns the delay before the
    /// next step, if one may be needed.
    async fn reconcile(&self, state: &State) -> Option<Duration> {
        let store = self.store.as_ref().filter(|store| store.health().role == Role::Leader)?;
        let Some(members) = raft_members(store) else {
            if store.is_in_joint_consensus()
                && let Err(error) = store.change_members(MemberChange::Finish).await
            {
                blixard_util::warn!(%error, "cannot finish a Raft membership change; retrying");
            }
            return Some(RETRY_DELAY);
        };
        let is_done = match state.raft_step(&members)? {
            RaftStep::Retry => false,
            RaftStep::Record(command) => self.engine.submit(Principal::Agent, vec![*command]).await.is_ok(),
            RaftStep::Change(change) => self.change(store, &members, change).await,
        };
        // After a successful step, record its result at once.
        Some(if is_done { Duration::ZERO } else { RETRY_DELAY })
    }

    async fn change(&self, store: &RaftLog, members: &RaftMembers, change: RaftChange) -> bool {
        if let RaftChange::Remove(_) = change {
            // The member may have only just joined. Check again after applying everything that is committed.
            let synced = self.engine.sync().await;
            tokio::time::sleep(REMOVAL_GRACE).await;
            if synced.is_err() || self.engine.state().raft_step(members) != Some(RaftStep::Change(change)) {
                return false;
            }
        }
        if !self.keeps_archive(members, change).await {
            blixard_util::warn!(?change, "the Raft membership change waits until the history database has been copied");
            return false;
        }
        blixard_util::info!(?change, "changing the Raft membership");
        let result = match change {
            RaftChange::Remove(raft) => store.change_members(MemberChange::Remove(raft.0)).await,
            RaftChange::Demote(raft) => store.change_members(MemberChange::Demote(raft.0)).await,
            RaftChange::Promote(raft) => store.change_members(MemberChange::Promote(raft.0)).await,
        };
        if let Err(error) = &result {
            blixard_util::warn!(?change, %error, "cannot change the Raft membership; retrying");
        }
        result.is_ok()
    }

    /// Whether the voters still have the history database after this change. A member that has caught up had it then,
    /// but may have lost it since. A node that is removed from Raft has left the cluster, and can supply nothing.
    async fn keeps_archive(&self, members: &RaftMembers, change: RaftChange) -> bool {
        match change {
            RaftChange::Promote(learner) => self.has_archive(learner).await,
            RaftChange::Demote(voter) => {
                let others = members.voters.iter().filter(|other| **other != voter);
                join_all(others.map(|other| self.has_archive(*other))).await.contains(&true)
            }
            RaftChange::Remove(_) => true,
        }
    }

    async fn has_archive(&self, member: RaftId) -> bool {
        match member.0 == self.member.raft {
            true => self.engine.archive().is_some_and(|archive| archive.status().condition.fault().is_none()),
            false => self.archives.is_usable_on(member.0).await,
        }
    }

    /// After a period without entries, checks whether this node is stuck.
    async fn check_stall(&self, changes: &mut ChangeWatch) -> Result<(), String> {
        let seen = changes.newest();
        // Without a quorum, `PeerWatch` finds out why.
        let Ok(newest) = self.log.newest().await else { return Ok(()) };
        // A worker switches to another member by itself.
        if newest <= seen || self.store.is_none() {
            return Ok(());
        }
        match tokio::time::timeout(STALL_TIMEOUT, changes.changed()).await {
            Ok(_changed) => Ok(()),
            // The log is still receiving data, so check again later.
            Err(_elapsed) if self.log.is_receiving_snapshot() => Ok(()),
            Err(_elapsed) => {
                let message = format!(
                    "the other members are at record {newest}, but this node has received nothing after {seen}"
                );
                Err(self.record_exit(NodeExitReason::Restart, &message))
            }
        }
    }

    /// Records the exit reason and returns the message.
    fn record_exit(&self, reason: NodeExitReason, message: &str) -> String {
        let _first = self.exit_reason.set(reason);
        message.to_owned()
    }
}

/// Raft's current membership, or None if it cannot be determined now.
fn raft_members(store: &RaftLog) -> Option<RaftMembers> {
    let RaftMembership { voters, learners, caught_up } = store.membership()?;
    let known = |ids: BTreeSet<u64>| ids.into_iter().map(RaftId).collect();
    Some(RaftMembers { voters: known(voters), learners: known(learners), caught_up: known(caught_up) })
}
