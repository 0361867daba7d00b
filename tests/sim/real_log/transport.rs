//! The members' transport on the simulated network. Messages are lost, delayed and reordered, and Raft's are also
//! duplicated.

use super::cluster::{Cluster, WantedRole, host_of};
use super::messages::{RaftRequest, RaftResponse};
use crate::network::Network;
use async_trait::async_trait;
use blixard::engine::log::forward::{LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin};
use blixard::engine::log::{AppendError, RaftLog, RaftRpcHandler};
use blixard::engine::storage::archive::{Archive, ArchiveFile};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a forwarded request waits for its response, as in the real transport.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const DUPLICATE_PERCENT: u64 = 2;
/// The longest extra delay of a duplicate.
const DUPLICATE_DELAY_MAX_MS: u64 = 2_000;

pub enum Request {
    Raft(Vec<u8>),
    Leader(LeaderRequest),
    /// A copy of the archive that has at least this entry.
    Archive(u64),
}

pub enum Response {
    Raft(Vec<u8>),
    Leader(LeaderResponse),
    Archive(ArchiveFile),
    /// The daemon is down, its log is not open, or it has no such copy.
    Refused,
}

pub enum Body {
    Request(Request),
    Response(Response),
}

pub struct Packet {
    pub from: usize,
    pub to: usize,
    pub body: Body,
    /// Wakes the caller when the response arrives.
    pub caller: oneshot::Sender<Response>,
}

/// The packets in flight.
#[derive(Default)]
pub struct Packets {
    pub network: Network,
    /// By time of arrival, then in the order of sending.
    queue: BTreeMap<(u64, u64), Packet>,
    sent: u64,
}

impl Packets {
    /// Takes the next packet that has arrived.
    pub fn receive(&mut self, now: u64) -> Option<Packet> {
        self.queue.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }
}

pub fn send(cluster: &Cluster, packet: Packet, extra_delay_ms: u64) {
    let mut packets = cluster.packets();
    if matches!(packet.body, Body::Request(_)) && packets.network.firewalled == Some(packet.to) {
        return;
    }
    let delay_ms = packets.network.transmit(packet.from, packet.to, &mut cluster.world.random());
    if let Some(delay_ms) = delay_ms {
        packets.sent += 1;
        let key = (cluster.world.now() + delay_ms + extra_delay_ms, packets.sent);
        packets.queue.insert(key, packet);
    }
}

/// The transport of one run of a daemon.
pub struct SimTransport {
    pub cluster: Arc<Cluster>,
    pub host: usize,
    pub run: u64,
}

impl SimTransport {
    fn is_halted(&self) -> bool {
        self.cluster.disks[self.host].is_halted()
    }

    fn send(&self, to: usize, request: Request, extra_delay_ms: u64) -> oneshot::Receiver<Response> {
        let (caller, response) = oneshot::channel();
        if !self.is_halted() {
            send(&self.cluster, Packet { from: self.host, to, body: Body::Request(request), caller }, extra_delay_ms);
        }
        response
    }

    /// Returns None after the timeout, which is the only sign of a lost packet.
    async fn call(&self, to: usize, request: Request, timeout: Duration) -> Option<Response> {
        self.cluster.world.yield_randomly().await;
        let response = self.send(to, request, 0);
        let arrived = async {
            match response.await {
                Ok(response) => response,
                Err(_lost) => std::future::pending().await,
            }
        };
        tokio::time::timeout(timeout, arrived).await.ok()
    }

    pub async fn fetch_archive(&self, from: usize, at_least: u64) -> Option<ArchiveFile> {
        let response = self.call(from, Request::Archive(at_least), RESPONSE_TIMEOUT).await?;
        if let Response::Archive(copy) = response { Some(copy) } else { None }
    }

    /// Handles a request from another host. `log` is None until the log is open.
    pub async fn serve(
        &self,
        (handler, log, archive): (RaftRpcHandler, Option<Arc<RaftLog>>, Option<Archive>),
        (from, caller): (usize, oneshot::Sender<Response>),
        request: Request,
    ) {
        self.cluster.world.yield_randomly().await;
        let response = match (request, log) {
            (Request::Raft(message), _) => self.serve_raft(&handler, from, &message).await,
            // Real members reject a removed node's certificate.
            (Request::Leader(request), Some(log)) if self.cluster.role(from) != WantedRole::Removed => {
                Response::Leader(log.handle_request(request).await)
            }
            (Request::Leader(_), _) => Response::Refused,
            (Request::Archive(at_least), _) => match archive {
                Some(archive) => archive.copy(at_least).await.map_or(Response::Refused, Response::Archive),
                None => Response::Refused,
            },
        };
        if !self.is_halted() {
            send(&self.cluster, Packet { from: self.host, to: from, body: Body::Response(response), caller }, 0);
        }
    }

    async fn serve_raft(&self, handler: &RaftRpcHandler, from: usize, message: &[u8]) -> Response {
        let before = self.cluster.oracle().promise(self.host);
        let Some(bytes) = handler.handle(message).await.filter(|_| !self.is_halted()) else { return Response::Refused };
        let (request, response) = (RaftRequest::decode(message), RaftResponse::decode(&bytes));
        self.cluster.world.trace(format_args!("node {} to {}: {request}: {response:?}", from + 1, self.host + 1));
        self.cluster.oracle().on_response(self.host, before, &request, &response);
        Response::Raft(bytes)
    }
}

#[async_trait]
impl MemberTransport for SimTransport {
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        _origin: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError> {
        match self.call(host_of(leader), Request::Leader(request.clone()), RESPONSE_TIMEOUT).await {
            Some(Response::Leader(response)) => Ok(response),
            Some(_) => Err(AppendError::NotDone("connection refused".to_owned())),
            None if request.is_read() => Err(AppendError::NotDone("no response".to_owned())),
            None => Err(AppendError::Unknown("no response".to_owned())),
        }
    }

    async fn send_raft(&self, member: u64, message: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String> {
        if !self.is_halted() {
            self.cluster.oracle().on_request(self.host, self.run, &RaftRequest::decode(&message));
        }
        if self.cluster.world.random().percent(DUPLICATE_PERCENT) {
            let delay_ms = self.cluster.world.random().below(DUPLICATE_DELAY_MAX_MS);
            drop(self.send(host_of(member), Request::Raft(message.clone()), delay_ms));
        }
        match self.call(host_of(member), Request::Raft(message), timeout).await {
            Some(Response::Raft(response)) => Ok(response),
            Some(_) => Err("connection refused".to_owned()),
            None => Err("no response".to_owned()),
        }
    }
}
