//! Authentication and admission: turns an accepted connection into a session. Each rejected peer is logged with the
//! reason.

use super::connection::{Connection, ConnectionEnd};
use super::counting_stream::CountingStream;
use super::listener::Accepted;
use super::peer::Peer;
use super::session::{NinepSession, ProtocolError};
use blixard_fs_tree::sessions::{SessionGuard, Sessions};
use blixard_fs_tree::{Credential, Tree};
use blixard_ninep::tls::cert_info::{CertInfo, CertPurpose};
use blixard_ninep::tls::handshake_limit::HandshakeLimiter;
use blixard_ninep::tls::{self, HANDSHAKE_TIMEOUT};
use blixard_ninep::{Malformed, sockets};
use blixard_util::clock::system_millis;
use std::future::Future;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The first bytes of a TLS handshake: the record type and the major version.
const TLS_PREFIX: [u8; 2] = [0x16, 0x03];

/// The credential that a certificate proves.
pub(super) fn credential(cert: &CertInfo) -> Credential {
    let CertInfo { name, node, serial, issued_ms, expires_ms, purpose, .. } = cert.clone();
    match purpose {
        CertPurpose::Node => Credential::Node { name, number: node, user: String::new() },
        CertPurpose::User | CertPurpose::Other => Credential::Certificate { name, serial, issued_ms, expires_ms },
    }
}

/// Authenticates and admits the connections of all listeners.
pub(super) struct Authenticator {
    tree: Arc<dyn Tree>,
    guest_uids: Option<Range<u32>>,
    sessions: Arc<Sessions>,
    handshakes: HandshakeLimiter,
}

impl Authenticator {
    pub fn new(tree: Arc<dyn Tree>, guest_uids: Option<Range<u32>>, sessions: Arc<Sessions>) -> Authenticator {
        Authenticator { tree, guest_uids, sessions, handshakes: HandshakeLimiter::default() }
    }

    /// Serves a connection until it ends.
    pub async fn serve(&self, accepted: Accepted) {
        let guest_uids = self.guest_uids.clone();
        match accepted {
            Accepted::Unix(stream) => match Peer::of_unix(&stream, guest_uids) {
                Ok(peer) => self.serve_peer(stream, peer).await,
                Err(error) => {
                    log_refusal("unix", &format!("cannot get the peer's credentials from the kernel: {error}"))
                }
            },
            Accepted::Loopback(stream, address) => {
                configure_socket(&stream, address);
                match loopback_peer(&stream, address, guest_uids).await {
                    Ok(peer) => self.serve_peer(stream, peer).await,
                    Err(why) => log_refusal(&address.to_string(), &why),
                }
            }
            Accepted::Insecure(stream, address) => {
                configure_socket(&stream, address);
                self.serve_peer(stream, Peer::of_insecure(address)).await;
            }
            Accepted::Tls(stream, address, acceptor) => {
                configure_socket(&stream, address);
                match self.handshake(stream, address, &acceptor).await {
                    Ok((stream, cert)) => self.serve_certified(stream, cert, address).await,
                    Err(why) => log_refusal(&address.to_string(), &why),
                }
            }
        }
    }

    /// Serves a peer that has authenticated with this certificate.
    pub async fn serve_certified(&self, stream: impl AsyncRead + AsyncWrite + Unpin, cert: CertInfo, from: SocketAddr) {
        let peer = Peer::of_certificate(from, credential(&cert));
        until_expired(&cert, self.serve_peer(stream, peer)).await;
    }

    /// Serves a private point-to-point channel.
    pub async fn serve_channel(&self, stream: impl AsyncRead + AsyncWrite + Unpin, credential: Credential) {
        let from = "channel".to_owned();
        self.serve_peer(stream, Peer { credential, auth_method: "channel", from }).await;
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        acceptor: &tls::Acceptor,
    ) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<>, CertInfo), String> {
        let timed_out = |_elapsed| format!("the TLS handshake did not finish within {} s", HANDSHAKE_TIMEOUT.as_secs());
        let handshake = async { timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.map_err(timed_out)? };
        self.handshakes.admit(from).run(handshake).await
    }

    async fn serve_peer(&self, stream: impl AsyncRead + AsyncWrite + Unpin, peer: Peer) {
        let from = peer.from.clone();
        let slot = match self.register(&peer) {
            Ok(slot) => slot,
            Err(why) => return log_refusal(&from, &why),
        };
        let session_info = slot.session().clone();
        let session = NinepSession::new(self.tree.clone(), peer, session_info.clone());
        let connection = Connection::new(CountingStream { stream, session: session_info.clone() }, session);
        tokio::select! {
            end = connection.run() => log_end(&from, &end),
            why = session_info.terminated() => {
                blixard_util::warn!(%from, user = %session_info.identity.user, %why, "a connection was closed");
            }
        }
    }

    /// Registers the connection first and checks the identity again afterwards. The revocation watcher sees every
    /// registered connection, so a concurrent change is caught either there or here.
    fn register(&self, peer: &Peer) -> Result<SessionGuard, String> {
        let identity = peer.connection_identity(&*self.tree);
        let slot = self.sessions.register(identity.clone()).map_err(|refusal| refusal.message)?;
        self.tree.admit(&peer.credential).map_err(|refusal| refusal.message)?;
        if peer.connection_identity(&*self.tree) == identity {
            Ok(slot)
        } else {
            Err("busy: the peer's user changed while it was connecting; connect again".to_owned())
        }
    }
}

