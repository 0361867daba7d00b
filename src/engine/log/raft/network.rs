//! Raft RPCs between members: the client and the handler. The messages are in [`super::wire`], and the transport is
//! provided by [`MemberTransport`].
//!
//! Each message starts with the cluster's secret and the recipient's Raft id. The secret keeps non-members from
//! impersonating a member. The id keeps a node that has rejoined from responding for its old id, whose log it no longer
//! has.

use super::disk::DiskPath;
use super::reversion::Acknowledgements;
use super::slow_votes::{ElectionPause, VOTE_TIMEOUT};
use super::snapshot_receiver::{INSTALL_TIMEOUT, SnapshotReceiver};
use super::snapshots::{self, SnapshotSource};
use super::state_machine::RaftSequencer;
use super::types::{RaftTypes, Vote};
use super::wire::{RaftRequest, RaftResponse};
use crate::SnapshotGate;
use crate::forward::MemberTransport;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Snapshot;
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, Raft};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The length of the secret that the members share.
pub(super) const SECRET_BYTES: usize = 32;
/// The largest message: an append of many entries or of one maximal entry, plus encoding overhead.
pub const MESSAGE_BYTES_MAX: u32 = 8 << 20;
/// Bytes of a snapshot in one message.
const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// How long the other node may take to make entries durable. openraft's default is one heartbeat interval, which a disk
/// can exceed.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles Raft RPCs from other members. It is created before the log is opened, because opening needs to receive RPCs.
#[derive(Clone, Default)]
pub struct RaftRpcHandler(Arc<OnceLock<RaftRpcServer>>, LeaderContact);

/// When this node last accepted an append or heartbeat from a leader.
type LeaderContact = Arc<watch::Sender<Option<Instant>>>;

struct RaftRpcServer {
    network: RaftClientFactory,
    own_id: u64,
    raft: Raft<RaftTypes, RaftSequencer>,
    snapshots: SnapshotReceiver,
    leader_contact: LeaderContact,
    election_pause: ElectionPause,
}

impl RaftRpcHandler {
    pub(super) fn open(
        &self,
        network: &RaftClientFactory,
        own_id: u64,
        raft: Raft<RaftTypes, RaftSequencer>,
        gate: Option<Arc<dyn SnapshotGate>>,
    ) {
        let _first = self.0.set(RaftRpcServer {
            // It only sends probes, and must not keep this handler alive.
            network: RaftClientFactory { rpc_handler: RaftRpcHandler::default(), ..network.clone() },
            own_id,
            raft,
            snapshots: SnapshotReceiver::new(gate),
            leader_contact: self.1.clone(),
            election_pause: ElectionPause::default(),
        });
    }

    /// Whether a leader has been in contact within `time`. openraft's metrics keep naming a leader that is down or
    /// unreachable.
    pub(super) fn had_leader_contact_within(&self, time: Duration) -> bool {
        self.1.borrow().is_some_and(|at| at.elapsed() <= time)
    }

    /// See [`Log::is_receiving_snapshot`](crate::Log::is_receiving_snapshot).
    pub(super) fn is_receiving_snapshot(&self) -> bool {
        self.0.get().is_some_and(|server| server.snapshots.is_active())
    }

    /// The secret that the members share, which proves membership to other services too. None until the log is open.
    pub fn secret(&self) -> Option<[u8; SECRET_BYTES]> {
        self.0.get().map(|server| server.network.secret)
    }

    /// Whether this is the members' secret. False until the log is open.
    pub fn is_secret(&self, secret: &[u8; SECRET_BYTES]) -> bool {
        self.0.get().is_some_and(|server| server.is_secret(secret))
    }

    /// Waits for the first contact from a leader.
    pub(super) async fn await_leader(&self) {
        let mut contact = self.1.subscribe();
        // Cannot fail: `self` holds the sender.
        let _contact = contact.wait_for(Option::is_some).await;
    }

