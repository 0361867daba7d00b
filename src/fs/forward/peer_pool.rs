//! A pool of 9P connections to other nodes, keyed by node and user. Files share a connection, so a user who opens
//! thousands takes only one or a few of the connection slots that the peer allows this node.

use blixard_ninep::client::error_log::{ErrorLog, explain};
use blixard_ninep::client::{Client, ClientError, ClientFile, ClientOptions};
use blixard_ninep::tls::revoked_nodes::RevokedNodes;
use blixard_text::Dial;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Connections kept in the pool even when idle, so that a client polling every ten seconds does not need a handshake
/// each time.
const POOLED_MAX: usize = 64;
/// Open files per connection: half the number of requests that may be pending on it.
const FILES_MAX: usize = 480;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The pool key: the peer's address and the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerKey {
    pub dial: Dial,
    pub user: String,
    /// The removed nodes, which the connection must not reach. As part of the key, this prevents reuse of a connection
    /// made before a removal.
    pub removed: BTreeSet<u64>,
}

pub(crate) struct PeerConnection {
    /// It may still be connecting. All waiters share the outcome.
    client: Shared<BoxFuture<'static, Result<Arc<Client>, Arc<ClientError>>>>,
    /// The highest sequence number that the peer was asked to catch up with. Locked while it does so.
    synced: tokio::sync::Mutex<u64>,
}

impl PeerConnection {
    fn new(key: &PeerKey, identity: &Path) -> PeerConnection {
        let (dial, uname, identity) = (key.dial.clone(), key.user.clone(), Some(identity.to_owned()));
        let removed = RevokedNodes::new(key.removed.clone());
        let connecting = async move {
            let options = ClientOptions { identity, uname, removed, ..ClientOptions::default() };
            Client::connect_with(&dial, &options).await.map(Arc::new).map_err(Arc::new)
        };
        PeerConnection { client: connecting.boxed().shared(), synced: 0.into() }
    }

    /// Whether connecting failed or the connection has closed.
    fn is_closed(&self) -> bool {
        self.client
            .peek()
            .is_some_and(|client| client.as_ref().map_or(true, |client| client.closed().now_or_never().is_some()))
    }

    async fn open(&self, path: &str, flags: u32) -> Result<ClientFile, Arc<ClientError>> {
        Ok(self.explained(path, self.client.clone().await?.open(path, flags).await).await?)
    }

    /// Adds the peer's message to a refusal.
    pub async fn explained<T>(&self, path: &str, result: Result<T, ClientError>) -> Result<T, ClientError> {
        match (result, self.client.peek()) {
            (Err(error), Some(Ok(client))) => Err(explain(client, path, error, &ErrorLog::default()).await),
            (result, _) => result,
        }
    }
}

/// The pooled connections, least recently used first.
#[derive(Default)]
pub(crate) struct PeerPool(Mutex<VecDeque<(PeerKey, Arc<PeerConnection>)>>);

impl PeerPool {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(PeerKey, Arc<PeerConnection>)>> {
        self.0.lock()
    }

    /// Returns a pooled connection to the target, or a new one.
    fn get_or_connect(&self, key: &PeerKey, identity: &Path) -> Arc<PeerConnection> {
        let mut pool = self.lock();
        pool.retain(|(_, connection)| !connection.is_closed());
        let has_room = |connection: &Arc<PeerConnection>| Arc::strong_count(connection) <= FILES_MAX;
        let existing = pool.iter().position(|(other, connection)| other == key && has_room(connection));
        let existing = existing.and_then(|at| pool.remove(at)).map(|(_, connection)| connection);
        let connection = existing.unwrap_or_else(|| Arc::new(PeerConnection::new(key, identity)));
        pool.push_back((key.clone(), connection.clone()));
        // An evicted connection stays alive while files are open on it.
        let excess = pool.len().saturating_sub(POOLED_MAX);
        pool.drain(..excess);
        connection
    }

    /// Drops the target's connections, so that the next open reconnects.
    pub fn forget(&self, key: &PeerKey) {
        self.lock().retain(|(other, _)| other != key);
    }

    /// Lets the peer apply the log up to `seq`, so that it does not refuse a request because of an older state than the
    /// caller has seen. A failure is ignored and not retried, because consoles must work without a quorum.
    pub async fn catch_up(&self, key: &PeerKey, identity: &Path, seq: u64) {
        let connection = self.get_or_connect(key, identity);
        let barrier = async {
            let mut synced = connection.synced.lock().await;
            if *synced < seq
                && let Ok(client) = connection.client.clone().await
            {
                *synced = seq;
                let _reached = client.read_first("sync").await;
            }
        };
        let _elapsed = tokio::time::timeout(CATCH_UP_TIMEOUT, barrier).await;
    }

    /// Opens a file on the peer. The caller must hold the returned connection while it uses the file.
    pub async fn open(
        &self,
        key: &PeerKey,
        identity: &Path,
        path: &str,
        flags: u32,
    ) -> Result<(Arc<PeerConnection>, ClientFile), Arc<ClientError>> {
        let connection = self.get_or_connect(key, identity);
        let opened = connection.open(path, flags).await;
        match opened.as_ref().err().map(AsRef::as_ref) {
            // The pooled connection had closed unnoticed. Retry once.
            Some(ClientError::Closed(_) | ClientError::Lost(_)) => {
                let connection = self.get_or_connect(key, identity);
                let file = connection.open(path, flags).await?;
                return Ok((connection, file));
            }
            // The connection may be dead, so later opens must use another.
            Some(ClientError::TimedOut(_)) => self.lock().retain(|(_, other)| !Arc::ptr_eq(other, &connection)),
            _ => {}
        }
        Ok((connection, opened?))
    }
}
