//! Dispatches incoming peer connections to Raft, the leader's log, the 9P server, the agent or the RPC handlers.

use super::{ServiceState, rpc};
use crate::forward_policy::check_forwarded;
use blixard_engine_log::forward::{LEADER_REQUEST_BYTES_MAX, LeaderResponse};
use blixard_engine_log::raft::MESSAGE_BYTES_MAX;
use blixard_engine_state::NodeId;
use blixard_ninep::tls::ServerStream;
use blixard_ninep::tls::cert_info::{CertInfo, CertPurpose};
use blixard_peers::archive::{ArchiveOffer, ArchiveRequest};
use blixard_peers::listener::PeerHandler;
use blixard_peers::rpc::{PeerRequest, PeerResponse};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a migration channel waits for the agent. A drain resumes at the agent's first report, before it has
/// finished starting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles incoming peer connections. Until the log is open, it serves only Raft messages and the history
/// database.
#[derive(Clone)]
pub(super) struct PeerDispatcher(pub(super) Arc<ServiceState>);

impl PeerDispatcher {
    /// The admission check during the TLS handshake. The 9P server checks users; nodes are checked later, per service.
    pub(super) fn admit(&self, cert_info: &CertInfo) -> Result<(), String> {
        match (cert_info.purpose, self.0.ninep_acceptor.get()) {
            (CertPurpose::User, Some(ninep_acceptor)) => ninep_acceptor.admit(cert_info),
            (CertPurpose::User, None) if self.0.wait_text.lock().is_some() => Ok(()),
            (CertPurpose::User, None) => Err("the node is starting and has no tree yet; try again".to_owned()),
            _ => Ok(()),
        }
    }

    /// Whether the node is known to have been removed. An unknown node is not rejected: it may have just joined, and be
    /// the one that replicates its own join entry to this node.
    fn is_removed(&self, node: &CertInfo) -> bool {
        let Some(number) = node.node else { return true };
        match self.0.opened.get() {
            Some(opened) => opened.engine.state().nodes.is_removed(NodeId(number)),
            None => self.0.revoked_nodes.contains(node),
        }
    }
}

impl PeerHandler for PeerDispatcher {
    fn wait_for_removal(&self, cert_info: CertInfo) -> BoxFuture<'static, ()> {
        let (dispatcher, mut nodes) = (self.clone(), self.0.membership_seq.subscribe());
        Box::pin(async move {
            let is_removed = |_changed: &u64| dispatcher.is_removed(&cert_info);
            if nodes.wait_for(is_removed).await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        let raft_handler = self.0.raft_handler.clone();
        Box::pin(async move { raft_handler.handle(&message).await })
    }

    fn raft_bytes_max(&self) -> u32 {
        MESSAGE_BYTES_MAX
    }

    fn handle_leader_request(&self, peer_request: Vec<u8>, caller: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>> {
        let dispatcher = self.clone();
        Box::pin(async move {
            let opened = dispatcher.0.opened.get()?;
            let response = match (postcard::from_bytes(&peer_request), &opened.store) {
                (Ok(peer_request), Some(store)) => {
                    match check_forwarded(&opened.engine.state(), &caller, &peer_request) {
                        Ok(()) => store.handle_request(peer_request).await,
                        Err(reason) => LeaderResponse::NotDone(reason),
                    }
                }
                (Ok(_), None) => LeaderResponse::NotDone("a worker has no log".to_owned()),
                (Err(error), _) => LeaderResponse::NotDone(format!(
                    "invalid request: {error}; is the peer running another version of blixard?"
                )),
            };
            postcard::to_stdvec(&response).ok()
        })
    }

    fn leader_bytes_max(&self) -> u32 {
        LEADER_REQUEST_BYTES_MAX
    }

    fn serve_ninep(&self, stream: ServerStream, cert_info: CertInfo, from: SocketAddr) -> BoxFuture<'static, ()> {
        let ninep_acceptor = self.0.ninep_acceptor.get().cloned();
        let is_user = cert_info.purpose == CertPurpose::User;
        let wait_text = self.0.wait_text.lock().clone().filter(|_| is_user);
        Box::pin(async move {
            match (ninep_acceptor, wait_text) {
                // The handshake may have admitted it only for the notice.
                (Some(ninep_acceptor), _) if is_user && ninep_acceptor.admit(&cert_info).is_err() => {}
                (Some(ninep_acceptor), _) => ninep_acceptor.serve(stream, cert_info, from).await,
                (None, Some(text)) => blixard_fs_ninep::send_notice(stream, &text()).await,
                (None, None) => {
                    blixard_util::warn!(%from, "a connection was refused: the node is starting and has no tree yet")
                }
            }
        })
    }

    fn handle_archive(&self, request: ArchiveRequest) -> BoxFuture<'static, Result<ArchiveOffer, Refusal>> {
        let dispatcher = self.clone();
        Box::pin(async move {
            let none = || Refusal::again("busy: this node is starting, or is a worker");
            dispatcher.0.archive_server.get().ok_or_else(none)?.handle(request).await
        })
    }

    fn accept_migration(&self, stream: ServerStream, caller: CertInfo) -> BoxFuture<'static, Result<(), String>> {
        let service = self.0.clone();
        Box::pin(async move {
            let agent = timeout(AGENT_TIMEOUT, service.agent.wait()).await.ok();
            let (opened, agent) = service.opened.get().zip(agent).ok_or("the node is starting")?;
            let from = opened.engine.state().nodes.for_certificate(&caller.name, caller.node).map(|node| node.id);
            let from = from.ok_or_else(|| format!("node '{}' is not in this cluster", caller.name))?;
            agent.accept_migration(from, Box::new(stream)).await
        })
    }

    fn serve_guest(&self, stream: ServerStream) -> BoxFuture<'static, ()> {
        let relay = self.0.relay.get().cloned();
        Box::pin(async move {
            if let Some(relay) = relay {
                let _ended = relay.serve_peer(Box::new(stream)).await;
            }
        })
    }

    fn handle_rpc(&self, peer_request: PeerRequest, caller: Option<CertInfo>) -> BoxFuture<'static, PeerResponse> {
        let dispatcher = self.clone();
        Box::pin(async move {
            rpc::handle(&dispatcher.0, peer_request, caller.as_ref()).await.unwrap_or_else(PeerResponse::Refused)
        })
    }
}
