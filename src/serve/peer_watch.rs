//! Asks the members that have fallen silent whether they still count this node.
//!
//! No member sends anything to a node that was removed or dropped while it was cut off, and dropped voters may even
//! have a quorum of their own. The same questions show which voters a node without a quorum is waiting for.

use super::address_change::{ANNOUNCE_INTERVAL, Answering, Rejection, announce_once};
use super::error::NodeExitReason;
use super::{rejoin, waiting};
use blixard_cluster::member_file::Member;
use blixard_engine::Engine;
use blixard_engine_state::{NodeId, NodeRole, RaftId, State};
use blixard_fs::Outage;
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Longer than the pause between two renewals of a default lease, and well before its expiry starts a failover.
const SILENCE: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub(super) struct PeerWatch {
    pub(super) engine: Engine,
    pub(super) data_dir: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
    pub(super) outage: watch::Sender<Option<Outage>>,
    pub(super) exit_reason: Arc<OnceLock<NodeExitReason>>,
}

/// The last lease renewal of each voter, and when this node first saw it.
type Renewals = BTreeMap<NodeId, (u64, Instant)>;

impl PeerWatch {
    /// Fails when this node has to end.
    pub(super) async fn run(self) -> Result<(), String> {
        let mut renewals = Renewals::new();
        let mut peers = self.peers.subscribe();
        loop {
            // Silence raises no event.
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            let mut asked = peers.wait_for(|peers| !peers.is_empty()).await.map_err(|error| error.to_string())?.clone();
            let has_quorum = self.engine.health().quorum;
            if has_quorum {
                let silent = self.silent_members(&mut renewals);
                asked.retain(|peer| silent.contains(&RaftId(peer.raft)));
            }
            let answering = Answering::default();
            if let Err(rejection) = announce_once(&self.identity, &self.member, &asked, &answering).await {
                return Err(self.end_node(&rejection));
            }
            let outage = (!has_quorum).then(|| self.outage(&self.engine.state(), &asked, &answering.lock()));
            self.outage.send_replace(outage.flatten());
        }
    }

    /// Empty unless this node is a voter, so that a thousand workers do not all dial a dead one.
    fn silent_members(&self, renewals: &mut Renewals) -> BTreeSet<RaftId> {
        let state = self.engine.state();
        let mut silent = BTreeSet::new();
        if state.nodes.get(NodeId(self.member.node)).is_none_or(|own| own.role != NodeRole::Voter) {
            return silent;
        }
        renewals.retain(|id, _| state.nodes.contains(*id));
        // A learner that was a voter once can force a quorum too.
        for member in state.nodes.iter().filter(|node| node.role != NodeRole::Worker) {
            let newest = (member.lease.counter, Instant::now());
            let known = renewals.entry(member.id).or_insert(newest);
            if known.0 != newest.0 {
                *known = newest;
            }
            if known.1.elapsed() >= SILENCE {
                silent.insert(member.raft);
            }
        }
        silent
    }

    /// None if every voter answers.
    fn outage(&self, state: &State, asked: &[Peer], answering: &BTreeSet<u64>) -> Option<Outage> {
        let (mut silent, mut voters) = (BTreeSet::new(), Vec::new());
        for peer in asked.iter().filter(|peer| !answering.contains(&peer.raft)) {
            let Some(node) = state.nodes.by_raft_id(RaftId(peer.raft)) else { continue };
            silent.insert(node.id);
            if node.role == NodeRole::Voter {
                voters.push(waiting::name_and_address(&node.name, peer));
            }
        }
        (!voters.is_empty()).then(|| Outage { silent, reason: waiting::no_quorum(&self.member.name, &voters) })
    }

    /// Records how the node ends, and returns the message.
    fn end_node(&self, rejection: &Rejection) -> String {
        let (reason, message) = match rejection {
            Rejection::Removed => (NodeExitReason::Removed, "this node has been removed from the cluster".to_owned()),
            Rejection::LogReplaced => {
                (NodeExitReason::Restart, rejoin::abandon_replaced_store(&self.data_dir).to_string())
            }
        };
        let _first = self.exit_reason.set(reason);
        message
    }
}
