//! Serves the names of VMs: accepts clients, ends their TLS, and passes their requests to guests.
//!
//! The daemon decides who may enter, and supplies the connections to guests, wherever those run.

mod client;
mod cors;
mod daemon;
mod guest_stream;
mod headers;
mod login;
mod pool;
pub mod protocol;
pub mod request_log;
mod upstream;

use crate::fair_share::FairShare;
use crate::link::Link;
use crate::proxy::{Dialect, HANDSHAKE_TIMEOUT, HTTP2, Session};
use crate::socket::{self, Socket, Stream};
use crate::uplink::{WAIT_MAX, until};
use blixard_text::host;
use blixard_util::task::{TaskKind, TaskSet};
use client::Client;
use daemon::Daemon;
use futures::FutureExt;
use request_log::RequestLog;
use socket2::SockRef;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::LazyConfigAcceptor;

static LISTENER: TaskKind = TaskKind::new("ingress");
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
    https_port: AtomicU16,
    sources: FairShare<IpAddr>,
    /// Owns the connections to guests, which outlive their first clients.
    upstreams: Arc<Session>,
    log: Arc<RequestLog>,
    /// True once the first daemon is gone. New clients then wait in the listeners' backlog for a new gateway.
    is_draining: watch::Sender<bool>,
}

impl Ingress {
    async fn draining(&self) {
        let _never_closed = self.is_draining.subscribe().wait_for(|is_draining| *is_draining).await.is_ok();
    }
}

/// The listeners, and the connections that they have accepted.
pub(crate) struct Visitors {
    ingress: Arc<Ingress>,
    /// They are kept open for the next daemon.
    listeners: Vec<OwnedFd>,
    /// When they are closed, so that clients turn to another node.
    expiry: Option<Instant>,
    tasks: TaskSet,
}

impl Visitors {
    pub(crate) fn new() -> Visitors {
        let ingress = Arc::new(Ingress {
            daemon: Daemon::default(),
            https_port: AtomicU16::new(host::HTTPS_PORT),
            sources: FairShare::new(CONNECTIONS_MAX),
            upstreams: Session::new(Arc::new(Semaphore::new(UPSTREAM_TASKS_MAX))),
            log: Arc::default(),
            is_draining: watch::Sender::default(),
        });
        Visitors { ingress, listeners: Vec::new(), expiry: None, tasks: TaskSet::new(&LISTENER) }
    }

    pub(crate) fn attach(&self, link: Link, https_port: u16) {
        self.ingress.https_port.store(https_port, Ordering::Relaxed);
        self.ingress.daemon.link().attach(Arc::new(link));
    }

    pub(crate) fn detach(&mut self) {
        self.ingress.daemon.link().detach();
        self.ingress.is_draining.send_replace(true);
        self.expiry.get_or_insert(Instant::now() + WAIT_MAX);
    }

    pub(crate) fn listen(&mut self, socket: OwnedFd) -> io::Result<()> {
        let listener = TcpListener::from_std(socket.try_clone()?.into())?;
        self.listeners.push(socket);
        self.tasks.spawn(accept_all(self.ingress.clone(), listener));
        Ok(())
    }

    pub(crate) fn surrender(&mut self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.listeners)
    }

    pub(crate) fn log(&self) -> &RequestLog {
        &self.ingress.log
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.listeners.is_empty() && self.tasks.is_empty()
    }

    /// Waits until the connections of a listener have ended, or the listeners have expired. Fails if a task panics.
    /// Cancel safe.
    pub(crate) async fn advance(&mut self) -> Result<(), String> {
        tokio::select! {
            Some((_, ended)) = self.tasks.join_next() => return ended,
            () = until(self.expiry) => {}
        }
        self.expiry = None;
        self.listeners.clear();
        Ok(())
    }
}

async fn accept_all(ingress: Arc<Ingress>, listener: TcpListener) {
    let mut connections = TaskSet::new(&CONNECTION);
    loop {
        tokio::select! {
            biased;
            () = ingress.draining() => break,
            Some(_ended) = connections.join_next() => {}
            stream = socket::accept(&listener) => drop(connections.spawn(serve(ingress.clone(), stream).map(drop))),
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve(ingress: Arc<Ingress>, stream: TcpStream) -> io::Result<()> {
    let address = stream.peer_addr()?.ip().to_canonical();
    let _slot = ingress.sources.take(source_of(address)).ok_or(io::ErrorKind::QuotaExceeded)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
    let Greeted { stream, dialect, tls_name } = greet(&ingress.daemon, stream).await?;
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
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    timeout_at(deadline, stream.peek(&mut first)).await??;
    let socket = Socket::new(stream)?;
    if first != [TLS_HANDSHAKE_RECORD] {
        return Ok(Greeted { stream: Box::new(socket), dialect: Dialect::Http1, tls_name: None });
    }
    let handshake = timeout_at(deadline, LazyConfigAcceptor::new(Default::default(), socket)).await??;
    let name = handshake.client_hello().server_name().and_then(host::normalize).ok_or(io::ErrorKind::InvalidInput)?;
    let is_challenge = handshake.client_hello().alpn().is_some_and(|offered| offered.eq([ACME_CHALLENGE]));
    // A wait for the daemon does not count against the client.
    let time_left = deadline.saturating_duration_since(Instant::now());
    let config = if is_challenge { daemon.challenge(&name).await? } else { daemon.certificate(&name).await? };
    let mut stream = timeout(time_left, handshake.into_stream(config)).await??;
    if is_challenge {
        timeout(time_left, stream.shutdown()).await??;
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    let dialect = if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
        Dialect::Http2 { window_bytes: WINDOW_BYTES }
    } else {
        Dialect::Http1
    };
    Ok(Greeted { stream: Box::new(stream), dialect, tls_name: Some(name) })
}
