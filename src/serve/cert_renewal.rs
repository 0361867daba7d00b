//! Certificate renewal for a node without the CA key. It requests a certificate for its current address from a member
//! that has the key, and the key itself once it is a voter. Otherwise no node could join after the original key holders
//! are gone.

use crate::cluster::ca;
use crate::cluster::member_file::Member;
use crate::engine::Engine;
use crate::engine::state::{NodeId, NodeRole};
use crate::ninep::identity::Identity;
use crate::peers::Peer;
use crate::peers::rpc::{PeerRequest, PeerResponse, call};
use crate::text::{Code, Refusal};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The delay before requesting the CA key again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Obtains a certificate for `address` from the first peer that can issue one, and stores it. The error lists every
/// peer's failure.
pub(super) async fn renew_certificate(
    data_dir: &Path,
    name: &str,
    address: &str,
    identity: &Identity,
    peers: &[Peer],
) -> Result<(), Refusal> {
    let fault = |error: ca::CaError| Refusal::fault(error.to_string());
    let (key, request) = ca::create_signing_request(name).map_err(fault)?;
    let peer_request = PeerRequest::Certify { address: address.to_owned(), request };
    let mut errors = Vec::new();
    for peer in peers {
        match call(identity, &peer.address, &peer_request).await {
            Ok(PeerResponse::Certified { certificates, authority_key }) => {
                return ca::store_credentials(data_dir, &key, &certificates, authority_key.as_deref()).map_err(fault);
            }
            Ok(_other) => errors.push(format!("invalid response from {}", peer.address)),
            Err(refusal) => errors.push(refusal.message),
        }
    }
    let message = format!("no member could issue a certificate for this node at {address}: {}", errors.join("; "));
    Err(Refusal::new(Code::HostDown, message))
}

/// Fetches the CA key when this member becomes a voter.
#[derive(Clone)]
pub(super) struct CaKeyFetcher {
    pub(super) engine: Engine,
    pub(super) data_dir: PathBuf,
    pub(super) member: Member,
    pub(super) identity: Arc<Identity>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
}

impl CaKeyFetcher {
    /// Runs until this node has the CA key, or until `stop`.
    pub(super) async fn await_key(self, stop: CancellationToken) -> Result<(), String> {
        let own = NodeId(self.member.node);
        let mut changes = self.engine.coalesced_changes();
        while !ca::has_authority_key(&self.data_dir) {
            changes.mark_seen();
            let is_voter = self.engine.state().nodes.get(own).is_some_and(|node| node.role == NodeRole::Voter);
            if is_voter && self.try_fetch().await {
                break;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                changed = changes.changed(), if !is_voter => changed?,
                () = tokio::time::sleep(RETRY_DELAY), if is_voter => {}
            }
        }
        Ok(())
    }

    async fn try_fetch(&self) -> bool {
        let peers = self.peers.borrow().clone();
        let Member { name, address, .. } = &self.member;
        let renewed = renew_certificate(&self.data_dir, name, address, &self.identity, &peers).await;
        if let Err(refusal) = &renewed {
            tracing::warn!(%refusal, "this node is a voter but cannot admit nodes yet");
        }
        // A lagging peer may not know yet that this node is a voter, and then sends no key.
        ca::has_authority_key(&self.data_dir)
    }
}
