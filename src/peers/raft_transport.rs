//! The Raft transport: pooled connections to the other members, each carrying one request and response at a time.
//! Messages are opaque bytes here and may be delivered twice.
//!
//! A TLS handshake, or a response from a member with a slow disk, can outlast the caller's timeout. Both therefore run
//! in background tasks, and the next caller finds the connection in the pool.

use super::connect::connect;
use super::leader_client::{read, write};
use super::{Peer, Service};
use blixard_ninep::identity::Identity;
use blixard_ninep::tls::ClientStream;
use blixard_util::task::TaskKind;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

static EXCHANGE: TaskKind = TaskKind::new("raft-exchange");
static CONNECT: TaskKind = TaskKind::new("raft-connect");

/// The maximum number of idle connections per member. Entries, heartbeats and votes are sent concurrently.
const IDLE_MAX: usize = 4;
/// How long a connection is reused after its handshake, so that certificates are verified again periodically.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// The minimum wait for a response, even after the caller has given up, so that a slow disk does not force a new
/// handshake. At ten heartbeats per second, this allows at most ten connections to an unresponsive member.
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
    /// The connection attempts in progress, at most one per address.
    connecting: BTreeMap<String, Connecting>,
}

/// Forgets an attempt however it ends. A remembered failure would make its address unreachable for good.
struct ConnectAttempt {
    transport: RaftTransport,
    address: String,
}

impl Drop for ConnectAttempt {
    fn drop(&mut self) {
        self.transport.state().connecting.remove(&self.address);
    }
}

/// The connection pool for Raft messages. Clones share the pool.
#[derive(Clone)]
pub struct RaftTransport(Arc<RaftTransportInner>);

struct RaftTransportInner {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    state: Mutex<RaftPoolState>,
}

impl RaftTransport {
    /// Creates the transport. It connects on first use.
    pub fn new(identity: Arc<Identity>, peers: watch::Receiver<Vec<Peer>>) -> RaftTransport {
        RaftTransport(Arc::new(RaftTransportInner { identity, peers, state: Mutex::default() }))
    }

    fn state(&self) -> MutexGuard<'_, RaftPoolState> {
        self.0.state.lock()
    }

    /// Sends a message to the member with this Raft id and returns its response. After an error, the message may still
    /// have been delivered.
    pub async fn call(
        &self,
        raft: u64,
        message: Vec<u8>,
        limit: Duration,
        response_bytes_max: u32,
    ) -> Result<Vec<u8>, String> {
        let deadline = Instant::now() + limit;
        let message = Arc::new(message);
        let mut is_new = false;
        loop {
            // Look the address up each time. The pool drops connections to an address that no member has any more, so
            // retrying the old one would reconnect without a pause until the deadline.
            let address = self.address_of(raft)?;
            let timed_out = |_| format!("no response from {address} within {} ms", limit.as_millis());
            let Some(connection) = self.take_idle(&address) else {
                timeout_at(deadline, self.connecting(&address)).await.map_err(timed_out)??;
                is_new = true;
                continue;
            };
            let task = EXCHANGE.spawn(self.clone().exchange(
                connection,
                message.clone(),
                limit.max(RESPONSE_TIMEOUT_MIN),
                response_bytes_max,
            ));
            match timeout_at(deadline, task.detach().join()).await.map_err(timed_out)?? {
                Ok(response) => return Ok(response),
                // A pooled connection may have closed while idle, so retry. Only an error on a new connection is
                // reported.
                Err(_closed) if !is_new => {}
                Err(error) => return Err(format!("{address}: {error}")),
            }
        }
    }

    fn address_of(&self, raft: u64) -> Result<String, String> {
        let address = self.0.peers.borrow().iter().find(|peer| peer.raft == raft).map(|peer| peer.address.clone());
        address.ok_or_else(|| format!("member {raft} is not yet known to this node"))
    }

    /// Performs one exchange, and returns the connection to the pool on success.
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
        // Drop connections to members that were removed or have moved.
        let peers = self.0.peers.borrow();
        state.idle.retain(|idle| peers.iter().any(|peer| peer.address == idle.address));
    }

    /// Starts or joins the connection attempt to `address`. The new connection goes into the pool.
    fn connecting(&self, address: &str) -> Connecting {
        let mut state = self.state();
        if let Some(connecting) = state.connecting.get(address) {
            return connecting.clone();
        }
        let (transport, target) = (self.clone(), address.to_owned());
        let task = CONNECT.spawn(async move {
            let attempt = ConnectAttempt { transport: transport.clone(), address: target.clone() };
            let connected = connect(&transport.0.identity, &target, Service::Raft).await;
            drop(attempt);
            connected.map(|stream| {
                transport.return_to_pool(RaftConnection { address: target, stream, connected_at: Instant::now() })
            })
        });
        let connecting = task.detach().join().map(Result::flatten).boxed().shared();
        state.connecting.insert(address.to_owned(), connecting.clone());
        connecting
    }
}
