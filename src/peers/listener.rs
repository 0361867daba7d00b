//! The port at which other nodes, and users over TLS, come in: the handshake, who it is, what for, and on to whoever serves that.

use super::rpc::{PeerRequest, PeerResponse, RPC_TIMEOUT, read, write};
use super::{Service, connect, leader_client};
use crate::ninep::tls::cert_info::{CertInfo, CertPurpose};
use crate::ninep::tls::handshake_limit::{HandshakeLimiter, HandshakeSlot};
use crate::ninep::tls::{HANDSHAKE_TIMEOUT, PeerAcceptor, ServerStream};
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long it is waited before the next accept(2) when the machine has no descriptor or memory left for one.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Connections of nodes at a time. Those of users are counted where 9P is served.
const CONNECTIONS_MAX: usize = 4096;
/// Of them, machines that want to join at a time. They have proved nothing, so that they have few places, and none of the others'.
pub const JOINS_MAX: usize = 16;

/// Who serves what comes in.
pub trait PeerHandler: Send + Sync + 'static {
    /// A connection for 9P, of a user or a node, to its end.
    fn serve_ninep(&self, stream: ServerStream, cert_info: CertInfo, from: SocketAddr) -> BoxFuture<'static, ()>;
    /// What another member of Raft says, of at most so many bytes, and the answer. None: it is not for this node, or not yet.
    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// The longest that it may say, in bytes.
    fn raft_bytes_max(&self) -> u32;
    /// A question to the node that leads the log, as bytes; the answer, too. None: the node has no log yet.
    fn handle_leader_request(&self, request: Vec<u8>, cert_info: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// Returns when this node is no member any more.
    fn wait_for_removal(&self, cert_info: CertInfo) -> BoxFuture<'static, ()>;
    /// The longest such question, in bytes.
    fn leader_bytes_max(&self) -> u32;
    /// A question of a node; `caller` is None for one that wants to join.
    fn handle_rpc(&self, request: PeerRequest, caller: Option<CertInfo>) -> BoxFuture<'static, PeerResponse>;
}

/// Serves until `stop`.
pub async fn serve(
    listener: TcpListener,
    acceptor: PeerAcceptor,
    handler: Arc<dyn PeerHandler>,
    stop: CancellationToken,
) {
    let handshakes = HandshakeLimiter::default();
    let joins = Arc::new(Semaphore::new(JOINS_MAX));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(joined) = connections.join_next() => {
                if let Err(error) = joined { tracing::error!(%error, "a connection has panicked, and was closed") }
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    let handshake = handshakes.admit(from);
                    let (acceptor, handler, joins) = (acceptor.clone(), handler.clone(), joins.clone());
                    connections.spawn(async move {
                        let result = serve_connection(stream, from, &acceptor, &handler, handshake, &joins).await;
                        if let Err(why) = result {
                            tracing::warn!(%from, %why, "a connection was refused");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "no connection could be accepted");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

/// A connection from its handshake to its end.
async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    acceptor: &PeerAcceptor,
    handler: &Arc<dyn PeerHandler>,
    handshake: HandshakeSlot,
    joins: &Semaphore,
) -> Result<(), String> {
    connect::configure_socket(&stream);
    let timed_out = |_| format!("it has not proved who it is within {} s", HANDSHAKE_TIMEOUT.as_secs());
    let tls_handshake = async { timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.map_err(timed_out)? };
    let (stream, cert_info, protocol) = handshake.run(tls_handshake).await?;
    drop(handshake);
    let service = Service::from_alpn(protocol.as_deref());
    if matches!(service, Some(Service::Raft | Service::Leader)) {
        connect::set_short_user_timeout(stream.get_ref().0);
    }
    // What a node has open ends when it is removed; whose 9P is served is looked at there, and who asks is to hear it.
    let removal = match (&cert_info, service) {
        (Some(cert_info), Some(Service::Raft | Service::Leader)) => handler.wait_for_removal(cert_info.clone()),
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
    let service = service.ok_or("it asks for a protocol that is not spoken here")?;
    match (service, cert_info) {
        (Service::Join, _) => {
            let too_many = |_| format!("{JOINS_MAX} others ask to be let in, which is the most at a time");
            let _permit = joins.try_acquire().map_err(too_many)?;
            serve_rpc(stream, None, handler).await
        }
        (_, None) => Err("the client has shown no certificate".to_owned()),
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
                Service::Ninep | Service::Join => Ok(()),
            }
        }
    }
}

/// Answers one message of another member's Raft after the other.
async fn serve_raft(mut stream: ServerStream, handler: &Arc<dyn PeerHandler>) -> Result<(), String> {
    loop {
        // Its end is no fault; nor is a message for who is not there yet, or not any more: the connection ends, and the other tries again.
        let Ok(message) = leader_client::read(&mut stream, handler.raft_bytes_max()).await else { return Ok(()) };
        let Some(response) = handler.handle_raft(message).await else { return Ok(()) };
        if let Err(error) = leader_client::write(&mut stream, &response).await {
            tracing::debug!(%error, "an answer could not be given");
            return Ok(());
        }
    }
}

/// Answers one question after the other, until the other side has had enough.
async fn serve_leader_requests(
    mut stream: ServerStream,
    cert_info: CertInfo,
    handler: &Arc<dyn PeerHandler>,
) -> Result<(), String> {
    loop {
        // Its end is no fault.
        let Ok(request) = leader_client::read(&mut stream, handler.leader_bytes_max()).await else { return Ok(()) };
        // Whoever asks waits no longer, and asks another: what is carried on for nobody stands in the way of those who still wait.
        let Ok(response) =
            timeout(leader_client::RESPONSE_TIMEOUT, handler.handle_leader_request(request, cert_info.clone())).await
        else {
            return Ok(());
        };
        let response = response.ok_or("the node is starting and has no log yet")?;
        if let Err(error) = leader_client::write(&mut stream, &response).await {
            tracing::debug!(%error, "an answer could not be given");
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
    let request: PeerRequest = received.map_err(|_| "it has not said what it wants".to_owned())??;
    let exchange = async {
        let joins = matches!(request, PeerRequest::Join { .. });
        if joins != caller.is_none() {
            return Err("a machine joins before it has a certificate, and asks everything else with it".to_owned());
        }
        let response = handler.handle_rpc(request, caller).await;
        write(&mut stream, &response).await
    };
    timeout(RPC_TIMEOUT, exchange).await.map_err(|_| "the answer took too long".to_owned())?
}
