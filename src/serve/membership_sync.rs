//! Follows who belongs to the cluster: keeps the member file as the state has it, and, on the node that leads Raft,
//! makes Raft as the state wants it: one change at a time.

use super::address_change;
use super::address_change::{AddressOverrides, AnnounceOutcome};
use super::peer_service::peers_of;
use crate::cluster::member_file::Member;
use crate::engine::log::{Log, MemberChange, RaftLog, RaftMembership, Role};
use crate::engine::state::{NodeId, ObjectKind, Principal, RaftChange, RaftId, RaftMembers, RaftStep, State};
use crate::engine::{ChangeWatch, Engine};
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The pause before a change is tried again that could not be made, or whose time has not come: a learner that is still behind.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A node that was removed is told by the log, which it no longer gets when it is out of Raft.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// A node that gets nothing for so long looks whether there is something that it should have got.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// What a node finds out about itself that ends its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeExitReason {
    /// It is no member any more.
    Removed,
    /// It can't go on as it is, and may when it is started anew: there is no room on its disk, or nothing comes from the others.
    Restart,
}

/// What it works with.
#[derive(Clone)]
pub(super) struct MembershipSync {
    pub(super) engine: Engine,
    pub(super) log: Arc<dyn Log>,
    /// None: this machine is a worker, which is no part of Raft.
    pub(super) store: Option<Arc<RaftLog>>,
    pub(super) data_dir: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
    pub(super) address_overrides: Arc<AddressOverrides>,
    /// The entry that last changed which nodes there are.
    pub(super) membership_seq: watch::Sender<u64>,
    /// Where what it finds out about this node is left for who ends it.
    pub(super) exit_reason: Arc<OnceLock<NodeExitReason>>,
}

