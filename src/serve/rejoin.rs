//! A node whose store can't go on begins with a fresh one, as another identity in Raft, when the others can do without the old one.
//!
//! That the others can is proved by their answer: the new identity is an entry of the log, committed by a majority that counts the old
//! identity among its members. The old store is set aside and stays there for whoever wants to look.

use super::{ServeError, removed};
use crate::cluster::member_file::Member;
use crate::config::Config;
use crate::engine::log::raft::{PARTS, is_begun, keep_secret};
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{Answer, Question, ask};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// In the log's folder: the store can't go on, and why.
const MARKER: &str = "rejoin";
/// What the folder of a store that was set aside begins with; its identity in Raft follows.
const ASIDE: &str = "aside-";
/// So many are kept.
const ASIDE_MAX: usize = 2;
/// The pause before the others are asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Notes that the store can't go on.
pub(super) fn note(data: &Path, why: &str) -> std::io::Result<()> {
    std::fs::write(data.join("log").join(MARKER), format!("{why}\n"))
}

/// Must this node begin anew? Its store was found to be of no use, or is not there although it was.
pub(super) fn is_due(data: &Path, member: &Member) -> bool {
    let log = data.join("log");
    log.join(MARKER).exists() || (member.formed && !is_begun(&log))
}

/// Asks the others for a new identity until one of them answers, and sets the old store aside.
pub(super) async fn rejoin(
    config: &Config,
    data: &Path,
    member: &Member,
    identity: &Identity,
) -> Result<Member, ServeError> {
    let was = member.raft;
    if member.peers.is_empty() {
        return Err(ServeError::Failed(format!(
            "the log of node '{}' is lost, and nobody else has one: put back a backup of {}, or move it away and begin a new cluster",
            member.name,
            data.display()
        )));
    }
    let Given { raft, peers, secret } = loop {
        if let Some(given) = ask_all((config, data), member, identity, was).await? {
            break given;
        }
        tracing::warn!(
            "the store of this node can't go on, and no majority of the others answers: waiting for them; if there never will be one again, \
             'blixard restore' makes a new cluster of what a member's data folder has"
        );
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    };
    let log = data.join("log");
    let aside = set_aside(&log, was).map_err(|error| ServeError::Io("the old store can't be set aside", error))?;
    keep_secret(&log, &secret).map_err(|error| ServeError::Io("the members' secret can't be kept", error))?;
    let member = Member { raft, peers, formed: false, ..member.clone() };
    member.write(data)?;
    // Last: whenever it ends before, the next start asks again, and never goes on as the old one without its store.
    match std::fs::remove_file(log.join(MARKER)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(ServeError::Io("the note about the old store can't be removed", error));
        }
        _ => {}
    }
    tracing::warn!(was, now = raft, aside = %aside.display(), "this node begins with a fresh store");
    Ok(member)
}

/// What the others have given to begin with.
struct Given {
    raft: u64,
    peers: Vec<Peer>,
    secret: String,
}

async fn ask_all(
    (config, data): (&Config, &Path),
    member: &Member,
    identity: &Identity,
    was: u64,
) -> Result<Option<Given>, ServeError> {
    for peer in &member.peers {
        match ask(identity, &peer.address, &Question::NewRaft { node: member.node, was }).await {
            Ok(Answer::Raft { raft, peers, secret }) => return Ok(Some(Given { raft, peers, secret })),
            Ok(Answer::Removed) => {
                return Err(removed(config, data).await);
            }
            Ok(other) => tracing::warn!(address = %peer.address, ?other, "an answer to something else"),
            Err(refusal) => tracing::warn!(address = %peer.address, %refusal, "no new identity"),
        }
    }
    Ok(None)
}

/// Moves the store of this identity aside, and removes those that were set aside long before.
fn set_aside(log: &Path, was: u64) -> std::io::Result<PathBuf> {
    let aside = log.join(format!("{ASIDE}{was}"));
    std::fs::create_dir_all(&aside)?;
    for part in PARTS {
        let from = log.join(part);
        if from.exists() {
            std::fs::rename(&from, aside.join(part))?;
        }
    }
    // A power cut must not bring the old store back to the new identity.
    File::open(log)?.sync_all()?;
    let mut kept: Vec<u64> = Vec::new();
    for entry in std::fs::read_dir(log)? {
        let name = entry?.file_name();
        kept.extend(name.to_str().and_then(|name| name.strip_prefix(ASIDE)?.parse::<u64>().ok()));
    }
    kept.sort_unstable();
    let old = kept.len().saturating_sub(ASIDE_MAX);
    for was in kept.into_iter().take(old) {
        std::fs::remove_dir_all(log.join(format!("{ASIDE}{was}")))?;
    }
    Ok(aside)
}