    /// Handles a message from another member. Returns None if the message is rejected or the log is not open yet.
    pub async fn handle(&self, message: &[u8]) -> Option<Vec<u8>> {
        let server = self.0.get()?;
        let (secret, rest) = message.split_first_chunk::<SECRET_BYTES>()?;
        let (recipient, rest) = rest.split_first_chunk::<8>()?;
        if !server.is_secret(secret) || u64::from_le_bytes(*recipient) != server.own_id {
            return None;
        }
        let message = postcard::from_bytes(rest).ok()?;
        let response = server.execute(message).await.unwrap_or_else(RaftResponse::Refused);
        postcard::to_stdvec(&response).ok()
    }
}

impl RaftRpcServer {
    /// Compares in constant time.
    fn is_secret(&self, secret: &[u8; SECRET_BYTES]) -> bool {
        secret.iter().zip(self.network.secret).fold(0, |differs, (one, other)| differs | (one ^ other)) == 0
    }

    async fn execute(&self, message: RaftRequest) -> Result<RaftResponse, String> {
        let raft = &self.raft;
        self.snapshots.discard_stale();
        Ok(match message {
            RaftRequest::Append(request) => {
                let response = raft.append_entries(request.into()).await.map_err(error_message)?;
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    self.leader_contact.send_replace(Some(Instant::now()));
                }
                RaftResponse::Append(response.into())
            }
            RaftRequest::Vote(request) => {
                let pending = self.election_pause.start_vote();
                let own_vote = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(error_message)?;
                let response = raft.vote(request.received_by(own_vote)).await.map_err(error_message)?;
                if response.vote_granted {
                    pending.granted();
                }
                RaftResponse::Vote(response.into())
            }
            RaftRequest::PreVote(request) => {
                self.election_pause.check()?;
                RaftResponse::Vote(raft.pre_vote(request.into()).await.map_err(error_message)?.into())
            }
            RaftRequest::Transfer(request) => {
                let response = raft.handle_transfer_leader(request.into()).await.map_err(error_message)?;
                RaftResponse::Transfer(response.map_err(Into::into))
            }
            RaftRequest::SnapshotChunk(offset, bytes) => {
                self.snapshots.add_chunk(offset, bytes)?;
                RaftResponse::ChunkReceived
            }
            RaftRequest::Probe { members, timeout } => {
                RaftResponse::Unreachable(self.network.unreachable_among(members, timeout).await)
            }
            RaftRequest::Reverted => {
                let reason = "its log lacks entries that it has acknowledged, as if its disk were an older copy\n";
                self.network.rejoin_marker.replace(reason.as_bytes()).map_err(error_message)?;
                blixard_util::error!("this node must rejoin: {}", reason.trim_end());
                raft.shutdown().await.map_err(error_message)?;
                RaftResponse::Refused("this member is about to rejoin".to_owned())
            }
            RaftRequest::Install(vote) => {
                let vote = Vote::from(vote);
                let Some(packed) = self.snapshots.admitted(vote).await? else { return Ok(RaftResponse::AtGate) };
                let snapshot = super::state_machine::to_openraft_snapshot(SnapshotSource::Received(packed));
                let installed = raft.install_full_snapshot(vote, snapshot).await.map_err(error_message)?;
                self.snapshots.finish();
                RaftResponse::Installed(installed.vote.into())
            }
        })
    }
}

fn error_message(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Creates the RPC clients for other members.
#[derive(Clone)]
pub(super) struct RaftClientFactory {
    pub(super) secret: [u8; SECRET_BYTES],
    /// This node's snapshot directory.
    pub(super) snapshot_dir: Arc<DiskPath>,
    pub(super) rejoin_marker: Arc<DiskPath>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    /// None for a standalone node.
    pub(super) transport: Option<Arc<dyn MemberTransport>>,
    pub(super) rpc_handler: RaftRpcHandler,
}

impl RaftClientFactory {
    /// Asks a member which of `members` it cannot call, and gives it half of the time for that.
    pub(super) async fn probe(&self, member: u64, members: BTreeSet<u64>, timeout: Duration) -> Option<BTreeSet<u64>> {
        match self.client(member).call(&RaftRequest::Probe { members, timeout: timeout / 2 }, timeout).await {
            Ok(RaftResponse::Unreachable(members)) => Some(members),
            _ => None,
        }
    }

    pub(super) async fn unreachable_among(&self, members: BTreeSet<u64>, timeout: Duration) -> BTreeSet<u64> {
        let pings: Vec<_> = members.iter().map(|member| self.probe(*member, BTreeSet::new(), timeout)).collect();
        let responses = members.into_iter().zip(join_all(pings).await);
        responses.filter_map(|(member, response)| response.is_none().then_some(member)).collect()
    }

    fn client(&self, target: u64) -> RaftClient {
        RaftClient { target, network: self.clone(), sends_heartbeats: false }
    }

    /// This node's server. None while Raft is starting.
    fn server(&self) -> Option<&RaftRpcServer> {
        self.rpc_handler.0.get()
    }
}

type VoteResult = Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>>;

/// The RPC client for one member.
#[derive(Clone)]
pub(super) struct RaftClient {
    target: u64,
    network: RaftClientFactory,
    sends_heartbeats: bool,
}

impl RaftNetworkFactory<RaftTypes> for RaftClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, _node: &()) -> RaftClient {
        self.client(target)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &()) -> RaftClient {
        RaftClient { sends_heartbeats: true, ..self.client(target) }
    }
}

