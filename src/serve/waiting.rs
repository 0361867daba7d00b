//! A node that cannot start without the other members tells its clients whom it waits for.
//!
//! Its sockets and its HTTP port otherwise open only once it has a tree, so it would seem not to run at all.

use super::address_change::Answering;
use super::http::tls_acceptor;
use super::peer_service::{PeerService, WaitText};
use blixard_cluster::member_file::Member;
use blixard_config::Config;
use blixard_ninep::client::STARTING;
use blixard_peers::Peer;
use blixard_text::Dial;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// An ordinary start takes less, and its sockets then appear only when it is ready.
const PATIENCE: Duration = Duration::from_secs(3);

/// Answers clients until it is dropped.
pub(super) async fn explain(config: &Config, peer_service: &PeerService, text: WaitText) -> Infallible {
    tokio::time::sleep(PATIENCE).await;
    blixard_util::info!("{}", text());
    peer_service.explain_wait(text.clone());

    let plain = config.listen.iter().filter(|dial| !matches!(dial, Dial::Tls { .. }));
    let ninep = join_all(plain.map(|dial| blixard_fs_ninep::serve_notice(dial, || text())));
    let http = async {
        let address = config.http.listen?;
        let tls = tls_acceptor(config, address, &peer_service.identity).ok()?;
        Some(blixard_fs_http::serve_notice(address, tls, || text()).await)
    };
    // The start itself reports an address that cannot be used.
    let _unusable = tokio::join!(ninep, http);
    std::future::pending().await
}

/// The text of a node whose log is not open yet.
pub(super) fn for_quorum(member: &Member, answering: &Answering) -> WaitText {
    let (member, answering) = (member.clone(), answering.clone());
    Arc::new(move || describe(&member, &answering.lock()))
}

fn describe(member: &Member, answering: &BTreeSet<u64>) -> String {
    let name = &member.name;
    if member.peers.is_empty() {
        return format!("{STARTING}: {name} is reading its log");
    }
    let mut silent = Vec::new();
    for peer in member.peers.iter().filter(|peer| !answering.contains(&peer.raft)) {
        match member.voters.iter().find(|voter| voter.raft == peer.raft) {
            Some(voter) => silent.push(name_and_address(&voter.name, peer)),
            // An old member file has only the addresses, of all members.
            None if member.voters.is_empty() => silent.push(peer.address.clone()),
            None => {}
        }
    }
    let voters = if member.voters.is_empty() { member.peers.len() + 1 } else { member.voters.len() };
    if 2 * silent.len() < voters {
        return format!(
            "{STARTING}: {name} is catching up with its cluster; if that lasts, check that the other nodes can reach it, \
             and give it --advertise if its address has changed"
        );
    }
    format!("{STARTING}: {}", no_quorum(name, &silent))
}

pub(super) fn name_and_address(name: &str, peer: &Peer) -> String {
    format!("{name} at {}", peer.address)
}

pub(super) fn no_quorum(name: &str, silent_voters: &[String]) -> String {
    format!(
        "{name} has no quorum, and waits for the voters {}; start them, or if they are gone for good, stop the daemon \
         of a remaining voter, and run 'blixard cluster force-quorum' there",
        silent_voters.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_cluster::member_file::Voter;

    #[test]
    fn only_the_silent_voters_of_a_missing_majority_are_named() {
        let mut member = Member::first("lab", "alpha", "").unwrap();
        member.peers = [2, 3, 4].map(|raft| Peer { raft, address: format!("host{raft}!5640") }).into();
        let text = |member: &Member, answering: &[u64]| describe(member, &answering.iter().copied().collect());
        assert!(text(&member, &[4]).contains("voters host2!5640, host3!5640;"));
        member.voters =
            [(1, "alpha"), (2, "beta"), (3, "gamma")].map(|(raft, name)| Voter { raft, name: name.to_owned() }).into();
        assert!(text(&member, &[]).contains("voters beta at host2!5640, gamma at host3!5640;"));
        assert!(text(&member, &[2]).contains("is catching up"));
    }
}
