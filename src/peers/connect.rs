//! Connections to other nodes.

use super::{CONNECT_TIMEOUT, Service, UNACKED_TIMEOUT, host_and_port};
use crate::ninep::identity::Identity;
use crate::ninep::sockets;
use crate::ninep::tls::{self, ClientStream};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Connects to another node, for this.
///
/// # Errors
/// Why not, as a sentence.
pub async fn connect(identity: &Identity, address: &str, service: Service) -> Result<ClientStream, String> {
    let (host, stream) = dial(address).await?;
    let handshake = tls::connect_with_protocol(identity, &host, stream, service.protocol());
    timeout(CONNECT_TIMEOUT, handshake).await.map_err(|_elapsed| timeout_message(address))?
}

/// A TCP connection to an address, and its host.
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
    format!("{address} has not answered within {} s", CONNECT_TIMEOUT.as_secs())
}

/// No waiting for more to send, and none for ever for who is gone.
pub(super) fn configure_socket(stream: &TcpStream) {
    if let Err(error) = sockets::configure(stream) {
        tracing::debug!(%error, "a connection is not looked after");
    }
}

/// Among nodes, who soon make another connection: who does not acknowledge what was sent is soon given up. A connection on which nothing is sent
/// for long ends with the first question for a sign of life that gets lost, so that this is nothing for users.
pub(super) fn set_short_user_timeout(stream: &TcpStream) {
    let timeout_ms = u32::try_from(UNACKED_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms) {
        tracing::debug!(%error, "TCP_USER_TIMEOUT could not be set");
    }
}
