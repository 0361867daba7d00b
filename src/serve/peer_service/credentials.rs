//! The credentials that a member hands to other nodes: certificates, the CA key and the Raft secret.

use super::{OpenLog, ServiceState};
use blixard_cluster::ca;
use blixard_engine_state::{Node, NodeRole};
use blixard_text::Refusal;

pub(super) fn check_has_ca_key(service: &ServiceState) -> Result<(), Refusal> {
    if ca::has_authority_key(&service.data_dir) {
        return Ok(());
    }
    Err(Refusal::again("busy: this node does not have the CA key and cannot admit nodes; try another voter"))
}

/// The CA key, if `node` is a voter. It may have to admit nodes when no other voter is left.
pub(super) fn authority_key(service: &ServiceState, node: &Node) -> Result<Option<String>, Refusal> {
    let key = (node.role == NodeRole::Voter).then(|| ca::authority_key(&service.data_dir));
    key.transpose().map_err(|error| Refusal::fault(error.to_string()))
}

/// The Raft members' shared secret.
pub(super) fn members_secret(opened: &OpenLog) -> Result<String, Refusal> {
    let store = opened.store.as_ref().ok_or_else(|| Refusal::again("busy: this node is a worker; try a member"))?;
    store.secret().map_err(|error| Refusal::fault(error.to_string()))
}

/// Signs the node's certificate request.
pub(super) fn sign_certificate(request: &ca::SigningRequest, node: &Node) -> Result<String, Refusal> {
    let certificate = request.sign(ca::NamedNode { name: &node.name, number: node.id.0 });
    // Retryable, because another member may succeed.
    certificate.map_err(|error| Refusal::again(format!("interrupted: {error}")))
}
