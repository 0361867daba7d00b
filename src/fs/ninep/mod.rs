//! The 9P server, in three dialects: the tree over unix sockets, TLS and TCP. Knows `tree`, `sessions`, `ninep` and `text`.
//!
//! - [`listener`], [`peer`], [`sock_diag`], [`authenticator`]: where it listens, who is at the other end, and whether they may come in
//! - [`connection`], over a [`counted`] stream: bytes in, bytes out, backpressure
//! - [`session`]: messages; `fids` is its table, `waiting` holds what can't be answered at once
//! - `files`, `attributes`: what the messages do; `plain` those that 9P2000.L has not
//! - [`limits`]: what is bounded

mod attributes;
mod auth;
mod connection;
mod counted;
mod fids;
mod files;
mod legacy_dialects;
pub mod limits;
mod listener;
mod peer;
mod session;
mod sock_diag;
mod waiting;

pub use listener::ListenError;

use super::access::sessions::Sessions;
use super::access::sessions::USERS_CONNECTIONS_MAX;
use super::core::tree::Tree;
use crate::ninep::identity::{Identity, IdentityError};
use crate::ninep::tls;
use crate::ninep::tls::cert_info::{CertInfo, CertPurpose};
use crate::text::Dial;
use auth::Authenticator;
use listener::{Accepted, Listener};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// What the server has to be told.
#[derive(Debug, Clone, Default)]
pub struct ServerOptions {
    /// The uids under which guests run on this machine, if they are theirs alone; whoever has one is nobody. None: they run
    /// as somebody whose word counts, so that over TCP nobody is believed.
    pub guest_uids: Option<Range<u32>>,
    /// Where plain TCP is served although nothing is known of who is there: everybody is nobody.
    pub insecure: Vec<Dial>,
    /// The node's identity, for TLS.
    pub identity: PathBuf,
    /// Where connections are entered.
    pub sessions: Arc<Sessions>,
}

/// Serves the one stream that there is, to its end: a channel at whose other end somebody is who may do everything.
pub async fn serve_channel(tree: Arc<dyn Tree>, stream: impl AsyncRead + AsyncWrite + Unpin) {
    Authenticator::new(tree, None, Arc::default()).serve_channel(stream).await;
}

/// A 9P server that has its sockets, but takes no connections yet.
pub struct Server {
    listeners: Vec<Listener>,
    dispatcher: NinepDispatcher,
}

/// Where connections are served whose handshake was done elsewhere.
#[derive(Clone)]
pub struct NinepDispatcher {
    tree: Arc<dyn Tree>,
    authenticator: Arc<Authenticator>,
    slots: ConnectionSlots,
}

/// The places for connections, of all listeners together.
#[derive(Clone)]
struct ConnectionSlots {
    all: Arc<Semaphore>,
    /// How many of them users can have.
    users: Arc<Semaphore>,
}

/// A connection's place, given back when it is dropped; a user's is one of the users', too.
type ConnectionSlot = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

impl ConnectionSlots {
    fn new() -> ConnectionSlots {
        let (all, users) = (Semaphore::new(limits::CONNECTIONS_MAX), Semaphore::new(USERS_CONNECTIONS_MAX));
        ConnectionSlots { all: Arc::new(all), users: Arc::new(users) }
    }

    /// One for a user, whoever that is.
    fn for_user(&self) -> Result<ConnectionSlot, TryAcquireError> {
        let users = self.users.clone().try_acquire_owned()?;
        Ok((self.all.clone().try_acquire_owned()?, Some(users)))
    }

    /// One for a node of the cluster.
    fn for_node(&self) -> Result<ConnectionSlot, TryAcquireError> {
        Ok((self.all.clone().try_acquire_owned()?, None))
    }
}

impl NinepDispatcher {
    /// May the holder of a certificate come in? The error is a sentence.
    ///
    /// # Errors
    /// Why not.
    pub fn admit(&self, cert: &CertInfo) -> Result<(), String> {
        self.tree.admit(&auth::credential(cert)).map_err(|refusal| refusal.message)
    }

