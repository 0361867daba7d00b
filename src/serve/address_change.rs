//! Address changes of members.
//!
//! A member's new address enters the log only once the member participates again, which requires the others to reach
//! it. So it announces the address to each of them directly, before its own log is open.

use blixard_cluster::member_file::Member;
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use blixard_peers::rpc::{PeerRequest, PeerResponse, call};
use blixard_text::Code;
use futures::future::try_join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The Raft ids of the members that have answered this node's last announcement.
pub(super) type Answering = Arc<Mutex<BTreeSet<u64>>>;

/// The delay between announcements.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// The addresses that members have announced: Raft id to (address in the log at the time, announced address).
#[derive(Debug, Default)]
pub(super) struct AddressOverrides(Mutex<BTreeMap<u64, (String, String)>>);

impl AddressOverrides {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (String, String)>> {
        self.0.lock()
    }

    /// Records that the member `raft` is at `address`, replacing any earlier announcement.
    pub(super) fn record(&self, raft: u64, logged: &str, address: &str) {
        match logged == address {
            true => self.lock().remove(&raft),
            false => self.lock().insert(raft, (logged.to_owned(), address.to_owned())),
        };
    }

    /// Applies the announced addresses to the members from the log. An override is dropped once the log's address
    /// changes.
    pub(super) fn apply(&self, mut peers: Vec<Peer>) -> Vec<Peer> {
        let mut overrides = self.lock();
        overrides.retain(|raft, (logged, _)| peers.iter().any(|peer| peer.raft == *raft && peer.address == *logged));
        for peer in &mut peers {
            if let Some((_, address)) = overrides.get(&peer.raft) {
                peer.address.clone_from(address);
            }
        }
        peers
    }

    /// The members except `caller`, with announced addresses applied.
    pub(super) fn peers_for(&self, caller: u64, members: Vec<Peer>) -> Vec<Peer> {
        let mut others = self.apply(members);
        others.retain(|peer| peer.raft != caller);
        others
    }
}

/// Announces this node's address repeatedly, because a peer that restarts forgets it. Returns when a peer rejects this
/// node. `asked` is notified after each round.
///
/// The responses list the members that joined or moved while this node was down. One of them may be the leader, without
/// which the log never opens.
pub(super) async fn announce(
    identity: &Identity,
    member: &Member,
    peers: &watch::Sender<Vec<Peer>>,
    answering: &Answering,
    asked: &Notify,
) -> Rejection {
    loop {
        let known = peers.borrow().clone();
        match announce_once(identity, member, &known, answering).await {
            Ok(members) => peers.send_if_modified(|peers| merge_peers(peers, members)),
            Err(rejection) => return rejection,
        };
        asked.notify_one();
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Adds unknown peers and updates the addresses of known ones. Returns whether anything changed.
fn merge_peers(known: &mut Vec<Peer>, responses: Vec<Peer>) -> bool {
    let before = known.clone();
    for peer in responses {
        match known.iter_mut().find(|existing| existing.raft == peer.raft) {
            Some(existing) => *existing = peer,
            None => known.push(peer),
        }
    }
    *known != before
}

/// Why a peer does not take this node as it is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    Removed,
    /// A forced quorum has replaced the log.
    LogReplaced,
}

/// Announces this node's address to all `peers`, once. Returns the other members, as listed by those that responded.
pub(super) async fn announce_once(
    identity: &Identity,
    member: &Member,
    peers: &[Peer],
    answering: &Answering,
) -> Result<Vec<Peer>, Rejection> {
    // A rejection does not wait for the peers that are down.
    let lists = try_join_all(peers.iter().map(|peer| announce_to(identity, member, peer, answering))).await?;
    Ok(lists.concat())
}

async fn announce_to(
    identity: &Identity,
    member: &Member,
    peer: &Peer,
    answering: &Answering,
) -> Result<Vec<Peer>, Rejection> {
    let request = PeerRequest::Moved { raft: member.raft, address: member.address.clone() };
    let response = call(identity, &peer.address, &request).await;
    // One that is starting too refuses with EAGAIN.
    if response.as_ref().is_err_and(|refusal| matches!(refusal.code, Code::HostDown | Code::TimedOut)) {
        answering.lock().remove(&peer.raft);
    } else {
        answering.lock().insert(peer.raft);
    }
    match response {
        Ok(PeerResponse::Removed) if confirm_removal(identity, &peer.address, member).await => Err(Rejection::Removed),
        Ok(PeerResponse::Rejoin) => Err(Rejection::LogReplaced),
        Ok(PeerResponse::Noted { peers }) => Ok(peers),
        Ok(_other) => Ok(Vec::new()),
        Err(why) => {
            blixard_util::debug!(to = %peer.address, %why, "cannot announce this node's address");
            Ok(Vec::new())
        }
    }
}

/// Confirms a reported removal. The report is based on the Raft id, which also changes when a node rejoins with an
/// empty store, so this data directory may only be a stale copy. The node id is unambiguous.
async fn confirm_removal(identity: &Identity, address: &str, member: &Member) -> bool {
    match call(identity, address, &PeerRequest::NewRaft { node: member.node, was: member.raft }).await {
        Ok(PeerResponse::Removed) => true,
        Ok(_still_member) => {
            blixard_util::error!(
                "this data directory is stale: its node has since rejoined with an empty store; restore the newer \
                 directory, or remove the node and join this host again"
            );
            false
        }
        Err(why) => {
            blixard_util::debug!(to = %address, %why, "cannot confirm whether this node was removed");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(raft: u64, address: &str) -> Peer {
        Peer { raft, address: address.to_owned() }
    }

    #[test]
    fn merging_adds_new_peers_and_updates_addresses() {
        let mut known = vec![peer(1, "a!1"), peer(2, "b!1")];
        assert!(merge_peers(&mut known, vec![peer(2, "new!1"), peer(4, "d!1")]));
        assert_eq!(known, [peer(1, "a!1"), peer(2, "new!1"), peer(4, "d!1")]);
        assert!(!merge_peers(&mut known, vec![peer(4, "d!1")]) && !merge_peers(&mut known, Vec::new()));
    }

    #[test]
    fn an_override_lasts_until_the_logged_address_changes() {
        let overrides = AddressOverrides::default();
        overrides.record(2, "old!1", "new!1");
        let logged = || vec![peer(1, "a!1"), peer(2, "old!1")];
        for _ in 0..2 {
            assert_eq!(overrides.apply(logged()), [peer(1, "a!1"), peer(2, "new!1")]);
        }
        assert_eq!(overrides.apply(vec![peer(2, "newer!1")]), [peer(2, "newer!1")]);
        assert_eq!(overrides.apply(logged()), logged(), "the override was dropped");
        overrides.record(2, "old!1", "new!1");
        assert_eq!(overrides.peers_for(2, logged()), [peer(1, "a!1")]);
        assert_eq!(overrides.apply(logged()), [peer(1, "a!1"), peer(2, "new!1")], "the override survives a response");
        overrides.record(2, "old!1", "wrong!1");
        overrides.record(2, "old!1", "old!1");
        assert_eq!(overrides.apply(logged()), logged(), "the announcement was withdrawn");
    }
}
