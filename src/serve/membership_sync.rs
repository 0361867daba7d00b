//! Follows who belongs to the cluster: keeps the member file as the state has it, and, on the node that leads Raft,
//! makes Raft as the state wants it: one change at a time.

use super::address_change;
use super::address_change::{Heard, Moved};
use super::peer_service::peers_of;
use crate::cluster::member_file::Member;
use crate::engine::log::{Log, MemberChange, RaftLog, Role, Voters};
use crate::engine::state::{By, Kind, NodeId, RaftChange, RaftId, RaftMembers, RaftStep, State};
use crate::engine::{Changes, Engine};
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
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// A node that was removed is told by the log, which it no longer gets when it is out of Raft.
const HEARS_WITHIN: Duration = Duration::from_secs(1);
/// A node that gets nothing for so long looks whether there is something that it should have got.
const SILENCE: Duration = Duration::from_secs(15);

/// What a node finds out about itself that ends its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is no member any more.
    Removed,
    /// It can't go on as it is, and may when it is started anew: there is no room on its disk, or nothing comes from the others.
    Again,
}

/// What it works with.
#[derive(Clone)]
pub(super) struct Follower {
    pub(super) engine: Engine,
    pub(super) log: Arc<dyn Log>,
    /// None: this machine is a worker, which is no part of Raft.
    pub(super) store: Option<Arc<RaftLog>>,
    pub(super) data: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
    pub(super) moved: Arc<Moved>,
    /// The entry that last changed which nodes there are.
    pub(super) nodes: watch::Sender<u64>,
    /// Where what it finds out about this node is left for who ends it.
    pub(super) verdict: Arc<OnceLock<Verdict>>,
}

impl Follower {
    /// Until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) -> Result<(), String> {
        let mut changes = self.engine.gathered_changes();
        let mut written = Member { formed: true, ..self.member.clone() };
        loop {
            changes.see();
            let (state, looked) = (self.engine.state(), Instant::now());
            let nodes = state.directory(Kind::Node).objects;
            if state.cluster().is_some() && state.node(NodeId(self.member.node)).is_none() {
                return Err(self.end(Verdict::Removed, "this node has been removed from the cluster"));
            }
            let changed = state.directory(Kind::Node).members.seq;
            self.nodes.send_if_modified(|known| std::mem::replace(known, changed) != changed);
            self.keep_peers(&state, &mut written).await?;
            // Not before: one that has just left had to be told so.
            self.identity.removed().set(written.removed.clone());
            let next = self.reconcile(&state).await;
            drop(state);
            loop {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    changed = changes.changed() => changed?,
                    () = tokio::time::sleep(next.unwrap_or_default()), if next.is_some() => break,
                    () = tokio::time::sleep(SILENCE), if !self.log.alone() => self.look(&mut changes).await?,
                }
                // Thousands of entries a second are about something else: then it is looked only now and then, for who leads may have changed.
                if self.engine.state().directory(Kind::Node).objects != nodes || looked.elapsed() >= AGAIN_AFTER {
                    break;
                }
            }
        }
    }

    /// One that has left is a peer for a moment more: the record that tells it so is on its way.
    async fn keep_peers(&self, state: &State, written: &mut Member) -> Result<(), String> {
        let peers = self.moved.applied(peers_of(state, self.member.node));
        // One that has moved has said so itself, and is known here before the file has it.
        let member = Member { peers: peers.clone(), removed: state.nodes_gone().collect(), ..written.clone() };
        if *written != member {
            member.write(&self.data).map_err(|error| error.to_string())?;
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
            tokio::time::sleep(HEARS_WITHIN).await;
        }
        self.publish(state, &[]);
        Ok(())
    }

    /// Under the lock of those that read it: what a member says of itself in this moment comes before or after, and is not lost.
    fn publish(&self, state: &State, more: &[Peer]) {
        let logged = peers_of(state, self.member.node);
        self.peers.send_modify(|peers| *peers = [&*self.moved.applied(logged), more].concat());
    }

    /// One step towards what the state wants of Raft, if one is due and this node leads. Gives when to look for the next one.
    async fn reconcile(&self, state: &State) -> Option<Duration> {
        let store = self.store.as_ref().filter(|store| store.health().role == Role::Leader)?;
        let Some(members) = members(store) else {
            if store.is_halfway()
                && let Err(error) = store.change_members(MemberChange::Finish).await
            {
                tracing::warn!(%error, "a change of Raft's membership could not be finished; it is tried again");
            }
            return Some(AGAIN_AFTER);
        };
        let is_done = match state.raft_step(&members)? {
            RaftStep::Later => false,
            RaftStep::Tell(command) => self.engine.submit(By::Agent, vec![*command]).await.is_ok(),
            RaftStep::Change(change) => self.change(store, &members, change).await,
        };
        // What has come of it is told at once.
        Some(if is_done { Duration::ZERO } else { AGAIN_AFTER })
    }

    async fn change(&self, store: &RaftLog, members: &RaftMembers, change: RaftChange) -> bool {
        if let RaftChange::Remove(_) = change {
            // What is removed here may have joined in this moment: look again when everything committed is here.
            let newer = self.engine.sync().await;
            tokio::time::sleep(HEARS_WITHIN).await;
            if newer.is_err() || self.engine.state().raft_step(members) != Some(RaftStep::Change(change)) {
                return false;
            }
        }
        tracing::info!(?change, "Raft's membership is changed");
        let made = match change {
            RaftChange::Remove(raft) => store.change_members(MemberChange::Remove(raft.0)).await,
            RaftChange::Demote(raft) => store.change_members(MemberChange::Demote(raft.0)).await,
            RaftChange::Promote(raft) => store.change_members(MemberChange::Promote(raft.0)).await,
        };
        if let Err(error) = &made {
            tracing::warn!(?change, %error, "Raft's membership could not be changed; it is tried again");
        }
        made.is_ok()
    }

    /// Nothing has come for a while: is there something that should have?
    async fn look(&self, changes: &mut Changes) -> Result<(), String> {
        let seen = changes.newest();
        let Ok(newest) = self.log.newest().await else {
            // It may have been removed while it was cut off: then nobody tells it anything any more.
            let peers = self.peers.borrow().clone();
            return match address_change::tell_once(&self.identity, &self.member, &peers).await {
                Heard::Removed => Err(self.end(Verdict::Removed, "this node has been removed from the cluster")),
                Heard::Members(_) => Ok(()),
            };
        };
        // A worker turns to another member by itself.
        if newest <= seen || self.store.is_none() {
            return Ok(());
        }
        match tokio::time::timeout(SILENCE, changes.changed()).await {
            Ok(_came) => Ok(()),
            // It is looked again.
            Err(_silent) if self.log.receives() => Ok(()),
            Err(_silent) => {
                let why = format!("the others are at record {newest}, and nothing after {seen} comes here");
                Err(self.end(Verdict::Again, &why))
            }
        }
    }

    /// Leaves the verdict, and gives the sentence.
    fn end(&self, verdict: Verdict, why: &str) -> String {
        let _first = self.verdict.set(verdict);
        why.to_owned()
    }
}

/// Who is in Raft; None: it can't be told now.
fn members(store: &RaftLog) -> Option<RaftMembers> {
    let Voters { voters, learners, near } = store.voters()?;
    let known = |ids: BTreeSet<u64>| ids.into_iter().map(RaftId).collect();
    Some(RaftMembers { voters: known(voters), learners: known(learners), near: known(near) })
}
