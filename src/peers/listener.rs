//! The TLS listener for other nodes and for users. It performs the handshake, checks the client's certificate against
//! the requested service, and dispatches the connection.

use super::archive::{self, ArchiveOffer, ArchiveRequest};
use super::rpc::{PeerRequest, PeerResponse, RPC_TIMEOUT, read, write};
use super::{Service, connect, leader_client};
use blixard_ninep::tls::cert_info::{CertInfo, CertPurpose};
use blixard_ninep::tls::handshake_limit::{HandshakeLimiter, HandshakeSlot};
use blixard_ninep::tls::{HANDSHAKE_TIMEOUT, PeerAcceptor, ServerStream};
use blixard_text::Refusal;
use blixard_util::task::{TaskKind, TaskSet};
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

static CONNECTION: TaskKind = TaskKind::new("peer-connection");

/// The delay before retrying accept(2) after an error, such as running out of descriptors or memory.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of concurrent node connections. User connections are counted by the 9P server.
const CONNECTIONS_MAX: usize = 4096;
/// The maximum number of concurrent join requests. They are unauthenticated, so they are limited to a few slots of
/// their own.
pub const JOINS_MAX: usize = 16;

/// The handlers for the services on the peer port.
pub trait PeerHandler: Send + Sync + 'static {
    /// Serves a user's or node's 9P connection until it closes.
    fn serve_ninep(&self, stream: ServerStream, cert_info: CertInfo, from: SocketAddr) -> BoxFuture<'static, ()>;
    /// Handles one Raft message and returns the response. None if the message is not for this node, or the node is not
    /// ready.
    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// The maximum size of a Raft message.
    fn raft_bytes_max(&self) -> u32;
    /// Handles one encoded request to the Raft leader and returns the encoded response. None if this node has no log
    /// yet.
    fn handle_leader_request(&self, request: Vec<u8>, cert_info: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// Resolves when the node with this certificate has been removed.
    fn wait_for_removal(&self, cert_info: CertInfo) -> BoxFuture<'static, ()>;
    /// The maximum size of a request to the leader.
    fn leader_bytes_max(&self) -> u32;
    /// Handles a membership RPC. `caller` is None for a join request.
    fn handle_rpc(&self, request: PeerRequest, caller: Option<CertInfo>) -> BoxFuture<'static, PeerResponse>;
    /// Handles a request about the history database.
    fn handle_archive(&self, request: ArchiveRequest) -> BoxFuture<'static, Result<ArchiveOffer, Refusal>>;
    /// Relays a node's connection to a guest until it ends.
    fn serve_guest(&self, _stream: ServerStream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// Takes over a migration channel that a node has opened.
    fn accept_migration(&self, stream: ServerStream, cert_info: CertInfo) -> BoxFuture<'static, Result<(), String>>;
}

/// Accepts and serves connections until `stop`.
pub async fn serve(
    listener: TcpListener,
    acceptor: PeerAcceptor,
    handler: Arc<dyn PeerHandler>,
    stop: CancellationToken,
) {
    let handshakes = HandshakeLimiter::default();
    let joins = Arc::new(Semaphore::new(JOINS_MAX));
    let mut connections = TaskSet::new(&CONNECTION);
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            // A panic closes only its own connection, and the peer reconnects.
            Some(_ended) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    let handshake = handshakes.admit(from);
                    let (acceptor, handler, joins) = (acceptor.clone(), handler.clone(), joins.clone());
                    connections.spawn(async move {
                        let result = serve_connection(stream, from, &acceptor, &handler, handshake, &joins).await;
                        if let Err(why) = result {
                            blixard_util::warn!(%from, %why, "a connection was refused");
                        }
                    });
                }
                Err(error) => {
                    blixard_util::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

/// Serves one connection, from the handshake until it closes.
async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    acceptor: &PeerAcceptor,
    handler: &Arc<dyn PeerHandler>,
    handshake: HandshakeSlot,
    joins: &Semaphore,
) -> Result<(), String> {
    connect::configure_socket(&stream);
    let timed_out = |_| format!("it did not authenticate within {} s", HANDSHAKE_TIMEOUT.as_secs());
    let tls_handshake = async { timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.map_err(timed_out)? };
    let (stream, cert_info, protocol) = handshake.run(tls_handshake).await?;
    drop(handshake);
    let service = Service::from_alpn(protocol.as_deref());
    if matches!(service, Some(Service::Raft | Service::Leader)) {
        connect::set_short_user_timeout(stream.get_ref().0);
    }
    // Close a member's connections when it is removed. The 9P server revokes its own sessions, and an RPC caller must
    // be able to learn of its removal.
    let removal = match (&cert_info, service) {
        (Some(cert_info), Some(Service::Raft | Service::Leader | Service::Archive | Service::Guest)) => {
            handler.wait_for_removal(cert_info.clone())
        }
        _ => Box::pin(std::future::pending()),
    };
    tokio::select! {
        biased;
        () = removal => Err("the node was removed".to_owned()),
        result = dispatch(stream, cert_info, service, from, handler, joins) => result,
    }
}

async fn dispatch(
    stream: ServerStream,
    cert_info: Option<CertInfo>,
    service: Option<Service>,
    from: SocketAddr,
    handler: &Arc<dyn PeerHandler>,
    joins: &Semaphore,
) -> Result<(), String> {
    let service = service.ok_or("it requested an unsupported protocol")?;
    match (service, cert_info) {
        (Service::Join, _) => {
            let too_many = |_| format!("the limit of {JOINS_MAX} concurrent join requests is reached");
            let _permit = joins.try_acquire().map_err(too_many)?;
            serve_rpc(stream, None, handler).await
        }
        (_, None) => Err("the client presented no certificate".to_owned()),
        (Service::Ninep, Some(cert_info)) => {
            handler.serve_ninep(stream, cert_info, from).await;
            Ok(())
        }
        (_, Some(cert_info)) => {
            cert_info.check_purpose(CertPurpose::Node)?;
            match service {
                Service::Rpc => serve_rpc(stream, Some(cert_info), handler).await,
                Service::Leader => serve_leader_requests(stream, cert_info, handler).await,
                Service::Raft => serve_raft(stream, handler).await,
                Service::Archive => archive::serve(stream, |request| handler.handle_archive(request)).await,
                Service::Migration => handler.accept_migration(stream, cert_info).await,
                Service::Guest => {
                    handler.serve_guest(stream).await;
                    Ok(())
                }
                Service::Ninep | Service::Join => Ok(()),
            }
        }
    }
}

/// Serves another member's Raft messages, one at a time.
async fn serve_raft(mut stream: ServerStream, handler: &Arc<dyn PeerHandler>) -> Result<(), String> {
    loop {
        // A closed connection is not an error, nor is a message that arrives before Raft starts or after it stops. The
        // connection closes and the peer retries.
        let Ok(message) = leader_client::read(&mut stream, handler.raft_bytes_max()).await else { return Ok(()) };
        let Some(response) = handler.handle_raft(message).await else { return Ok(()) };
        if let Err(error) = leader_client::write(&mut stream, &response).await {
            blixard_util::debug!(%error, "cannot send a response");
            return Ok(());
        }
    }
}

/// Serves requests to the leader, one at a time, until the peer disconnects.
async fn serve_leader_requests(
    mut stream: ServerStream,
    cert_info: CertInfo,
    handler: &Arc<dyn PeerHandler>,
) -> Result<(), String> {
    loop {
        // A closed connection is not an error.
        let Ok(request) = leader_client::read(&mut stream, handler.leader_bytes_max()).await else { return Ok(()) };
        // After this timeout the caller has given up and tries another node. Continuing would only delay callers that
        // still wait.
        let Ok(response) =
            timeout(leader_client::RESPONSE_TIMEOUT, handler.handle_leader_request(request, cert_info.clone())).await
        else {
            return Ok(());
        };
        let response = response.ok_or("the node is starting and has no log yet")?;
        if let Err(error) = leader_client::write(&mut stream, &response).await {
            blixard_util::debug!(%error, "cannot send a response");
            return Ok(());
        }
    }
}

async fn serve_rpc(
    mut stream: ServerStream,
    caller: Option<CertInfo>,
    handler: &Arc<dyn PeerHandler>,
) -> Result<(), String> {
    let received = timeout(HANDSHAKE_TIMEOUT, read(&mut stream)).await;
    let request: PeerRequest = received.map_err(|_| "it sent no request in time".to_owned())??;
    let exchange = async {
        let joins = matches!(request, PeerRequest::Join { .. });
        if joins != caller.is_none() {
            return Err("only a join request may use the join protocol; all others require a certificate".to_owned());
        }
        let response = handler.handle_rpc(request, caller).await;
        write(&mut stream, &response).await
    };
    timeout(RPC_TIMEOUT, exchange).await.map_err(|_| "the request timed out".to_owned())?
}