fn log_end(from: &str, end: &ConnectionEnd) {
    match end {
        ConnectionEnd::Protocol(broken) => log_refusal(from, &format!("{broken}{}", hint(broken))),
        ConnectionEnd::VersionTimeout => log_refusal(from, &end.to_string()),
        ConnectionEnd::Closed | ConnectionEnd::Socket(_) => blixard_util::debug!(%from, %end, "a 9P connection ended"),
    }
}

fn log_refusal(from: &str, why: &str) {
    blixard_util::warn!(%from, %why, "a connection was refused");
}

fn configure_socket(stream: &TcpStream, peer: SocketAddr) {
    if let Err(error) = sockets::configure(stream) {
        blixard_util::debug!(%peer, %error, "cannot set the socket options of a connection");
    }
}

async fn loopback_peer(
    stream: &TcpStream,
    address: SocketAddr,
    guest_uids: Option<Range<u32>>,
) -> Result<Peer, String> {
    let local = stream.local_addr().map_err(|error| error.to_string())?;
    if !address.ip().to_canonical().is_loopback() {
        return Err("the peer is not on loopback, and plain TCP is served only there".to_owned());
    }
    let looked_up = tokio::task::spawn_blocking(move || Peer::of_loopback(address, local, guest_uids)).await;
    let unknown = |error| format!("cannot get the peer's credentials from the kernel: {error}");
    let peer = looked_up.map_err(|error| unknown(error.to_string()))?.map_err(|error| unknown(error.to_string()))?;
    // If the connection was reset meanwhile, the lookup may have found a new owner of the port, while the old peer's
    // data is still readable.
    stream.peer_addr().map_err(|_reset| "the peer disconnected before it was identified".to_owned())?;
    Ok(peer)
}

/// A guess at the client's mistake, from the bytes that it sent.
fn hint(broken: &ProtocolError) -> &'static str {
    match broken {
        ProtocolError::Malformed(Malformed::Size { size, .. }) if size.to_le_bytes().starts_with(&TLS_PREFIX) => {
            "; it looks like TLS, which only tls! listeners accept"
        }
        _ => "",
    }
}

/// Runs the connection until it ends or its certificate expires.
async fn until_expired(cert: &CertInfo, connection: impl Future<Output = ()>) {
    let now_ms = match system_millis() {
        Ok(now_ms) => now_ms,
        Err(error) => {
            return log_refusal(&cert.name, &format!("cannot check whether the certificate is valid: {error}"));
        }
    };
    let left_ms = cert.expires_ms.saturating_sub(now_ms);
    tokio::select! {
        () = connection => {}
        () = sleep(Duration::from_millis(left_ms)) => {
            blixard_util::warn!(user = %cert.name, serial = %cert.serial,
                "a connection was closed: its certificate has expired");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpSocket};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reused_port_does_not_identify_the_old_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        let connect = async |from: &str| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(from.parse().unwrap()).unwrap();
            socket.connect(server).await.unwrap()
        };
        let mut first = connect("127.0.0.1:0").await;
        let from = first.local_addr().unwrap();
        let (accepted, address) = listener.accept().await.unwrap();
        assert!(loopback_peer(&accepted, address, None).await.is_ok());
        first.write_all(b"what is to be done in another's name").await.unwrap();
        first.set_zero_linger().unwrap();
        drop(first);
        let second = connect(&from.to_string()).await;
        let (second_accepted, _) = listener.accept().await.unwrap();
        assert!(loopback_peer(&accepted, address, None).await.is_err());
        assert!(loopback_peer(&second_accepted, address, None).await.is_ok());
        drop(second);
    }
}
