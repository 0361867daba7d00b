//! Serves the names of VMs: accepts clients, ends their TLS, and passes their requests to guests.
//!
//! The daemon decides who may enter, and supplies the connections to guests, wherever those run.

mod client;
mod daemon;
mod headers;
mod login;
mod pool;
pub mod protocol;
mod upstream;

use crate::fair_share::FairShare;
use crate::link::Link;
use crate::proxy::{Dialect, HANDSHAKE_TIMEOUT, HTTP2, Session};
use crate::socket::{self, Socket, Stream};
use blixard_text::host;
use blixard_util::task::{TaskKind, TaskSet};
use client::Client;
use daemon::Daemon;
use futures::FutureExt;
use socket2::SockRef;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

static CONNECTION: TaskKind = TaskKind::new("ingress-connection");

const CONNECTIONS_MAX: usize = 4_096;
/// More than two for each connection to a guest, which the daemon limits.
const UPSTREAM_TASKS_MAX: usize = 16_384;
/// For a client that accepts no data.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const WINDOW_BYTES: u32 = 1 << 20;
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// The name of tls-alpn-01 in ALPN (RFC 8737).
const ACME_CHALLENGE: &[u8] = b"acme-tls/1";

struct Ingress {
    daemon: Daemon,
    /// Where plain HTTP is redirected to.
    https_port: u16,
    sources: FairShare<IpAddr>,
    /// Owns the connections to guests, which outlive their first clients.
    upstreams: Arc<Session>,
}

pub(crate) fn start(sockets: Vec<OwnedFd>, tasks: &mut TaskSet) -> io::Result<()> {
    let missing = || io::Error::other("out of file descriptors");
    let mut sockets = sockets.into_iter();
    let daemon = Daemon::new(Link::new(sockets.next().ok_or_else(missing)?)?);
    let listeners = sockets.map(|socket| TcpListener::from_std(socket.into())).collect::<io::Result<Vec<_>>>()?;
    let ingress = Arc::new(Ingress {
        daemon,
        https_port: listeners.first().ok_or_else(missing)?.local_addr()?.port(),
        sources: FairShare::new(CONNECTIONS_MAX),
        upstreams: Session::new(Arc::new(Semaphore::new(UPSTREAM_TASKS_MAX))),
    });
    for listener in listeners {
        tasks.spawn(accept_all(ingress.clone(), listener));
    }
    Ok(())
}

async fn accept_all(ingress: Arc<Ingress>, listener: TcpListener) {
    let mut connections = TaskSet::new(&CONNECTION);
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            stream = socket::accept(&listener) => drop(connections.spawn(serve(ingress.clone(), stream).map(drop))),
        }
    }
}

async fn serve(ingress: Arc<Ingress>, stream: TcpStream) -> io::Result<()> {
    let address = stream.peer_addr()?.ip().to_canonical();
    let _slot = ingress.sources.take(source_of(address)).ok_or(io::ErrorKind::QuotaExceeded)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
    let Greeted { stream, dialect, tls_name } = timeout(HANDSHAKE_TIMEOUT, greet(&ingress.daemon, stream)).await??;
    Client::serve(ingress, address, tls_name, stream, dialect).await
}

/// One machine has a whole /64 of IPv6.
fn source_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

struct Greeted {
    stream: Box<dyn Stream>,
    dialect: Dialect,
    /// None for plain HTTP.
    tls_name: Option<String>,
}

async fn greet(daemon: &Daemon, stream: TcpStream) -> io::Result<Greeted> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    let socket = Socket::new(stream)?;
    if first != [TLS_HANDSHAKE_RECORD] {
        return Ok(Greeted { stream: Box::new(socket), dialect: Dialect::Http1, tls_name: None });
    }
    let handshake = LazyConfigAcceptor::new(Default::default(), socket).await?;
    let name = handshake.client_hello().server_name().and_then(host::normalize).ok_or(io::ErrorKind::InvalidInput)?;
    let is_challenge = handshake.client_hello().alpn().is_some_and(|offered| offered.eq([ACME_CHALLENGE]));
    if is_challenge {
        handshake.into_stream(daemon.challenge(&name).await?).await?.shutdown().await?;
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    let stream = handshake.into_stream(daemon.certificate(&name).await?).await?;
    let dialect = if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
        Dialect::Http2 { window_bytes: WINDOW_BYTES }
    } else {
        Dialect::Http1
    };
    Ok(Greeted { stream: Box::new(stream), dialect, tls_name: Some(name) })
}
