//! Connects to listed hosts on behalf of one connection of a guest.

use super::guard::Forbidden;
use super::guest::{Guest, NOT_LISTED};
use super::policy::{Policy, Proxy};
use super::tunnel;
use crate::proxy::HANDSHAKE_TIMEOUT;
use crate::socket::Socket;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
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
    /// None if the proxy has chosen it.
    address: Option<IpAddr>,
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
        let is_address_allowed = match address {
            Some(address) => policy.guard.check(*address).is_ok(),
            None => policy.is_resolved_by_proxy(name),
        };
        policy.allows(name, self.port) && is_address_allowed && secrets.iter().all(|secret| remaining.contains(secret))
    }

    pub(super) async fn dial(&self, name: &str) -> io::Result<Socket> {
        let Dialer { guest, port, .. } = self;
        let destination = format!("{name}:{port}");
        let policy = guest.policy();
        if !policy.allows(name, *port) {
            return Err(guest.deny(destination, NOT_LISTED));
        }
        let connected = match policy.proxy_for(name) {
            Some(proxy) if proxy.resolves => {
                in_time(self.tunnel(proxy, destination.clone())).await.map(|stream| (stream, None))
            }
            proxy => {
                let addresses = self.checked_addresses(&policy, name).await?;
                let connected = in_time(first_of(addresses, |address| self.connect(proxy, address))).await;
                connected.map(|(stream, address)| (stream, Some(address)))
            }
        };
        let through = if policy.proxy_for(name).is_some() { " through the proxy" } else { "" };
        let (stream, address) =
            connected.map_err(|error| guest.fail(&destination, format!("cannot connect to it{through}: {error}")))?;
        let secrets = policy.secrets_for(name, *port);
        *self.reached.lock() = Some(Reached { name: name.to_owned(), address, secrets });
        // `revoked` has not seen a change that came during those waits.
        if !self.is_allowed_by(&guest.policy()) {
            return Err(guest.deny(destination, NOT_LISTED));
        }
        Socket::new(stream)
    }

    async fn checked_addresses(&self, policy: &Policy, name: &str) -> io::Result<Vec<IpAddr>> {
        let Dialer { guest, port, .. } = self;
        let destination = format!("{name}:{port}");
        let hint =
            if policy.proxy_for(name).is_some() { "; if only the proxy can, set proxy-resolves=yes" } else { "" };
        let resolved = in_time(guest.resolver.resolve(name, &policy.resolvers)).await;
        let mut addresses =
            resolved.map_err(|error| guest.fail(&destination, format!("cannot resolve it: {error}{hint}")))?;
        addresses.truncate(ADDRESSES_MAX);
        for address in &addresses {
            policy.guard.check(*address).map_err(|reason| guest.deny(&destination, reason))?;
            if is_of_this_host(address.to_canonical())? {
                return Err(guest.deny(destination, Forbidden::Cluster));
            }
        }
        Ok(addresses)
    }

    async fn connect(&self, proxy: Option<&Proxy>, address: IpAddr) -> io::Result<TcpStream> {
        let target = SocketAddr::new(address, self.port);
        match proxy {
            // Given the name, the proxy could find another address than the one that was checked.
            Some(proxy) => self.tunnel(proxy, target.to_string()).await,
            None => TcpStream::connect(target).await,
        }
    }

    /// An admin has chosen the proxy, so its own address needs no check.
    async fn tunnel(&self, proxy: &Proxy, target: String) -> io::Result<TcpStream> {
        let mut stream = match proxy.address.parse::<SocketAddr>() {
            Ok(address) => TcpStream::connect(address).await?,
            Err(_) => {
                let (name, port) = proxy.address.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
                let port: u16 = port.parse().map_err(io::Error::other)?;
                let addresses = self.guest.resolver.resolve(name, &[]).await?;
                first_of(addresses, |address| TcpStream::connect(SocketAddr::new(address, port))).await?.0
            }
        };
        tunnel::open(&mut stream, &target).await?;
        Ok(stream)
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

/// The first connection that succeeds, and its address.
async fn first_of<F: Future<Output = io::Result<TcpStream>>>(
    addresses: Vec<IpAddr>,
    connect: impl Fn(IpAddr) -> F,
) -> io::Result<(TcpStream, IpAddr)> {
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::ErrorKind::NotFound.into();
    loop {
        if let Some(address) = untried.next() {
            attempts.push(connect(address).map_ok(move |stream| (stream, address)));
        }
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}
