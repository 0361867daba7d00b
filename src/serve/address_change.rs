//! A member that is elsewhere by now. The log has the address by which it was reached, and a new one comes into it only when the member can
//! take part again, for which the others must reach it. So it tells each of them by itself, before its own log is open.

use crate::cluster::member_file::Member;
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{Answer, Question, ask};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// The pause before they are told again.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Where members have said that they are, by their identity in Raft: (what the log had then, where they are).
#[derive(Debug, Default)]
pub(super) struct Moved(Mutex<BTreeMap<u64, (String, String)>>);

impl Moved {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (String, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This member says that it is at `address`. What it has said before counts no more.
    pub(super) fn note(&self, raft: u64, logged: &str, address: &str) {
        match logged == address {
            true => self.lock().remove(&raft),
            false => self.lock().insert(raft, (logged.to_owned(), address.to_owned())),
        };
    }

    /// The members of the log as they are to be reached. What the log has learnt since counts.
    pub(super) fn applied(&self, mut peers: Vec<Peer>) -> Vec<Peer> {
        let mut moved = self.lock();
        moved.retain(|raft, (logged, _)| peers.iter().any(|peer| peer.raft == *raft && peer.address == *logged));
        for peer in &mut peers {
            if let Some((_, address)) = moved.get(&peer.raft) {
                peer.address.clone_from(address);
            }
        }
        peers
    }

    /// What one of the members of the log is told: the others, as they are to be reached.
    pub(super) fn but(&self, asker: u64, members: Vec<Peer>) -> Vec<Peer> {
        let mut others = self.applied(members);
        others.retain(|peer| peer.raft != asker);
        others
    }
}

/// Tells the others where this node is, again and again: one that has begun anew meanwhile has forgotten it. From them it hears who has come and who
/// has moved while it was away: one of these may lead, and without it the log, which says so too, is never open. Returns when they say that it
/// is no member any more.
pub(super) async fn tell(identity: &Identity, member: &Member, peers: &watch::Sender<Vec<Peer>>) {
    loop {
        let known = peers.borrow().clone();
        match tell_once(identity, member, &known).await {
            Heard::Removed => return,
            Heard::Members(members) => {
                peers.send_if_modified(|peers| learn(peers, members));
            }
        }
        tokio::time::sleep(TELL_AGAIN_AFTER).await;
    }
}

/// Adds those that are not known, and takes the newer addresses. True: there is something new.
fn learn(known: &mut Vec<Peer>, told: Vec<Peer>) -> bool {
    let before = known.clone();
    for peer in told {
        match known.iter_mut().find(|one| one.raft == peer.raft) {
            Some(one) => *one = peer,
            None => known.push(peer),
        }
    }
    *known != before
}

/// What the others say.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// This node is no member any more.
    Removed,
    /// Who the other members are, as far as one has answered.
    Members(Vec<Peer>),
}

/// Tells the others where this node is.
pub(super) async fn tell_once(identity: &Identity, member: &Member, peers: &[Peer]) -> Heard {
    let question = Question::Moved { raft: member.raft, address: member.address.clone() };
    let told = peers.iter().map(async |peer| match ask(identity, &peer.address, &question).await {
        Ok(Answer::Removed) if is_removed(identity, &peer.address, member).await => Heard::Removed,
        Ok(Answer::Noted { peers }) => Heard::Members(peers),
        Ok(_other) => Heard::Members(Vec::new()),
        Err(why) => {
            tracing::debug!(to = %peer.address, %why, "not told where this node is");
            Heard::Members(Vec::new())
        }
    });
    let heard = join_all(told).await;
    if heard.contains(&Heard::Removed) {
        return Heard::Removed;
    }
    Heard::Members(
        heard
            .into_iter()
            .flat_map(|heard| if let Heard::Members(members) = heard { members } else { Vec::new() })
            .collect(),
    )
}

/// Is it, or is this folder older than its node? Whoever says so goes by the identity in Raft, and a node that has begun anew has another one. By the
/// node's number nothing is mistaken.
async fn is_removed(identity: &Identity, address: &str, member: &Member) -> bool {
    match ask(identity, address, &Question::NewRaft { node: member.node, was: member.raft }).await {
        Ok(Answer::Removed) => true,
        Ok(_there) => {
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
    fn who_was_away_learns_who_came_and_who_moved() {
        let mut known = vec![peer(1, "a!1"), peer(2, "b!1")];
        assert!(learn(&mut known, vec![peer(2, "new!1"), peer(4, "d!1")]));
        assert_eq!(known, [peer(1, "a!1"), peer(2, "new!1"), peer(4, "d!1")]);
        assert!(!learn(&mut known, vec![peer(4, "d!1")]) && !learn(&mut known, Vec::new()));
    }

    #[test]
    fn what_a_member_says_counts_until_the_log_has_another_address() {
        let moved = Moved::default();
        moved.note(2, "old!1", "new!1");
        let logged = || vec![peer(1, "a!1"), peer(2, "old!1")];
        for _ in 0..2 {
            assert_eq!(moved.applied(logged()), [peer(1, "a!1"), peer(2, "new!1")]);
        }
        assert_eq!(moved.applied(vec![peer(2, "newer!1")]), [peer(2, "newer!1")]);
        assert_eq!(moved.applied(logged()), logged(), "it is forgotten");
        moved.note(2, "old!1", "new!1");
        assert_eq!(moved.but(2, logged()), [peer(1, "a!1")]);
        assert_eq!(
            moved.applied(logged()),
            [peer(1, "a!1"), peer(2, "new!1")],
            "it was answered, and is not forgotten"
        );
        moved.note(2, "old!1", "wrong!1");
        moved.note(2, "old!1", "old!1");
        assert_eq!(moved.applied(logged()), logged(), "it was a mistake");
    }
}
