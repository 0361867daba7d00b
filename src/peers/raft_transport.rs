//! The way of Raft's messages to other members: connections that are kept, on each one message at a time and its answer. What is in a message is not
//! known here; it may come twice.
//!
//! A handshake, and an answer of a slow disk, can take longer than whoever has a message waits. So they go on without him, and the next one finds the
//! connection.

use super::connect::connect;
use super::leader_client::{read, write};
use super::{Peer, Service};
use crate::ninep::identity::Identity;
use crate::ninep::tls::ClientStream;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// Connections to a member that are kept while nothing is said on them: entries, heartbeats and votes go their own ways.
const IDLE_MAX: usize = 4;
/// How long a connection is used after its handshake: a certificate is looked at anew now and then.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// An answer is waited for so long at least, also when whoever asked has given up: a slow disk is no reason for another handshake. With ten heartbeats a
/// second that is ten connections to a silent member at the most.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

struct RaftConnection {
    address: String,
    stream: ClientStream,
    connected_at: Instant,
}

type Connecting = Shared<BoxFuture<'static, Result<(), String>>>;

#[derive(Default)]
struct RaftPoolState {
    idle: Vec<RaftConnection>,
    /// One at a time to each address.
    connecting: BTreeMap<String, Connecting>,
}

/// See the module. A clone is the same.
#[derive(Clone)]
pub struct RaftTransport(Arc<RaftTransportInner>);

struct RaftTransportInner {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    state: Mutex<RaftPoolState>,
}

impl RaftTransport {
    /// No connection yet.
    pub fn new(identity: Arc<Identity>, peers: watch::Receiver<Vec<Peer>>) -> RaftTransport {
        RaftTransport(Arc::new(RaftTransportInner { identity, peers, state: Mutex::default() }))
    }

    fn state(&self) -> MutexGuard<'_, RaftPoolState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says something to the member with this identity in Raft, and gives its answer of at most so many bytes.
    ///
    /// # Errors
    /// There is none: a sentence. It may have been heard.
    pub async fn call(
        &self,
        raft: u64,
        message: Vec<u8>,
        limit: Duration,
        response_bytes_max: u32,
    ) -> Result<Vec<u8>, String> {
        let deadline = Instant::now() + limit;
        let address = self.0.peers.borrow().iter().find(|peer| peer.raft == raft).map(|peer| peer.address.clone());
        let address = address.ok_or_else(|| format!("member {raft} is not known here yet"))?;
        let timed_out = |_| format!("no answer of {address} within {} ms", limit.as_millis());
        let message = Arc::new(message);
        let mut is_new = false;
        loop {
            let Some(connection) = self.take_idle(&address) else {
                timeout_at(deadline, self.connecting(&address)).await.map_err(timed_out)??;
                is_new = true;
                continue;
            };
            let task = tokio::spawn(self.clone().exchange(
                connection,
                message.clone(),
                limit.max(RESPONSE_TIMEOUT_MIN),
                response_bytes_max,
            ));
            match timeout_at(deadline, task).await.map_err(timed_out)?.map_err(|error| error.to_string())? {
                Ok(response) => return Ok(response),
                // One that was kept may have ended meanwhile. A new one says what is the matter.
                Err(_closed) if !is_new => {}
                Err(error) => return Err(format!("{address}: {error}")),
            }
        }
    }

    /// Says it, and keeps the connection when the answer is there.
    async fn exchange(
        self,
        mut connection: RaftConnection,
        message: Arc<Vec<u8>>,
        limit: Duration,
        response_bytes_max: u32,
    ) -> std::io::Result<Vec<u8>> {
        let round_trip = async {
            write(&mut connection.stream, &message).await?;
            read(&mut connection.stream, response_bytes_max).await
        };
        let response = timeout(limit, round_trip).await.map_err(std::io::Error::from)??;
        self.return_to_pool(connection);
        Ok(response)
    }

    fn take_idle(&self, address: &str) -> Option<RaftConnection> {
        let mut state = self.state();
        let index = state.idle.iter().rposition(|connection| connection.address == address)?;
        Some(state.idle.remove(index))
    }

    fn return_to_pool(&self, connection: RaftConnection) {
        let mut state = self.state();
        let is_full = state.idle.iter().filter(|idle| idle.address == connection.address).count() >= IDLE_MAX;
        if !is_full && connection.connected_at.elapsed() < CONNECTION_LIFETIME {
            state.idle.push(connection);
        }
        // Those of members that are none any more, or have moved.
        let peers = self.0.peers.borrow();
        state.idle.retain(|idle| peers.iter().any(|peer| peer.address == idle.address));
    }

    /// The connection that is being made to there, which is kept then.
    fn connecting(&self, address: &str) -> Connecting {
        let mut state = self.state();
        if let Some(connecting) = state.connecting.get(address) {
            return connecting.clone();
        }
        let (transport, target) = (self.clone(), address.to_owned());
        let task = tokio::spawn(async move {
            let connected = connect(&transport.0.identity, &target, Service::Raft).await;
            transport.state().connecting.remove(&target);
            connected.map(|stream| {
                transport.return_to_pool(RaftConnection { address: target, stream, connected_at: Instant::now() })
            })
        });
        let connecting = async move { task.await.unwrap_or_else(|error| Err(error.to_string())) }.boxed().shared();
        state.connecting.insert(address.to_owned(), connecting.clone());
        connecting
    }
}