fn unreachable(reason: impl ToString) -> RPCError<RaftTypes> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

impl RaftClient {
    async fn call(&self, message: &RaftRequest, timeout: Duration) -> Result<RaftResponse, RPCError<RaftTypes>> {
        let transport = self.network.transport.as_ref().ok_or_else(|| unreachable("this node is standalone"))?;
        let head = [self.network.secret.as_slice(), &self.target.to_le_bytes()].concat();
        let bytes = postcard::to_extend(message, head).map_err(|error| unreachable(error.to_string()))?;
        let response = transport.send_raft(self.target, bytes, timeout).await.map_err(unreachable)?;
        match postcard::from_bytes(&response) {
            Ok(RaftResponse::Refused(reason)) => Err(unreachable(reason)),
            Ok(response) => Ok(response),
            Err(error) => Err(unreachable(format!("invalid response: {error}"))),
        }
    }

    async fn call_for_vote(&self, message: &RaftRequest, timeout: Duration) -> VoteResult {
        match self.call(message, timeout).await? {
            RaftResponse::Vote(response) => Ok(response.into()),
            _ => Err(unexpected_response()),
        }
    }

    /// Makes the member rejoin. Its new id needs a majority without it, which the only other voter is not.
    async fn report_reversion(&self) -> RPCError<RaftTypes> {
        let server = self.network.server();
        let members = server.map(|server| server.raft.metrics().borrow_watched().membership_config.clone());
        let voters = Vec::from_iter(members.iter().flat_map(|members| members.voter_ids()));
        if voters.len() == 2 && voters.contains(&self.target) {
            blixard_util::error!(self.target, "the other voter's log has gone backwards; restart this node's daemon");
        } else {
            blixard_util::warn!(self.target, "a member's log has gone backwards, so it must rejoin");
            // The next append finds out again if this is lost.
            let _refused = self.call(&RaftRequest::Reverted, APPEND_TIMEOUT).await;
        }
        unreachable("its log has gone backwards")
    }

    /// Sends the newest snapshot on disk, or the given one if it is in memory.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotSource,
    ) -> Result<SnapshotResponse<RaftTypes>, RPCError<RaftTypes>> {
        // Probe first, to avoid loading the snapshot for an unreachable node.
        self.call(&RaftRequest::SnapshotChunk(0, Vec::new()), APPEND_TIMEOUT).await?;
        let reading = self.network.snapshot_dir.blocking(move |dir| match snapshot {
            SnapshotSource::Received(packed) => Ok(Some(packed)),
            // Never fall back to an older snapshot if the newest is damaged: openraft would assume that the peer has
            // the newer one.
            SnapshotSource::Local(metadata) => {
                snapshots::newest(dir).map(|newest| newest.filter(|packed| packed.metadata.last >= metadata.last))
            }
        });
        let packed = reading.await.map_err(|error| unreachable(error.to_string()))?.ok().flatten();
        let packed = packed.ok_or_else(|| unreachable("there is no intact snapshot"))?;
        let mut offset = 0;
        for chunk in packed.bytes.chunks(SNAPSHOT_CHUNK_BYTES) {
            self.call(&RaftRequest::SnapshotChunk(offset, chunk.to_vec()), APPEND_TIMEOUT).await?;
            offset += chunk.len() as u64;
        }
        // The gate has its own deadlines, and reports a failure as a refusal.
        loop {
            match self.call(&RaftRequest::Install(vote.into()), INSTALL_TIMEOUT).await? {
                RaftResponse::AtGate => {}
                RaftResponse::Installed(vote) => return Ok(SnapshotResponse::new(vote.into())),
                _ => return Err(unexpected_response()),
            }
        }
    }
}

