//! The handlers for other nodes' RPCs: join, a new Raft id, an address change, a new certificate, the cluster keys
//! and the end of an upgrade.

use super::credentials::{authority_key, check_has_ca_key, members_secret, sign_certificate};
use super::join::join;
use super::{OpenLog, ServiceState, peers_of};
use crate::{cluster_keys, upgrade};
use blixard_cluster::{bootstrap, ca};
use blixard_engine_state::node::Exclusion;
use blixard_engine_state::{Command, Node, NodeRole, Principal, RaftId, Reply, State};
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_peers::rpc::{PeerRequest, PeerResponse};
use blixard_peers::{Peer, host_and_port};
use blixard_text::Refusal;

/// Handles one request. `caller` is None if the peer has no node certificate, which only a join allows.
pub(super) async fn handle(
    service: &ServiceState,
    request: PeerRequest,
    caller: Option<&CertInfo>,
) -> Result<PeerResponse, Refusal> {
    let Some(opened) = service.opened.get() else {
        return Err(Refusal::again("busy: the node is starting; retry, or try another node"));
    };
    match (request, caller) {
        (request @ PeerRequest::Join { .. }, _) => join(service, opened, request).await,
        (PeerRequest::NewRaft { node, was }, Some(caller)) => {
            assign_new_raft_id(service, opened, node, was, caller).await
        }
        (PeerRequest::Moved { raft, address }, Some(caller)) => {
            handle_address_change(service, opened, raft, &address, caller).await
        }
        (PeerRequest::Certify { address, request }, Some(caller)) => {
            certify(service, opened, &address, &request, caller)
        }
        (PeerRequest::ClusterKeys, Some(caller)) => {
            // A removed node must not get a key that was created to shut it out.
            find_caller(opened, caller, |_| true).await?.ok_or_else(|| node_removed_error(caller))?;
            cluster_keys::response(&service.data_dir).await
        }
        (PeerRequest::FinishUpgrade { without }, Some(caller)) => {
            if find_caller(opened, caller, |node| node.role == NodeRole::Voter).await?.is_none() {
                return Err(Refusal::denied("no permission: run this on a voter"));
            }
            upgrade::finish_without(&opened.engine, &without).await.map(|()| PeerResponse::Upgraded)
        }
        (
            PeerRequest::NewRaft { .. }
            | PeerRequest::FinishUpgrade { .. }
            | PeerRequest::Moved { .. }
            | PeerRequest::Certify { .. }
            | PeerRequest::ClusterKeys,
            None,
        ) => Err(Refusal::denied("no permission: this request needs a node certificate")),
    }
}

async fn assign_new_raft_id(
    service: &ServiceState,
    opened: &OpenLog,
    node: u64,
    previous_raft_id: u64,
    caller: &CertInfo,
) -> Result<PeerResponse, Refusal> {
    let Some(Node { id, .. }) = find_caller(opened, caller, |known| known.id.0 == node).await? else {
        return Ok(PeerResponse::Removed);
    };
    // Fetch this first, so that a failure commits nothing.
    let secret = members_secret(opened)?;
    let command = Command::NodeRaftNew { node: id, previous: RaftId(previous_raft_id) };
    let replies = opened.engine.submit(Principal::Agent, vec![command]).await?;
    match replies.first() {
        Some(Reply::Created(raft)) => {
            let peers = service.address_overrides.peers_for(*raft, members_of(&opened.engine.state()));
            Ok(PeerResponse::Raft { raft: *raft, peers, secret })
        }
        other => Err(Refusal::fault(format!("invalid reply from the log: {other:?}"))),
    }
}

/// Records a member's new address. A member can announce only its own.
async fn handle_address_change(
    service: &ServiceState,
    opened: &OpenLog,
    raft: u64,
    address: &str,
    caller: &CertInfo,
) -> Result<PeerResponse, Refusal> {
    host_and_port(address)?;
    let node = find_caller(opened, caller, |node| node.raft.0 == raft).await?;
    let Some(node) = node else { return Ok(PeerResponse::Removed) };
    if node.exclusion == Some(Exclusion::MustRejoin) {
        return Ok(PeerResponse::Rejoin);
    }
    service.address_overrides.record(raft, &node.address, address);
    service.peers.send_if_modified(|peers| {
        let peer = peers.iter_mut().find(|peer| peer.raft == raft && peer.address != address);
        peer.map(|peer| address.clone_into(&mut peer.address)).is_some()
    });
    Ok(PeerResponse::Noted { peers: service.address_overrides.peers_for(raft, members_of(&opened.engine.state())) })
}

/// Issues a new certificate. A node can request only its own.
fn certify(
    service: &ServiceState,
    opened: &OpenLog,
    address: &str,
    request: &str,
    caller: &CertInfo,
) -> Result<PeerResponse, Refusal> {
    check_has_ca_key(service)?;
    let invalid = |error: &dyn std::fmt::Display| Refusal::invalid(error.to_string());
    let hosts = bootstrap::hosts_of(address).map_err(|error| invalid(&error))?;
    let state = opened.engine.state();
    let node = node_of_certificate(&state, caller).ok_or_else(|| node_removed_error(caller))?;
    if state.nodes.iter().any(|other| other.id != node.id && other.up && other.address == address) {
        return Err(Refusal::denied(format!("no permission: another node has the address {address}")));
    }
    let request = ca::SigningRequest::parse(&service.data_dir, &hosts, request).map_err(|error| invalid(&error))?;
    let request = request.replacing(caller);
    Ok(PeerResponse::Certified {
        certificates: sign_certificate(&request, node)?,
        authority_key: authority_key(service, node)?,
    })
}

/// The calling node, if it still exists and satisfies `predicate`.
async fn find_caller(
    opened: &OpenLog,
    caller: &CertInfo,
    predicate: impl Fn(&Node) -> bool,
) -> Result<Option<Node>, Refusal> {
    let find = || node_of_certificate(&opened.engine.state(), caller).filter(|node| predicate(node)).cloned();
    if let Some(node) = find() {
        return Ok(Some(node));
    }
    // This node's state may be stale.
    opened.engine.sync().await?;
    Ok(find())
}

/// The node that owns this certificate. None if it was removed, even if another node now has its name.
fn node_of_certificate<'s>(state: &'s State, cert_info: &CertInfo) -> Option<&'s Node> {
    state.nodes.for_certificate(&cert_info.name, cert_info.node)
}

fn node_removed_error(caller: &CertInfo) -> Refusal {
    Refusal::not_found(format!("node '{}' was not found: it has been removed", caller.name))
}

/// All members that have an address.
fn members_of(state: &State) -> Vec<Peer> {
    /// Node ids start at 1.
    const NO_NODE: u64 = 0;
    peers_of(state, NO_NODE)
}
