//! Outgoing connections to other nodes.

use super::{CONNECT_TIMEOUT, Service, UNACKED_TIMEOUT, host_and_port};
use blixard_ninep::identity::Identity;
use blixard_ninep::sockets;
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_ninep::tls::{self, ClientStream};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Opens a TLS connection to another node for `service`.
pub async fn connect(identity: &Identity, address: &str, service: Service) -> Result<ClientStream, String> {
    let (host, stream) = dial(address).await?;
    let handshake = tls::connect_with_protocol(identity, &host, stream, service.protocol());
    timeout(CONNECT_TIMEOUT, handshake).await.map_err(|_elapsed| timeout_message(address))?
}

/// Opens a channel for a guest's data to the node with this id. No other node will do.
pub async fn open_channel(
    identity: &Identity,
    address: &str,
    node: u64,
    service: Service,
) -> Result<ClientStream, String> {
    let stream = connect(identity, address, service).await?;
    let (socket, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let server = CertInfo::from_der(certificate.ok_or("the server presented no certificate")?)?;
    if server.node != Some(node) {
        return Err(format!("{address} belongs to '{}', which is not node {node}", server.name));
    }
    // Restores the long TCP_USER_TIMEOUT: a channel cannot reconnect, and has a deadline on its progress instead.
    configure_socket(socket);
    Ok(stream)
}

/// Opens a TCP connection to `address`, and returns it with the address's host part.
pub(super) async fn dial(address: &str) -> Result<(String, TcpStream), String> {
    let (host, port) = host_and_port(address).map_err(|refusal| refusal.message)?;
    let connecting = timeout(CONNECT_TIMEOUT, sockets::connect(&host, port));
    let stream = connecting
        .await
        .map_err(|_elapsed| timeout_message(address))?
        .map_err(|error| format!("{address}: {error}"))?;
    configure_socket(&stream);
    set_short_user_timeout(&stream);
    Ok((host, stream))
}

fn timeout_message(address: &str) -> String {
    format!("{address} did not respond within {} s", CONNECT_TIMEOUT.as_secs())
}

/// Sets TCP_NODELAY and keepalive. A failure is only logged.
pub(super) fn configure_socket(stream: &TcpStream) {
    if let Err(error) = sockets::configure(stream) {
        blixard_util::debug!(%error, "cannot set the socket options");
    }
}

/// Sets a short TCP_USER_TIMEOUT, for connections between nodes, which reconnect quickly. It is unsuitable for users:
/// an idle connection would close after one lost keepalive probe.
pub(super) fn set_short_user_timeout(stream: &TcpStream) {
    let timeout_ms = u32::try_from(UNACKED_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms) {
        blixard_util::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}
