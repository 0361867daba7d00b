//! A node whose store can't go on begins with a fresh one, as another identity in Raft, when the others can do without the old one.
//!
//! That the others can is proved by their answer: the new identity is an entry of the log, committed by a majority that counts the old
//! identity among its members. The old store is set aside and stays there for whoever wants to look.

use super::{ServeError, decommission_node};
use crate::cluster::member_file::Member;
use crate::config::Config;
use crate::engine::log::raft::{LOG_FILE_NAMES, log_exists, store_secret};
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{PeerRequest, PeerResponse, call};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// In the log's folder: the store can't go on, and why.
const MARKER_FILE: &str = "rejoin";
/// What the folder of a store that was set aside begins with; its identity in Raft follows.
const ASIDE_PREFIX: &str = "aside-";
/// So many are kept.
const ASIDE_MAX: usize = 2;
/// The pause before the others are asked again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Notes that the store can't go on.
pub(super) fn mark_store_unusable(data_dir: &Path, reason: &str) -> std::io::Result<()> {
    std::fs::write(data_dir.join("log").join(MARKER_FILE), format!("{reason}\n"))
}

/// Must this node begin anew? Its store was found to be of no use, or is not there although it was.
pub(super) fn is_needed(data_dir: &Path, member: &Member) -> bool {
    let log = data_dir.join("log");
    log.join(MARKER_FILE).exists() || (member.formed && !log_exists(&log))
}

/// Asks the others for a new identity until one of them answers, and sets the old store aside.
pub(super) async fn rejoin(
    config: &Config,
    data_dir: &Path,
    member: &Member,
    identity: &Identity,
) -> Result<Member, ServeError> {
    let was = member.raft;
    if member.peers.is_empty() {
        return Err(ServeError::Failed(format!(
            "the log of node '{}' is lost, and nobody else has one: put back a backup of {}, or move it away and begin a new cluster",
            member.name,
            data_dir.display()
        )));
    }
    let RejoinGrant { raft, peers, secret } = loop {
        if let Some(grant) = request_raft_id((config, data_dir), member, identity, was).await? {
            break grant;
        }
        tracing::warn!(
            "the store of this node can't go on, and no majority of the others answers: waiting for them; if there never will be one again, \
             'blixard restore' makes a new cluster of what a member's data folder has"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let log = data_dir.join("log");
    let aside = set_aside(&log, was).map_err(|error| ServeError::Io("the old store can't be set aside", error))?;
    store_secret(&log, &secret).map_err(|error| ServeError::Io("the members' secret can't be kept", error))?;
    let member = Member { raft, peers, formed: false, ..member.clone() };
    member.write(data_dir)?;
    // Last: whenever it ends before, the next start asks again, and never goes on as the old one without its store.
    match std::fs::remove_file(log.join(MARKER_FILE)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(ServeError::Io("the note about the old store can't be removed", error));
        }
        _ => {}
    }
    tracing::warn!(was, now = raft, aside = %aside.display(), "this node begins with a fresh store");
    Ok(member)
}

/// What the others have given to begin with.
struct RejoinGrant {
    raft: u64,
    peers: Vec<Peer>,
    secret: String,
}

async fn request_raft_id(
    (config, data_dir): (&Config, &Path),
    member: &Member,
    identity: &Identity,
    was: u64,
) -> Result<Option<RejoinGrant>, ServeError> {
    for peer in &member.peers {
        match call(identity, &peer.address, &PeerRequest::NewRaft { node: member.node, was }).await {
            Ok(PeerResponse::Raft { raft, peers, secret }) => return Ok(Some(RejoinGrant { raft, peers, secret })),
            Ok(PeerResponse::Removed) => {
                return Err(decommission_node(config, data_dir).await);
            }
            Ok(other) => tracing::warn!(address = %peer.address, ?other, "an answer to something else"),
            Err(refusal) => tracing::warn!(address = %peer.address, %refusal, "no new identity"),
        }
    }
    Ok(None)
}

/// Moves the store of this identity aside, and removes those that were set aside long before.
fn set_aside(log: &Path, was: u64) -> std::io::Result<PathBuf> {
    let aside = log.join(format!("{ASIDE_PREFIX}{was}"));
    std::fs::create_dir_all(&aside)?;
    for part in LOG_FILE_NAMES {
        let from = log.join(part);
        if from.exists() {
            std::fs::rename(&from, aside.join(part))?;
        }
    }
    // A power cut must not bring the old store back to the new identity.
    File::open(log)?.sync_all()?;
    let mut raft_ids: Vec<u64> = Vec::new();
    for entry in std::fs::read_dir(log)? {
        let name = entry?.file_name();
        raft_ids.extend(name.to_str().and_then(|name| name.strip_prefix(ASIDE_PREFIX)?.parse::<u64>().ok()));
    }
    raft_ids.sort_unstable();
    let excess = raft_ids.len().saturating_sub(ASIDE_MAX);
    for was in raft_ids.into_iter().take(excess) {
        std::fs::remove_dir_all(log.join(format!("{ASIDE_PREFIX}{was}")))?;
    }
    Ok(aside)
}