    /// Serves a connection to its end.
    pub async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin, cert: CertInfo, from: SocketAddr) {
        let is_node = cert.purpose == CertPurpose::Node;
        let slot = if is_node { self.slots.for_node() } else { self.slots.for_user() };
        let Ok(_slot) = slot else {
            tracing::warn!(%from, "a connection was refused: all places are taken");
            return;
        };
        self.authenticator.serve_certified(stream, cert, from).await;
    }
}

impl Server {
    /// Takes the sockets. Stale ones of unix are taken over.
    ///
    /// # Errors
    /// The first that can't be had; then none is kept.
    pub async fn bind(tree: Arc<dyn Tree>, dials: &[Dial], options: ServerOptions) -> Result<Server, ListenError> {
        let mut listeners = Vec::with_capacity(dials.len() + options.insecure.len());
        for dial in dials {
            listeners.push(Listener::bind(dial, || tls_acceptor(&tree, &options)).await?);
        }
        for dial in &options.insecure {
            listeners.push(Listener::bind_insecure(dial).await?);
        }
        let ServerOptions { guest_uids, sessions, .. } = options;
        let authenticator = Arc::new(Authenticator::new(tree.clone(), guest_uids, sessions));
        Ok(Server { listeners, dispatcher: NinepDispatcher { tree, authenticator, slots: ConnectionSlots::new() } })
    }

    /// Where it listens, with the ports that the kernel chose.
    ///
    /// # Errors
    /// The kernel does not say.
    pub fn dials(&self) -> io::Result<Vec<Dial>> {
        self.listeners.iter().map(Listener::dial).collect()
    }

    /// For connections that come in elsewhere.
    pub fn dispatcher(&self) -> NinepDispatcher {
        self.dispatcher.clone()
    }

    /// Serves until `stop`; then ends all connections and removes its sockets.
    pub async fn serve(self, stop: CancellationToken) {
        let NinepDispatcher { authenticator, slots, .. } = self.dispatcher;
        let mut acceptors = JoinSet::new();
        for listener in self.listeners {
            let acceptor = AcceptLoop { listener, authenticator: authenticator.clone(), slots: slots.clone() };
            acceptors.spawn(acceptor.run(stop.clone()));
        }
        while acceptors.join_next().await.is_some() {}
    }
}

/// Reads the node's identity, anew for each listener. Whoever has a certificate is asked about at the tree.
fn tls_acceptor(tree: &Arc<dyn Tree>, options: &ServerOptions) -> Result<tls::Acceptor, IdentityError> {
    let tree = tree.clone();
    let admit = move |cert: &_| tree.admit(&auth::credential(cert)).map_err(|refusal| refusal.message);
    tls::Acceptor::new(&Identity::read(&options.identity)?, Arc::new(admit))
}

/// One listener and its connections.
struct AcceptLoop {
    listener: Listener,
    authenticator: Arc<Authenticator>,
    slots: ConnectionSlots,
}

impl AcceptLoop {
    async fn run(self, stop: CancellationToken) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(ended) = connections.join_next() => log_panic(ended),
                accepted = self.listener.accept() => match accepted {
                    Ok(accepted) => self.serve(accepted, &mut connections),
                    Err(error) => {
                        tracing::warn!(%error, "no connection could be accepted");
                        tokio::time::sleep(limits::ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
        connections.shutdown().await;
    }

    fn serve(&self, accepted: Accepted, connections: &mut JoinSet<()>) {
        let Ok(slot) = self.slots.for_user() else {
            tracing::warn!("a connection was refused: users have {} already", USERS_CONNECTIONS_MAX);
            return;
        };
        let authenticator = self.authenticator.clone();
        connections.spawn(async move {
            let _slot = slot;
            authenticator.serve(accepted).await;
        });
    }
}

/// A panic ends its own connection, and no other.
fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a 9P connection has panicked, and was closed");
    }
}