/// The error for a response that does not match its request.
fn unexpected_response() -> RPCError<RaftTypes> {
    RPCError::Network(NetworkError::from_string("unexpected response type"))
}

impl RaftNetworkV2<RaftTypes> for RaftClient {
    type SnapshotData = SnapshotSource;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RPCError<RaftTypes>> {
        // openraft sends no heartbeat while the previous one is in flight, so a lost one must end within its interval.
        let timeout = if self.sends_heartbeats { option.hard_ttl() } else { APPEND_TIMEOUT };
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let vote = request.vote;
        // Read it before the call: a later acknowledgement does not contradict a conflict.
        let acknowledged = self.network.acknowledgements.newest(self.target, vote);
        let RaftResponse::Append(response) = self.call(&RaftRequest::Append(request.into()), timeout).await? else {
            return Err(unexpected_response());
        };
        let result = response.into_result(previous, last).ok_or_else(unexpected_response)?;
        match &result {
            Ok(matched) => self.network.acknowledgements.record(self.target, vote, *matched),
            Err(AppendError::Conflict { .. }) if previous <= acknowledged => return Err(self.report_reversion().await),
            Err(_) => {}
        }
        Ok(result)
    }

    async fn vote(&mut self, request: VoteRequest<RaftTypes>, _option: RPCOption) -> VoteResult {
        self.call_for_vote(&RaftRequest::Vote(request.into()), VOTE_TIMEOUT).await
    }

    async fn pre_vote(&mut self, request: VoteRequest<RaftTypes>, option: RPCOption) -> VoteResult {
        if let Some(server) = self.network.server() {
            server.election_pause.check().map_err(unreachable)?;
        }
        self.call_for_vote(&RaftRequest::PreVote(request.into()), option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<RaftTypes, SnapshotSource>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let Snapshot { snapshot, meta } = snapshot;
        let response = tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => sent?,
            closed = cancel => return Err(closed.into()),
        };
        if response.vote == vote {
            self.network.acknowledgements.record(self.target, vote, meta.last_log_id);
        }
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftTypes>, RPCError<RaftTypes>> {
        match self.call(&RaftRequest::Transfer(request.into()), option.soft_ttl()).await? {
            RaftResponse::Transfer(response) => Ok(response.map_err(Into::into)),
            _ => Err(unexpected_response()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{RaftLog, RaftMember, RaftOptions};
    use super::*;
    use crate::Log;
    use bytes::Bytes;

    /// The message would depose the leader if it were accepted.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_with_a_wrong_secret_is_ignored() {
        let (dir, member) = (tempfile::tempdir().unwrap(), RaftMember::standalone(1));
        let (log, _committed) = RaftLog::open(dir.path(), &member, RaftOptions::default()).await.unwrap();
        let (right, term) = (member.rpc_handler.0.get().unwrap().network.secret, log.health().term);
        let message_with = |secret: [u8; SECRET_BYTES]| {
            let vote = Vote::new_committed(term + 1, 2);
            let append =
                AppendEntriesRequest::<RaftTypes> { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let head = [secret.as_slice(), &1_u64.to_le_bytes()].concat();
            postcard::to_extend(&RaftRequest::Append(append.into()), head).unwrap()
        };
        for at in 0..SECRET_BYTES {
            let mut wrong = right;
            wrong[at] ^= 1;
            assert_eq!(member.rpc_handler.handle(&message_with(wrong)).await, None, "byte {at}");
        }
        log.append(vec![Bytes::from_static(b"it leads on")]).await.unwrap();
        assert_eq!(log.health().term, term);
        assert!(member.rpc_handler.handle(&message_with(right)).await.is_some());
        log.close().await;
    }
}
