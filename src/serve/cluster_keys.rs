//! The exchange of cluster keys between nodes, over their mutual TLS.

use blixard_engine::keyring::KeyRing;
use blixard_engine_services::secrets::FetchKeys;
use blixard_ninep::identity::Identity;
use blixard_peers::rpc::{self, PeerRequest, PeerResponse};
use blixard_text::Refusal;
use blixard_util::blocking;
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Creates the callback that requests another node's keys.
pub(super) fn fetcher(identity: Arc<Identity>) -> FetchKeys {
    Arc::new(move |address| {
        let identity = identity.clone();
        Box::pin(async move {
            let invalid = || Refusal::fault(format!("{address} sent an invalid reply to a request for its keys"));
            match rpc::call(&identity, &address, &PeerRequest::ClusterKeys).await? {
                PeerResponse::ClusterKeys { text } => KeyRing::parse(&Zeroizing::new(text)).map_err(|_| invalid()),
                _ => Err(invalid()),
            }
        })
    })
}

/// The response to a request for the keys. The caller must be a node of the cluster.
pub(super) async fn response(data_dir: &Path) -> Result<PeerResponse, Refusal> {
    let path = KeyRing::path(data_dir);
    let ring = blocking::run(move || KeyRing::read(&path)).await.map_err(Refusal::fault)??;
    Ok(PeerResponse::ClusterKeys { text: String::clone(&ring.print()) })
}
