//! The way to the node that leads the log: connections that are kept, one question at a time on each. What is in a question is not known here.
//!
//! Invariant: a node that does not answer any more costs each who asks it one deadline, however many ask. Who waits for a place waits no longer
//! than for an answer, and goes away without asking when whom they mean has fallen silent meanwhile: by then another may lead.

use super::connect::connect;
use super::{Peer, Service};
use crate::ninep::identity::Identity;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

/// How long an answer may take: a commit, elections aside. Whoever leads and can't commit is not waited for longer, because
/// another may lead by then.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Questions of others that are on their way at a time: a commit takes no longer for what comes with it, so that a few are enough for
/// hundreds of workers.
const RELAYED_MAX: usize = 8;

/// What a question is for. Each kind has connections of its own, so that none waits for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderRequestClass {
    /// An append of this node: one at a time.
    Append,
    /// A read: one at a time, which is shared by all who come together.
    Read,
    /// An append that is carried for a machine that is not part of Raft.
    Relayed,
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderCallError {
    /// The question was not sent.
    NotSent(String),
    /// It may have been heard.
    Lost(String),
}

trait DuplexStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> DuplexStream for S {}

/// A connection that waits for the next question, and to where.
type IdleConnection = (String, Box<dyn DuplexStream>);

/// The connections for one kind of question.
struct LeaderPool {
    /// One for each question that may be on its way.
    slots: Semaphore,
    /// No more than there are places.
    idle: Mutex<Vec<IdleConnection>>,
    /// Who has left a question without an answer last, and when that was known.
    last_failure: Mutex<Option<(u64, Instant)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LeaderPool {
    fn new(slots: usize) -> LeaderPool {
        LeaderPool { slots: Semaphore::new(slots), idle: Mutex::default(), last_failure: Mutex::default() }
    }

    /// A kept connection to there. Those to elsewhere are of no more use: there is one leader.
    fn take(&self, address: &str) -> Option<IdleConnection> {
        let mut idle = locked(&self.idle);
        idle.retain(|(to, _)| to == address);
        idle.pop()
    }

    fn failed_since(&self, raft: u64, arrived: Instant) -> bool {
        locked(&self.last_failure).is_some_and(|(silent, detected)| silent == raft && detected >= arrived)
    }
}

/// A question on its way: when it is given up, for whatever reason, those who wait behind it hear of it.
struct LeaderCallGuard<'a> {
    pool: &'a LeaderPool,
    raft: u64,
    answered: bool,
}

impl Drop for LeaderCallGuard<'_> {
    fn drop(&mut self) {
        if !self.answered {
            *locked(&self.pool.last_failure) = Some((self.raft, Instant::now()));
        }
    }
}

/// The lines to whoever leads.
pub struct LeaderClient {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    append: LeaderPool,
    read: LeaderPool,
    relayed: LeaderPool,
}

impl LeaderClient {
    /// No connection yet.
    pub fn new(identity: Arc<Identity>, peers: watch::Receiver<Vec<Peer>>) -> LeaderClient {
        LeaderClient {
            identity,
            peers,
            append: LeaderPool::new(1),
            read: LeaderPool::new(1),
            relayed: LeaderPool::new(RELAYED_MAX),
        }
    }

    /// Asks the member with this identity in Raft. Who finds all places of its kind taken waits for one, in turn.
    ///
    /// # Errors
    /// No answer.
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
        let timed_out = |_| not_sent(format!("the questions before it have taken {} s", RESPONSE_TIMEOUT.as_secs()));
        let permit = timeout(RESPONSE_TIMEOUT, pool.slots.acquire()).await.map_err(timed_out)?;
        let _permit = permit.map_err(|_closed| not_sent("the lines are closed".to_owned()))?;
        if pool.failed_since(raft, arrived) {
            return Err(not_sent(format!("member {raft} has left the question before it without an answer")));
        }
        // Not before there is a place: it may have moved.
        let address = self.peers.borrow().iter().find(|peer| peer.raft == raft).map(|peer| peer.address.clone());
        let address = address.ok_or_else(|| not_sent(format!("member {raft} is not known here yet")))?;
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
        let silent = || format!("no answer of {address} within {} s", RESPONSE_TIMEOUT.as_secs());
        // Out of the kept ones while it is used: a line that was given up half-way is of no more use.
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
        locked(&pool.idle).push((address, stream));
        Ok(response)
    }
}

/// Reads one message of at most so many bytes.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), bytes_max: u32) -> std::io::Result<Vec<u8>> {
    let size = stream.read_u32().await?;
    if size > bytes_max {
        let reason = format!("a message of {size} bytes, and at most {bytes_max} are taken");
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, reason));
    }
    let mut bytes = Vec::new();
    stream.take(u64::from(size)).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 != u64::from(size) {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// Writes one message.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    let size = u32::try_from(bytes.len()).map_err(|_| std::io::ErrorKind::InvalidData)?;
    let mut message = Vec::with_capacity(bytes.len() + 4);
    message.extend(size.to_be_bytes());
    message.extend(bytes);
    stream.write_all(&message).await?;
    stream.flush().await
}
