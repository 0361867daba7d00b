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
const KEPT_MAX: usize = 4;
/// How long a connection is used after its handshake: a certificate is looked at anew now and then.
const USED_FOR: Duration = Duration::from_secs(10 * 60);

/// An answer is waited for so long at least, also when whoever asked has given up: a slow disk is no reason for another handshake. With ten heartbeats a
/// second that is ten connections to a silent member at the most.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

struct Wire {
    address: String,
    stream: ClientStream,
    since: Instant,
}

type Connecting = Shared<BoxFuture<'static, Result<(), String>>>;

#[derive(Default)]
struct State {
    kept: Vec<Wire>,
    /// One at a time to each address.
    connecting: BTreeMap<String, Connecting>,
}

/// See the module. A clone is the same.
#[derive(Clone)]
pub struct Wires(Arc<Inner>);

struct Inner {
    identity: Arc<Identity>,
    peers: watch::Receiver<Vec<Peer>>,
    state: Mutex<State>,
}

impl Wires {
    /// No connection yet.
    pub fn new(identity: Arc<Identity>, peers: watch::Receiver<Vec<Peer>>) -> Wires {
        Wires(Arc::new(Inner { identity, peers, state: Mutex::default() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says something to the member with this identity in Raft, and gives its answer of at most so many bytes.
    ///
    /// # Errors
    /// There is none: a sentence. It may have been heard.
    pub async fn ask(&self, raft: u64, message: Vec<u8>, within: Duration, answer_max: u32) -> Result<Vec<u8>, String> {
        let end = Instant::now() + within;
        let address = self.0.peers.borrow().iter().find(|peer| peer.raft == raft).map(|peer| peer.address.clone());
        let address = address.ok_or_else(|| format!("member {raft} is not known here yet"))?;
        let late = |_| format!("no answer of {address} within {} ms", within.as_millis());
        let message = Arc::new(message);
        let mut is_new = false;
        loop {
            let Some(wire) = self.take(&address) else {
                timeout_at(end, self.connecting(&address)).await.map_err(late)??;
                is_new = true;
                continue;
            };
            let conversing =
                tokio::spawn(self.clone().converse(wire, message.clone(), within.max(ANSWERED_WITHIN), answer_max));
            match timeout_at(end, conversing).await.map_err(late)?.map_err(|error| error.to_string())? {
                Ok(answer) => return Ok(answer),
                // One that was kept may have ended meanwhile. A new one says what is the matter.
                Err(_ended) if !is_new => {}
                Err(error) => return Err(format!("{address}: {error}")),
            }
        }
    }

    /// Says it, and keeps the connection when the answer is there.
    async fn converse(
        self,
        mut wire: Wire,
        message: Arc<Vec<u8>>,
        within: Duration,
        answer_max: u32,
    ) -> std::io::Result<Vec<u8>> {
        let conversation = async {
            write(&mut wire.stream, &message).await?;
            read(&mut wire.stream, answer_max).await
        };
        let answer = timeout(within, conversation).await.map_err(std::io::Error::from)??;
        self.keep(wire);
        Ok(answer)
    }

    fn take(&self, address: &str) -> Option<Wire> {
        let mut state = self.state();
        let nth = state.kept.iter().rposition(|wire| wire.address == address)?;
        Some(state.kept.remove(nth))
    }

    fn keep(&self, wire: Wire) {
        let mut state = self.state();
        let is_enough = state.kept.iter().filter(|kept| kept.address == wire.address).count() >= KEPT_MAX;
        if !is_enough && wire.since.elapsed() < USED_FOR {
            state.kept.push(wire);
        }
        // Those of members that are none any more, or have moved.
        let peers = self.0.peers.borrow();
        state.kept.retain(|kept| peers.iter().any(|peer| peer.address == kept.address));
    }

    /// The connection that is being made to there, which is kept then.
    fn connecting(&self, address: &str) -> Connecting {
        let mut state = self.state();
        if let Some(connecting) = state.connecting.get(address) {
            return connecting.clone();
        }
        let (wires, to) = (self.clone(), address.to_owned());
        let task = tokio::spawn(async move {
            let connected = connect(&wires.0.identity, &to, Service::Raft).await;
            wires.state().connecting.remove(&to);
            connected.map(|stream| wires.keep(Wire { address: to, stream, since: Instant::now() }))
        });
        let connecting = async move { task.await.unwrap_or_else(|error| Err(error.to_string())) }.boxed().shared();
        state.connecting.insert(address.to_owned(), connecting.clone());
        connecting
    }
}
