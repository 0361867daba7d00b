//! Connects to listed hosts on behalf of one connection of a guest.

use super::guard::Forbidden;
use super::guest::{Guest, NOT_LISTED};
use super::policy::Policy;
use crate::proxy::HANDSHAKE_TIMEOUT;
use crate::socket::Socket;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The head start of an address over the next one (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const ADDRESSES_MAX: usize = 16;

pub(super) struct Dialer {
    pub(super) guest: Arc<Guest>,
    pub(super) port: u16,
    reached: Mutex<Option<Reached>>,
}

/// What the policy must go on allowing.
struct Reached {
    name: String,
    address: IpAddr,
    /// A websocket or a streamed reply may still depend on them.
    secrets: Vec<String>,
}

impl Dialer {
    pub(super) fn new(guest: Arc<Guest>, port: u16) -> Dialer {
        Dialer { guest, port, reached: Mutex::default() }
    }

    /// Resolves when the policy no longer allows the last connection.
    pub(super) async fn revoked(&self) {
        // The guest owns the sender, so this cannot fail.
        let _ = self.guest.policy.subscribe().wait_for(|policy| !self.is_allowed_by(policy)).await;
    }

    fn is_allowed_by(&self, policy: &Policy) -> bool {
        let Some(Reached { name, address, secrets }) = &*self.reached.lock() else { return true };
        let remaining = policy.secrets_for(name, self.port);
        policy.allows(name, self.port)
            && policy.guard.check(*address).is_ok()
            && secrets.iter().all(|secret| remaining.contains(secret))
    }

    pub(super) async fn dial(&self, name: &str) -> io::Result<Socket> {
        let Dialer { guest, port, .. } = self;
        let destination = format!("{name}:{port}");
        let policy = guest.policy();
        if !policy.allows(name, *port) {
            return Err(guest.deny(destination, NOT_LISTED));
        }
        let resolved = in_time(guest.resolver.resolve(name, &policy.resolvers)).await;
        let mut addresses =
            resolved.map_err(|error| guest.fail(&destination, format!("cannot resolve it: {error}")))?;
        addresses.truncate(ADDRESSES_MAX);
        for address in &addresses {
            policy.guard.check(*address).map_err(|reason| guest.deny(&destination, reason))?;
            if is_of_this_host(address.to_canonical())? {
                return Err(guest.deny(destination, Forbidden::Cluster));
            }
        }
        let connected = in_time(connect_to_any(addresses, *port)).await;
        let stream = connected.map_err(|error| guest.fail(&destination, format!("cannot connect to it: {error}")))?;
        let secrets = policy.secrets_for(name, *port);
        *self.reached.lock() = Some(Reached { name: name.to_owned(), address: stream.peer_addr()?.ip(), secrets });
        // `revoked` has not seen a change that came during those waits.
        if !self.is_allowed_by(&guest.policy()) {
            return Err(guest.deny(destination, NOT_LISTED));
        }
        Socket::new(stream)
    }

    /// Succeeds only if the server has a trusted certificate for the name.
    pub(super) async fn dial_tls(&self, name: &str, protocols: &[&[u8]]) -> io::Result<TlsStream<Socket>> {
        let mut config = self.guest.tls.clone();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let expected = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let handshake = TlsConnector::from(Arc::new(config)).connect(expected, self.dial(name).await?);
        in_time(handshake).await.map_err(|error| {
            self.guest.fail(format!("{name}:{}", self.port), format!("the node cannot verify it: {error}"))
        })
    }
}

pub(super) async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HANDSHAKE_TIMEOUT, step).await?
}

/// Asks the routing table, and sends nothing. A successful bind alone proves nothing with `ip_nonlocal_bind`.
fn is_of_this_host(address: IpAddr) -> io::Result<bool> {
    // IPv6 prefers the destination itself as the source. IPv4 routes only from an address that the host has.
    let source = if address.is_ipv4() { address } else { Ipv6Addr::UNSPECIFIED.into() };
    match UdpSocket::bind((source, 0)) {
        Ok(socket) => Ok(socket.connect((address, 1)).is_ok() && socket.local_addr()?.ip() == address),
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(false),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn connect_to_any(addresses: Vec<IpAddr>, port: u16) -> io::Result<TcpStream> {
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::ErrorKind::NotFound.into();
    loop {
        attempts.extend(untried.next().map(|address| TcpStream::connect(SocketAddr::new(address, port))));
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}
