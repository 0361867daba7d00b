//! A member that is elsewhere by now. The log has the address by which it was reached, and a new one comes into it only when the member can
//! take part again, for which the others must reach it. So it tells each of them by itself, before its own log is open.

use crate::cluster::member_file::Member;
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{PeerRequest, PeerResponse, call};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// The pause before they are told again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// Where members have said that they are, by their identity in Raft: (what the log had then, where they are).
#[derive(Debug, Default)]
pub(super) struct AddressOverrides(Mutex<BTreeMap<u64, (String, String)>>);

impl AddressOverrides {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (String, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This member says that it is at `address`. What it has said before counts no more.
    pub(super) fn record(&self, raft: u64, logged: &str, address: &str) {
        match logged == address {
            true => self.lock().remove(&raft),
            false => self.lock().insert(raft, (logged.to_owned(), address.to_owned())),
        };
    }

    /// The members of the log as they are to be reached. What the log has learnt since counts.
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

    /// What one of the members of the log is told: the others, as they are to be reached.
    pub(super) fn peers_for(&self, caller: u64, members: Vec<Peer>) -> Vec<Peer> {
        let mut others = self.apply(members);
        others.retain(|peer| peer.raft != caller);
        others
    }
}

/// Tells the others where this node is, again and again: one that has begun anew meanwhile has forgotten it. From them it hears who has come and who
/// has moved while it was away: one of these may lead, and without it the log, which says so too, is never open. Returns when they say that it
/// is no member any more.
pub(super) async fn announce(identity: &Identity, member: &Member, peers: &watch::Sender<Vec<Peer>>) {
    loop {
        let known = peers.borrow().clone();
        match announce_once(identity, member, &known).await {
            AnnounceOutcome::Removed => return,
            AnnounceOutcome::Members(members) => {
                peers.send_if_modified(|peers| merge_peers(peers, members));
            }
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Adds those that are not known, and takes the newer addresses. True: there is something new.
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

/// What the others say.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AnnounceOutcome {
    /// This node is no member any more.
    Removed,
    /// Who the other members are, as far as one has answered.
    Members(Vec<Peer>),
}

/// Tells the others where this node is.
pub(super) async fn announce_once(identity: &Identity, member: &Member, peers: &[Peer]) -> AnnounceOutcome {
    let request = PeerRequest::Moved { raft: member.raft, address: member.address.clone() };
    let responses = peers.iter().map(async |peer| match call(identity, &peer.address, &request).await {
        Ok(PeerResponse::Removed) if confirm_removal(identity, &peer.address, member).await => AnnounceOutcome::Removed,
        Ok(PeerResponse::Noted { peers }) => AnnounceOutcome::Members(peers),
        Ok(_other) => AnnounceOutcome::Members(Vec::new()),
        Err(why) => {
            tracing::debug!(to = %peer.address, %why, "not told where this node is");
            AnnounceOutcome::Members(Vec::new())
        }
    });
    let outcome = join_all(responses).await;
    if outcome.contains(&AnnounceOutcome::Removed) {
        return AnnounceOutcome::Removed;
    }
    AnnounceOutcome::Members(
        outcome
            .into_iter()
            .flat_map(|outcome| if let AnnounceOutcome::Members(members) = outcome { members } else { Vec::new() })
            .collect(),
    )
}

/// Is it, or is this folder older than its node? Whoever says so goes by the identity in Raft, and a node that has begun anew has another one. By the
/// node's number nothing is mistaken.
async fn confirm_removal(identity: &Identity, address: &str, member: &Member) -> bool {
    match call(identity, address, &PeerRequest::NewRaft { node: member.node, was: member.raft }).await {
        Ok(PeerResponse::Removed) => true,
        Ok(_still_member) => {
            tracing::error!(
                "this data folder is an old one: its node has begun anew since. Put back the newer one; or have the node removed, and this machine join again"
            );
            false
        }
        Err(why) => {
            tracing::debug!(to = %address, %why, "not told whether this node is removed");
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
        assert_eq!(overrides.apply(logged()), logged(), "it is forgotten");
        overrides.record(2, "old!1", "new!1");
        assert_eq!(overrides.peers_for(2, logged()), [peer(1, "a!1")]);
        assert_eq!(
            overrides.apply(logged()),
            [peer(1, "a!1"), peer(2, "new!1")],
            "it was answered, and is not forgotten"
        );
        overrides.record(2, "old!1", "wrong!1");
        overrides.record(2, "old!1", "old!1");
        assert_eq!(overrides.apply(logged()), logged(), "it was a mistake");
    }
}
