//! The client for requests to the Raft leader: pooled connections with one request at a time on each. Requests are
//! opaque bytes here.
//!
//! Invariant: an unresponsive node costs each caller one timeout, however many callers there are. A caller waits no
//! longer for a slot than for a response. It fails without sending if its target timed out while it waited, because
//! another node may be the leader by then.

use super::connect::connect;
use super::{Peer, Service};
use blixard_ninep::identity::Identity;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

/// The response timeout: enough for a commit, but not for an election. If the leader cannot commit in this time,
/// another node may have replaced it.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of relayed requests in flight. Commits are batched, so a few serve hundreds of workers.
const RELAYED_MAX: usize = 8;

/// The class of a request. Each class has its own connections, so that it never waits behind another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderRequestClass {
    /// This node's appends, one at a time.
    Append,
    /// Reads, one at a time. Concurrent readers share one request.
    Read,
    /// Appends relayed for workers, which are not Raft members.
    Relayed,
}

/// The reason that a request got no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderCallError {
    /// The request was not sent.
    NotSent(String),
    /// The request may have been received.
    Lost(String),
}

trait DuplexStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> DuplexStream for S {}

/// An idle connection and its remote address.
type IdleConnection = (String, Box<dyn DuplexStream>);

/// The connection pool of one request class.
struct LeaderPool {
    /// One permit for each request that may be in flight.
    slots: Semaphore,
    /// Never more than there are slots.
    idle: Mutex<Vec<IdleConnection>>,
    /// The Raft id of the member that last failed to respond, and when that was detected.
    last_failure: Mutex<Option<(u64, Instant)>>,
}

impl LeaderPool {
    fn new(slots: usize) -> LeaderPool {
        LeaderPool { slots: Semaphore::new(slots), idle: Mutex::default(), last_failure: Mutex::default() }
    }

    /// Takes an idle connection to `address`. Connections to other addresses are dropped, because there is only one
    /// leader.
    fn take(&self, address: &str) -> Option<IdleConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|(to, _)| to == address);
        idle.pop()
    }

    fn failed_since(&self, raft: u64, arrived: Instant) -> bool {
        self.last_failure.lock().is_some_and(|(silent, detected)| silent == raft && detected >= arrived)
    }
}

/// Guards a request in flight. If it is dropped without a response, for any reason, it records the failure for the
/// callers queued behind it.
struct LeaderCallGuard<'a> {
    pool: &'a LeaderPool,
    raft: u64,
    answered: bool,
}

impl Drop for LeaderCallGuard<'_> {
    fn drop(&mut self) {
        if !self.answered {
            *self.pool.last_failure.lock() = Some((self.raft, Instant::now()));
        }
    }
}

/// The pooled connections to the current leader.
pub struct LeaderClient {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    append: LeaderPool,
    read: LeaderPool,
    relayed: LeaderPool,
}

impl LeaderClient {
    /// Creates the client. It connects on first use.
    pub fn new(identity: Arc<Identity>, peers: watch::Receiver<Vec<Peer>>) -> LeaderClient {
        LeaderClient {
            identity,
            peers,
            append: LeaderPool::new(1),
            read: LeaderPool::new(1),
            relayed: LeaderPool::new(RELAYED_MAX),
        }
    }

    /// Sends a request to the member with this Raft id. If all slots of its class are taken, it waits in FIFO order.
    pub async fn call(
        &self,
        raft: u64,
        class: LeaderRequestClass,
        request: &[u8],
        response_bytes_max: u32,
    ) -> Result<Vec<u8>, LeaderCallError> {
        let pool = match class {
            LeaderRequestClass::Append => &self.append,
            LeaderRequestClass::Read => &self.read,
            LeaderRequestClass::Relayed => &self.relayed,
        };
        let arrived = Instant::now();
        let not_sent = |reason: String| LeaderCallError::NotSent(reason);
        let timed_out =
            |_| not_sent(format!("earlier requests held all connections for {} s", RESPONSE_TIMEOUT.as_secs()));
        let permit = timeout(RESPONSE_TIMEOUT, pool.slots.acquire()).await.map_err(timed_out)?;
        let _permit = permit.map_err(|_closed| not_sent("the connection pool is closed".to_owned()))?;
        if pool.failed_since(raft, arrived) {
            return Err(not_sent(format!("member {raft} did not respond to the previous request")));
        }
        // Look up the address only after getting a slot: it may have changed meanwhile.
        let address = self.peers.borrow().iter().find(|peer| peer.raft == raft).map(|peer| peer.address.clone());
        let address = address.ok_or_else(|| not_sent(format!("member {raft} is not yet known to this node")))?;
        let mut guard = LeaderCallGuard { pool, raft, answered: false };
        let response = self.exchange(pool, address, request, response_bytes_max).await?;
        guard.answered = true;
        Ok(response)
    }

    async fn exchange(
        &self,
        pool: &LeaderPool,
        address: String,
        request: &[u8],
        response_bytes_max: u32,
    ) -> Result<Vec<u8>, LeaderCallError> {
        let silent = || format!("no response from {address} within {} s", RESPONSE_TIMEOUT.as_secs());
        // The connection leaves the pool while in use, because an exchange abandoned halfway makes it unusable.
        let mut stream = match pool.take(&address) {
            Some((_, stream)) => stream,
            None => {
                let connecting = timeout(RESPONSE_TIMEOUT, connect(&self.identity, &address, Service::Leader));
                let connected = connecting.await.unwrap_or_else(|_elapsed| Err(silent()));
                Box::new(connected.map_err(LeaderCallError::NotSent)?) as Box<dyn DuplexStream>
            }
        };
        let round_trip = async {
            write(&mut stream, request).await?;
            read(&mut stream, response_bytes_max).await
        };
        let response =
            timeout(RESPONSE_TIMEOUT, round_trip).await.map_err(|_elapsed| LeaderCallError::Lost(silent()))?;
        let response = response.map_err(|error| LeaderCallError::Lost(format!("{address}: {error}")))?;
        pool.idle.lock().push((address, stream));
        Ok(response)
    }
}

/// Reads one length-prefixed message of at most `bytes_max` bytes.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), bytes_max: u32) -> std::io::Result<Vec<u8>> {
    let size = stream.read_u32().await?;
    if size > bytes_max {
        let reason = format!("a message of {size} bytes exceeds the limit of {bytes_max}");
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, reason));
    }
    let mut bytes = Vec::new();
    stream.take(u64::from(size)).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 != u64::from(size) {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// Writes one length-prefixed message.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    let size = u32::try_from(bytes.len()).map_err(|_| std::io::ErrorKind::InvalidData)?;
    let mut message = Vec::with_capacity(bytes.len() + 4);
    message.extend(size.to_be_bytes());
    message.extend(bytes);
    stream.write_all(&message).await?;
    stream.flush().await
}
