//! Rejoin: a node whose log store is unusable starts again with an empty store and a new Raft id, provided that the
//! cluster can do without the old one.
//!
//! The peers' response proves that it can: the new id is a log entry, committed by a majority of a membership that
//! still includes the old id. The old store is set aside for inspection.

use super::ServeError;
use super::decommission::decommission_node;
use blixard_cluster::member_file::Member;
use blixard_config::Config;
use blixard_engine_log::raft::{LOG_FILE_NAMES, REJOIN_MARKER, log_exists, store_secret};
use blixard_ninep::identity::Identity;
use blixard_peers::Peer;
use blixard_peers::rpc::{PeerRequest, PeerResponse, call};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The directory name prefix of a store that was set aside. Its Raft id follows.
const ASIDE_PREFIX: &str = "aside-";
/// The number of old stores that are kept.
const ASIDE_MAX: usize = 2;
/// The delay before asking the peers again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Marks the store as unusable, so that the next start rejoins. Returns the error to exit with.
pub(super) fn abandon_store(data_dir: &Path, reason: String) -> ServeError {
    // A worker has no store.
    if Member::read(data_dir).is_ok_and(|member| member.worker) {
        return ServeError::Restart(reason);
    }
    match blixard_util::disk_reserve::write(data_dir.join("log").join(REJOIN_MARKER), format!("{reason}\n")) {
        Ok(()) => ServeError::StaleStore(reason),
        Err(error) => ServeError::Io("cannot mark the store as unusable", error),
    }
}

/// Follows a peer's answer that a forced quorum has replaced the log.
pub(super) fn abandon_replaced_store(data_dir: &Path) -> ServeError {
    abandon_store(data_dir, "another node has made itself the only voter, with a new log".to_owned())
}

/// Whether this node must rejoin: its store is marked unusable, or was created and is now missing.
pub(super) fn is_needed(data_dir: &Path, member: &Member) -> bool {
    let log = data_dir.join("log");
    log.join(REJOIN_MARKER).exists() || (member.formed && !log_exists(&log))
}

/// Requests a new Raft id until a peer grants one, then sets the old store aside.
pub(super) async fn rejoin(
    config: &Config,
    data_dir: &Path,
    member: &Member,
    identity: &Identity,
) -> Result<Member, ServeError> {
    let was = member.raft;
    if member.peers.is_empty() {
        return Err(ServeError::Failed(format!(
            "the log of node '{}' is lost, and no other node has a copy: restore {} from a backup, or move it away \
             and create a new cluster",
            member.name,
            data_dir.display()
        )));
    }
    let RejoinGrant { raft, peers, secret } = loop {
        if let Some(grant) = request_raft_id(config, data_dir, member, identity, was).await? {
            break grant;
        }
        blixard_util::warn!(
            "this node's store is unusable, and no majority of the other members responds; waiting for them; if the \
             majority is lost for good, run 'blixard cluster force-quorum' on a voter with an intact store"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let log = data_dir.join("log");
    let aside = set_aside(&log, was).map_err(|error| ServeError::Io("cannot set the old store aside", error))?;
    store_secret(&log, &secret).map_err(|error| ServeError::Io("cannot store the Raft members' secret", error))?;
    let member = Member { raft, peers, formed: false, ..member.clone() };
    member.write(data_dir)?;
    // Remove the marker last. After a crash before this point, the next start requests an id again, and never runs
    // under the old id without its store.
    match std::fs::remove_file(log.join(REJOIN_MARKER)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(ServeError::Io("cannot remove the rejoin marker", error));
        }
        _ => {}
    }
    blixard_util::warn!(was, now = raft, aside = %aside.display(), "this node rejoins with an empty store");
    Ok(member)
}

/// The peers' grant of a new Raft id.
struct RejoinGrant {
    raft: u64,
    peers: Vec<Peer>,
    secret: String,
}

async fn request_raft_id(
    config: &Config,
    data_dir: &Path,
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
            Ok(other) => {
                blixard_util::warn!(address = %peer.address, ?other, "unexpected response to a request for a new Raft id")
            }
            Err(refusal) => blixard_util::warn!(address = %peer.address, %refusal, "cannot get a new Raft id"),
        }
    }
    Ok(None)
}

/// Moves the store of this Raft id aside, and deletes the oldest ones beyond [`ASIDE_MAX`].
fn set_aside(log: &Path, was: u64) -> std::io::Result<PathBuf> {
    let aside = log.join(format!("{ASIDE_PREFIX}{was}"));
    std::fs::create_dir_all(&aside)?;
    for part in LOG_FILE_NAMES {
        let from = log.join(part);
        if from.exists() {
            std::fs::rename(&from, aside.join(part))?;
        }
    }
    // A power failure must not bring the old store back under the new id.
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