impl MembershipSync {
    /// Until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) -> Result<(), String> {
        let mut changes = self.engine.coalesced_changes();
        let mut written = Member { formed: true, ..self.member.clone() };
        loop {
            changes.mark_seen();
            let (state, checked_at) = (self.engine.state(), Instant::now());
            let nodes = state.directory(ObjectKind::Node).objects;
            if state.cluster().is_some() && state.node(NodeId(self.member.node)).is_none() {
                return Err(self.record_exit(NodeExitReason::Removed, "this node has been removed from the cluster"));
            }
            let changed = state.directory(ObjectKind::Node).members.seq;
            self.membership_seq.send_if_modified(|known| std::mem::replace(known, changed) != changed);
            self.update_peers(&state, &mut written).await?;
            // Not before: one that has just left had to be told so.
            self.identity.revoked_nodes().set(written.removed.clone());
            let next = self.reconcile(&state).await;
            drop(state);
            loop {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    changed = changes.changed() => changed?,
                    () = tokio::time::sleep(next.unwrap_or_default()), if next.is_some() => break,
                    () = tokio::time::sleep(STALL_TIMEOUT), if !self.log.is_sole_replica() => self.check_stall(&mut changes).await?,
                }
                // Thousands of entries a second are about something else: then it is looked only now and then, for who leads may have changed.
                if self.engine.state().directory(ObjectKind::Node).objects != nodes
                    || checked_at.elapsed() >= RETRY_DELAY
                {
                    break;
                }
            }
        }
    }

    /// One that has left is a peer for a moment more: the record that tells it so is on its way.
    async fn update_peers(&self, state: &State, written: &mut Member) -> Result<(), String> {
        let peers = self.address_overrides.apply(peers_of(state, self.member.node));
        // One that has moved has said so itself, and is known here before the file has it.
        let member = Member { peers: peers.clone(), removed: state.removed_node_ids().collect(), ..written.clone() };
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
        // A worker tells it nothing, and is not to ask it.
        if !gone.is_empty() && self.store.is_some() {
            self.publish(state, &gone);
            tokio::time::sleep(REMOVAL_GRACE).await;
        }
        self.publish(state, &[]);
        Ok(())
    }

    /// Under the lock of those that read it: what a member says of itself in this moment comes before or after, and is not lost.
    fn publish(&self, state: &State, extra: &[Peer]) {
        let logged = peers_of(state, self.member.node);
        self.peers.send_modify(|peers| *peers = [&*self.address_overrides.apply(logged), extra].concat());
    }

    /// One step towards what the state wants of Raft, if one is due and this node leads. Gives when to look for the next one.
    async fn reconcile(&self, state: &State) -> Option<Duration> {
        let store = self.store.as_ref().filter(|store| store.health().role == Role::Leader)?;
        let Some(members) = raft_members(store) else {
            if store.is_in_joint_consensus()
                && let Err(error) = store.change_members(MemberChange::Finish).await
            {
                tracing::warn!(%error, "a change of Raft's membership could not be finished; it is tried again");
            }
            return Some(RETRY_DELAY);
        };
        let is_done = match state.raft_step(&members)? {
            RaftStep::Retry => false,
            RaftStep::Record(command) => self.engine.submit(Principal::Agent, vec![*command]).await.is_ok(),
            RaftStep::Change(change) => self.change(store, &members, change).await,
        };
        // What has come of it is told at once.
        Some(if is_done { Duration::ZERO } else { RETRY_DELAY })
    }

    async fn change(&self, store: &RaftLog, members: &RaftMembers, change: RaftChange) -> bool {
        if let RaftChange::Remove(_) = change {
            // What is removed here may have joined in this moment: look again when everything committed is here.
            let synced = self.engine.sync().await;
            tokio::time::sleep(REMOVAL_GRACE).await;
            if synced.is_err() || self.engine.state().raft_step(members) != Some(RaftStep::Change(change)) {
                return false;
            }
        }
        tracing::info!(?change, "Raft's membership is changed");
        let result = match change {
            RaftChange::Remove(raft) => store.change_members(MemberChange::Remove(raft.0)).await,
            RaftChange::Demote(raft) => store.change_members(MemberChange::Demote(raft.0)).await,
            RaftChange::Promote(raft) => store.change_members(MemberChange::Promote(raft.0)).await,
        };
        if let Err(error) = &result {
            tracing::warn!(?change, %error, "Raft's membership could not be changed; it is tried again");
        }
        result.is_ok()
    }

    /// Nothing has come for a while: is there something that should have?
    async fn check_stall(&self, changes: &mut ChangeWatch) -> Result<(), String> {
        let seen = changes.newest();
        let Ok(newest) = self.log.newest().await else {
            // It may have been removed while it was cut off: then nobody tells it anything any more.
            let peers = self.peers.borrow().clone();
            return match address_change::announce_once(&self.identity, &self.member, &peers).await {
                AnnounceOutcome::Removed => {
                    Err(self.record_exit(NodeExitReason::Removed, "this node has been removed from the cluster"))
                }
                AnnounceOutcome::Members(_) => Ok(()),
            };
        };
        // A worker turns to another member by itself.
        if newest <= seen || self.store.is_none() {
            return Ok(());
        }
        match tokio::time::timeout(STALL_TIMEOUT, changes.changed()).await {
            Ok(_changed) => Ok(()),
            // It is looked again.
            Err(_elapsed) if self.log.is_receiving_snapshot() => Ok(()),
            Err(_elapsed) => {
                let message = format!("the others are at record {newest}, and nothing after {seen} comes here");
                Err(self.record_exit(NodeExitReason::Restart, &message))
            }
        }
    }

    /// Leaves the verdict, and gives the sentence.
    fn record_exit(&self, reason: NodeExitReason, message: &str) -> String {
        let _first = self.exit_reason.set(reason);
        message.to_owned()
    }
}

/// Who is in Raft; None: it can't be told now.
fn raft_members(store: &RaftLog) -> Option<RaftMembers> {
    let RaftMembership { voters, learners, caught_up } = store.membership()?;
    let known = |ids: BTreeSet<u64>| ids.into_iter().map(RaftId).collect();
    Some(RaftMembers { voters: known(voters), learners: known(learners), caught_up: known(caught_up) })
}
