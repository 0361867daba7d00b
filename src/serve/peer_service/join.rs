//! Admits a new node that presents a join token.

use super::credentials::{authority_key, check_has_ca_key, members_secret, sign_certificate};
use super::{OpenLog, ServiceState, peers_of};
use blixard_cluster::{bootstrap, ca};
use blixard_engine_state::node::membership::unknown_token;
use blixard_engine_state::{Command, NodeId, NodeRole, NodeScheduleState, Principal, Reply, STATE_FORMAT_MIN};
use blixard_peers::rpc::{JoinGrant, PeerRequest, PeerResponse};
use blixard_text::{Code, Refusal};
use sha2::{Digest, Sha256};
use std::time::Duration;
use tokio::time::timeout;

/// How long this node may take to record a new member: to apply the entry and write the member file.
const MEMBER_RECORDED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a join waits for a leaving node to release its name. That node must be removed from Raft first.
const NAME_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn join(
    service: &ServiceState,
    opened: &OpenLog,
    peer_request: PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let PeerRequest::Join { secret, name, address, entry_format, state_format, release, request } = peer_request else {
        return Err(Refusal::invalid("invalid request"));
    };
    check_has_ca_key(service)?;
    // Whether the node reads the newest snapshots follows from its entry format, which `NodeJoin` checks.
    let cluster_format = opened.engine.state().format();
    if !(STATE_FORMAT_MIN..=cluster_format).contains(&state_format) {
        return Err(Refusal::invalid(format!(
            "invalid version: this cluster's snapshots have format {cluster_format}, but blixard {release} \
             supports format {state_format}: use the same version as the other nodes, {}",
            env!("CARGO_PKG_VERSION")
        )));
    }
    let secret_sha256 = Sha256::digest(secret).into();
    // Any peer that reaches the port can request a join, so sign and log nothing without a valid token.
    if !opened.engine.state().nodes.knows_token(&secret_sha256) {
        opened.engine.sync().await?;
        if !opened.engine.state().nodes.knows_token(&secret_sha256) {
            return Err(unknown_token());
        }
    }
    let hosts = bootstrap::hosts_of(&address).map_err(|error| Refusal::invalid(error.to_string()))?;
    // Validate first: a signing request that cannot be granted must not add a node.
    let request = ca::SigningRequest::parse(&service.data_dir, &hosts, &request);
    let request = request.map_err(|error| Refusal::invalid(format!("invalid request: {error}")))?;
    let command = Command::NodeJoin { secret_sha256, name: name.clone(), address, entry_format, release };
    let replies = match opened.engine.submit(Principal::Agent, vec![command.clone()]).await {
        Err(refusal) if refusal.code == Code::Exists && is_leaving(opened, &name) => {
            wait_until_left(service, opened, &name).await?;
            opened.engine.submit(Principal::Agent, vec![command]).await?
        }
        replies => replies?,
    };
    let node = replies.iter().find_map(|reply| match reply {
        Reply::Created(number) => Some(*number),
        _ => None,
    });
    let state = opened.engine.state();
    let gone = || Refusal::fault("the node was removed right after it joined");
    let node = node.and_then(|id| state.nodes.get(NodeId(id))).ok_or_else(gone)?;
    if node.role != NodeRole::Worker {
        wait_until_recorded(service, node.raft.0).await?;
    }
    let certificates = sign_certificate(&request, node)?;
    let authority_key = authority_key(service, node)?;
    let secret = (node.role != NodeRole::Worker).then(|| members_secret(opened)).transpose()?;
    Ok(PeerResponse::Welcome(Box::new(JoinGrant {
        cluster: state.cluster().unwrap_or_default().to_owned(),
        node: node.id.0,
        raft: node.raft.0,
        certificates,
        authority_key,
        secret,
        peers: peers_of(&state, node.id.0),
        removed: state.nodes.removed_ids().collect(),
    })))
}

/// Waits until this node's member file lists the new member. The join must not be confirmed earlier: a node whose
/// file lists no peers would rebuild a single-member store from its own data.
async fn wait_until_recorded(service: &ServiceState, raft: u64) -> Result<(), Refusal> {
    let mut peers = service.peers.subscribe();
    let known = peers.wait_for(|peers| peers.iter().any(|peer| peer.raft == raft));
    match timeout(MEMBER_RECORDED_TIMEOUT, known).await {
        Ok(Ok(_known)) => Ok(()),
        _ => Err(Refusal::again("busy: this node could not record the new member; join again with the same token")),
    }
}

/// Waits until the leaving node with this name has been removed.
async fn wait_until_left(service: &ServiceState, opened: &OpenLog, name: &str) -> Result<(), Refusal> {
    let mut nodes = service.membership_seq.subscribe();
    let left = nodes.wait_for(|_changed| !is_leaving(opened, name));
    match timeout(NAME_RELEASE_TIMEOUT, left).await {
        Ok(Ok(_left)) => Ok(()),
        _ => Err(Refusal::busy(format!(
            "node '{name}' is busy leaving: join again when it is gone from 'nodes/list', or use another --name; \
             the token is still valid"
        ))),
    }
}

/// Whether a node with this name is being removed.
fn is_leaving(opened: &OpenLog, name: &str) -> bool {
    opened.engine.state().nodes.named(name).is_some_and(|node| node.schedule == NodeScheduleState::Leaving)
}
