//! The node's member file at startup: joining a cluster, and checking the options against an existing membership.

use super::address_change::{Answering, Rejection, announce_once};
use super::decommission::decommission_node;
use super::{ServeError, StartOptions, cert_renewal, peer_service};
use blixard_cluster::bootstrap::{self, ClusterError, Joiner};
use blixard_cluster::member_file::{self, Member, MemberError};
use blixard_cluster::{ca, force_quorum};
use blixard_config::{Config, ConfigSource};
use blixard_engine::DataDir;
use blixard_engine_state::STATE_FORMAT_MIN;
use blixard_peers::Peer;
use blixard_text::Refusal;
use std::path::Path;

/// The `--join` value that means "read the token from stdin".
const TOKEN_FROM_STDIN: &str = "-";

/// Loads the member file, or joins a cluster if there is none. Also applies a change of the advertised address.
pub(super) async fn load_or_join(config: &Config, data_dir: &Path, start: &StartOptions) -> Result<Member, ServeError> {
    member_file::finish_set_aside(data_dir)?;
    force_quorum::check_not_interrupted(data_dir).map_err(ClusterError::Refused)?;
    let mut member = match (Member::read(data_dir), &start.join) {
        (Err(MemberError::Missing(_)), Some(token)) => return join(config, data_dir, start, token).await,
        (member, _) => member?,
    };
    cert_renewal::renew_at_start(data_dir, &member);
    if let Some(token) = &start.join {
        check_already_joined(data_dir, &member, token)?;
    }
    check_name(config, data_dir, &member)?;
    if let Some(advertise) = &start.advertise {
        change_address(data_dir, &mut member, advertise).await?;
    }
    Ok(member)
}

/// `blixard cluster join`: makes this host a member without starting its node, and returns the text to print. The
/// member enters Raft at its first start, so the cluster's quorum does not depend on it until then.
pub async fn join_cluster(config: &Config, token: &str, advertise: &str) -> Result<String, ServeError> {
    let token = if token == TOKEN_FROM_STDIN { read_token_from_stdin().await? } else { token.to_owned() };
    let data = config.data_dir.display();
    leave_if_removed(config, &token).await?;
    // This comes before the lock, so that a script can repeat the command beside the running node.
    if let Ok(member) = Member::read(&config.data_dir) {
        check_already_joined(&config.data_dir, &member, &token)?;
        check_name(config, &config.data_dir, &member)?;
        let Member { name, cluster, address, .. } = member;
        return Ok(format!("{data} is already node '{name}' of cluster '{cluster}', at {address}\n"));
    }
    config.check_paths()?;
    let data_dir = DataDir::open(&config.data_dir)?;
    let start = StartOptions { join: Some(token), advertise: Some(advertise.to_owned()), ..StartOptions::default() };
    let joined = load_or_join(config, data_dir.path(), &start).await;
    data_dir.undo_start()?;
    let Member { name, cluster, address, .. } = joined?;
    Ok(format!(
        "joined cluster '{cluster}' as node '{name}' in {data}: other nodes will reach it at {address}\n\
         start it: systemctl enable --now blixard, or blixard serve --data {data}\n"
    ))
}

/// A host that was forgotten while it was off still takes itself for a member.
async fn leave_if_removed(config: &Config, token: &str) -> Result<(), ServeError> {
    let Ok(member) = Member::read(&config.data_dir) else { return Ok(()) };
    // The caller reports a wrong token.
    let Ok(addresses) = bootstrap::check_token(token, &config.data_dir, &member) else { return Ok(()) };
    let identity = peer_service::load_identity(&config.data_dir, &member)?;
    // A token has no Raft ids, and only the answer matters here.
    let peers = Vec::from_iter(addresses.into_iter().map(|address| Peer { raft: 0, address }));
    if announce_once(&identity, &member, &peers, &Answering::default()).await != Err(Rejection::Removed) {
        return Ok(());
    }
    let data_dir = DataDir::open(&config.data_dir)?;
    match decommission_node(config, data_dir.path()).await {
        ServeError::Removed => Ok(()),
        error => Err(error),
    }
}

/// Whether other members hold a copy of this node's log.
pub(super) fn has_peers(config: &Config) -> bool {
    Member::read(&config.data_dir).is_ok_and(|member| !member.peers.is_empty())
}

async fn join(config: &Config, data_dir: &Path, start: &StartOptions, token: &str) -> Result<Member, ServeError> {
    // Check before joining: a node that cannot serve would still count as a voter.
    blixard_fs_fuse::prepare(&config.mount)?;
    let advertise = start.advertise.as_deref();
    if let Some(Ok(address)) = advertise.map(member_file::address) {
        // Check the port first, so that no unreachable node is added.
        peer_service::bind(&address, &config.listen).await?;
    }
    let (entry_format, state_format) = (start.entry_format, STATE_FORMAT_MIN);
    let joiner = Joiner { data_dir, name: &config.name, advertise, entry_format, state_format };
    let token = if token == TOKEN_FROM_STDIN { read_token_from_stdin().await? } else { token.to_owned() };
    Ok(bootstrap::join(&token, joiner).await?)
}

async fn read_token_from_stdin() -> Result<String, ServeError> {
    let read = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await;
    let line = read.map_err(std::io::Error::other).and_then(|line| line);
    Ok(line.map_err(|error| ServeError::Io("cannot read the token", error))?.unwrap_or_default().trim().to_owned())
}

/// Accepts `--join` on a node that has a cluster only if it joined the token's cluster.
fn check_already_joined(data_dir: &Path, member: &Member, token: &str) -> Result<(), ServeError> {
    if token != TOKEN_FROM_STDIN {
        bootstrap::check_token(token, data_dir, member)?;
    }
    if member.raft == Member::FIRST_RAFT_ID {
        let message = format!(
            "{} bootstrapped the cluster '{}' and cannot join another: start it without a token; to join a cluster, \
             use a different --data or move this directory away",
            data_dir.display(),
            member.cluster
        );
        return Err(ClusterError::Refused(Refusal::busy(message)).into());
    }
    Ok(())
}

/// Rejects a configured name that differs from the node's.
fn check_name(config: &Config, data_dir: &Path, member: &Member) -> Result<(), ServeError> {
    let source = config.source("name");
    if source == ConfigSource::Default || config.name == member.name {
        return Ok(());
    }
    let detail =
        format!("is node '{}' of cluster '{}' and cannot become '{}'", member.name, member.cluster, config.name);
    let message = format!("{} {detail}, as set by {source}: remove that setting", data_dir.display());
    Err(ClusterError::Refused(Refusal::invalid(message)).into())
}

/// If `advertise` is a new address, obtains a certificate for it and records it in the member file.
async fn change_address(data_dir: &Path, member: &mut Member, advertise: &str) -> Result<(), ServeError> {
    let address = member_file::address(advertise).map_err(ClusterError::Refused)?;
    if address == member.address {
        return Ok(());
    }
    let hosts = bootstrap::hosts_of(&address)?;
    if ca::has_authority_key(data_dir) {
        ca::issue_node_identity(data_dir, bootstrap::named_node(member), &hosts).map_err(ClusterError::from)?;
    } else {
        let identity = peer_service::load_identity(data_dir, member)?;
        let renewed = cert_renewal::renew_certificate(data_dir, &member.name, &address, &identity, &member.peers).await;
        renewed.map_err(ClusterError::Refused)?;
    }
    member.address = address;
    Ok(member.write(data_dir)?)
}
