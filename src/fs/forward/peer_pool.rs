//! Connections to other nodes, one for each node and user who asks, or a few: whoever reads a thousand files there, or keeps as many open, takes one
//! place among those that the other node has for this one.

use crate::ninep::client::{Client, ClientError, ClientFile, ClientOptions};
use crate::ninep::tls::revoked_nodes::RevokedNodes;
use crate::text::Dial;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Connections that are kept though nothing is open over them: whoever asks each ten seconds is not to greet each time.
const POOLED_MAX: usize = 64;
/// Files that are open over one: half as many as can wait for an answer there.
const FILES_MAX: usize = 480;

/// Where a connection leads, and for whom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerKey {
    pub dial: Dial,
    pub user: String,
    /// The nodes that it must not lead to. So none that was made before a node was removed is used after.
    pub removed: BTreeSet<u64>,
}

/// A connection, or its beginning: all who wait for it hear of its failure together.
pub(crate) struct PeerConnection(Shared<BoxFuture<'static, Result<Arc<Client>, Arc<ClientError>>>>);

impl PeerConnection {
    fn new(key: &PeerKey, identity: &Path) -> PeerConnection {
        let (dial, uname, identity) = (key.dial.clone(), key.user.clone(), Some(identity.to_owned()));
        let removed = RevokedNodes::new(key.removed.clone());
        let connecting = async move {
            let options = ClientOptions { identity, uname, removed, ..ClientOptions::default() };
            Client::connect_with(&dial, &options).await.map(Arc::new).map_err(Arc::new)
        };
        PeerConnection(connecting.boxed().shared())
    }

    /// Has it come to nothing, or ended?
    fn is_closed(&self) -> bool {
        self.0
            .peek()
            .is_some_and(|client| client.as_ref().map_or(true, |client| client.closed().now_or_never().is_some()))
    }

    async fn open(&self, path: &str, flags: u32) -> Result<ClientFile, Arc<ClientError>> {
        Ok(self.0.clone().await?.open(path, flags).await?)
    }
}

/// Those that were used last, the newest at the end.
#[derive(Default)]
pub(crate) struct PeerPool(Mutex<VecDeque<(PeerKey, Arc<PeerConnection>)>>);

impl PeerPool {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(PeerKey, Arc<PeerConnection>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The line that leads there.
    fn get_or_connect(&self, key: &PeerKey, identity: &Path) -> Arc<PeerConnection> {
        let mut pool = self.lock();
        pool.retain(|(_, connection)| !connection.is_closed());
        let has_room = |connection: &Arc<PeerConnection>| Arc::strong_count(connection) <= FILES_MAX;
        let existing = pool.iter().position(|(other, connection)| other == key && has_room(connection));
        let existing = existing.and_then(|at| pool.remove(at)).map(|(_, connection)| connection);
        let connection = existing.unwrap_or_else(|| Arc::new(PeerConnection::new(key, identity)));
        pool.push_back((key.clone(), connection.clone()));
        // Over one that is dropped here files may be open still: it lasts as long as they do.
        let excess = pool.len().saturating_sub(POOLED_MAX);
        pool.drain(..excess);
        connection
    }

    /// Whoever goes there next begins anew.
    pub fn forget(&self, key: &PeerKey) {
        self.lock().retain(|(other, _)| other != key);
    }

    /// Opens a file there. It lasts no longer than the line that comes with it.
    ///
    /// # Errors
    /// As for [`Client::open`] and [`Client::connect_with`].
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
            // It has ended since it was used last, and that is heard of only now.
            Some(ClientError::Closed(_) | ClientError::Lost(_)) => {
                let connection = self.get_or_connect(key, identity);
                let file = connection.open(path, flags).await?;
                return Ok((connection, file));
            }
            // Nobody knows yet whether it has: others are to try another one.
            Some(ClientError::TimedOut(_)) => self.lock().retain(|(_, other)| !Arc::ptr_eq(other, &connection)),
            _ => {}
        }
        Ok((connection, opened?))
    }
}
