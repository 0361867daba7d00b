//! Routes requests to the leader: to the local Raft if this node leads, otherwise to the remote leader. Rejected
//! requests are retried, so they follow a change of leader.

use super::types::RecordBatch;
use super::{RaftLog, errors, members};
use crate::AppendError;
use crate::forward::{LeaderRequest, LeaderResponse, RequestOrigin};
use blixard_util::clock::system_millis;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long to wait for a leader before rejecting a request: several elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a request that a known leader did not carry out. It may be deposed or unreachable, and no
/// event reports that it is reachable again.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a commit may take before its outcome counts as unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The term and the index of the last applied entry.
pub(super) type Progress = (u64, u64);

impl RaftLog {
    /// Sends a request to the leader, and retries until a leader accepts it or the timeout expires.
    pub(super) async fn send_to_leader(
        &self,
        request: LeaderRequest,
        origin: RequestOrigin,
    ) -> Result<u64, AppendError> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leader = self.leader();
            let response = match leader {
                Some(leader) if leader == self.own_id => self.execute_as_leader(&request).await,
                Some(leader) => self.forward(leader, &request, origin).await,
                None => Err(AppendError::NotDone("no quorum: there is no leader".to_owned())),
            };
            let is_remote_response = leader != Some(self.own_id) && response.is_ok();
            match response.and_then(LeaderResponse::into_result) {
                Err(AppendError::NotDone(_)) if Instant::now() < deadline => {
                    if leader.is_some() || !self.await_election(deadline).await {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
                done => {
                    if is_remote_response && origin == RequestOrigin::Own && matches!(request, LeaderRequest::Append(_))
                    {
                        let is_refused = matches!(done, Err(AppendError::NotDone(_)));
                        *self.refused_at() = is_refused.then(|| self.progress());
                    }
                    return done;
                }
            }
        }
    }

    /// Whether the remote leader refused an append until the timeout, and nothing has been committed since. A leader
    /// without a majority still sends heartbeats, so its followers have no other sign that the quorum is lost.
    pub(super) fn is_leader_stalled(&self) -> bool {
        let refused_at = *self.refused_at();
        refused_at.is_some_and(|progress| progress == self.progress())
    }

    fn refused_at(&self) -> MutexGuard<'_, Option<Progress>> {
        self.refused_at.lock()
    }

    fn progress(&self) -> Progress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.last_applied.map_or(0, |applied| applied.index()))
    }

    /// Sends a request to a remote leader. Stops waiting once another leader is known, since a silent one would hold
    /// the request until the transport's timeout.
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        origin: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError> {
        let no_transport = || AppendError::NotDone("no connection to the leader".to_owned());
        let transport = self.network.transport.as_ref().ok_or_else(no_transport)?;
        tokio::select! {
            biased;
            response = transport.forward(leader, request, origin) => response,
            () = self.await_successor(leader) => {
                let reason = "the leader changed before it responded".to_owned();
                // The old leader may have replicated an append. The appender resends it, and it is applied once.
                Err(if request.is_read() { AppendError::NotDone(reason) } else { AppendError::Unknown(reason) })
            }
        }
    }

    /// Waits until a member other than `leader` leads.
    async fn await_successor(&self, leader: u64) {
        // The server metrics do not change with every commit, but they may be a step behind the full metrics.
        let known = self.raft.metrics().borrow_watched().vote;
        let mut metrics = self.raft.server_metrics();
        let replaced =
            metrics.wait_until(|now| now.vote >= known && now.current_leader.is_some_and(|next| next != leader));
        if replaced.await.is_err() {
            // Raft has shut down, and the transport's timeout ends the request.
            std::future::pending().await
        }
    }

    /// Waits until a leader is known. Returns false at `deadline`, or at once if Raft has shut down.
    async fn await_election(&self, deadline: Instant) -> bool {
        let wait = self.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
        wait.metrics(|metrics| metrics.current_leader.is_some(), "a leader").await.is_ok()
    }

    fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }

    /// Executes a request, if this node is the leader.
    async fn execute_as_leader(&self, request: &LeaderRequest) -> Result<LeaderResponse, AppendError> {
        if self.leader() != Some(self.own_id) {
            return Ok(LeaderResponse::NotDone("this node is not the leader".to_owned()));
        }
        match request {
            LeaderRequest::Append(records) => self.append_local(records).await.map(|()| LeaderResponse::Appended),
            LeaderRequest::Newest => self.newest_local().await.map(LeaderResponse::Newest),
            LeaderRequest::Clock => own_clock().map(LeaderResponse::Clock),
            LeaderRequest::Enter(raft_id) if members::is_raft_member(&members::metrics(&self.raft), *raft_id) => {
                Ok(LeaderResponse::Appended)
            }
            LeaderRequest::Enter(raft_id) => {
                members::change(&self.raft, super::MemberChange::Add(*raft_id)).await.map(|()| LeaderResponse::Appended)
            }
            LeaderRequest::Relayed(_) => {
                Ok(LeaderResponse::NotDone("a relayed request cannot be executed directly".to_owned()))
            }
        }
    }

    /// Appends through the local Raft.
    async fn append_local(&self, records: &[bytes::Bytes]) -> Result<(), AppendError> {
        if records.is_empty() {
            return Ok(());
        }
        let too_long = || AppendError::NotDone("a record is too long".to_owned());
        let records = RecordBatch::join(records).ok_or_else(too_long)?;
        match timeout(COMMIT_TIMEOUT, self.raft.client_write(records)).await {
            Ok(written) => written.map(drop).map_err(errors::from_write_error),
            Err(_elapsed) => Err(AppendError::Unknown(format!("no majority within {} s", COMMIT_TIMEOUT.as_secs()))),
        }
    }

    /// The newest sequence number, by ReadIndex: a majority confirms this node's leadership, and all earlier entries
    /// are applied first.
    async fn newest_local(&self) -> Result<u64, AppendError> {
        match timeout(COMMIT_TIMEOUT, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(read) => read.map(|_| self.shared.numbers().newest()).map_err(errors::from_read_error),
            Err(_elapsed) => Err(AppendError::NotDone("no response from a majority of the cluster".to_owned())),
        }
    }

    /// Handles a request from another node.
    pub async fn handle_request(&self, request: LeaderRequest) -> LeaderResponse {
        let response = match request {
            LeaderRequest::Relayed(request) => match *request {
                request @ (LeaderRequest::Append(_) | LeaderRequest::Enter(_)) => {
                    self.send_to_leader(request, RequestOrigin::Relayed).await.map(|_| LeaderResponse::Appended)
                }
                LeaderRequest::Newest => self.newest_batched().await.map(LeaderResponse::Newest),
                LeaderRequest::Clock => match self.remote_leader_clock().await {
                    Ok(None) => own_clock().map(LeaderResponse::Clock),
                    Ok(Some(millis)) => Ok(LeaderResponse::Clock(millis)),
                    Err(error) => Err(error),
                },
                // Relaying it again could cause a loop.
                LeaderRequest::Relayed(_) => {
                    Ok(LeaderResponse::NotDone("a request can be relayed only once".to_owned()))
                }
            },
            request => self.execute_as_leader(&request).await,
        };
        response.unwrap_or_else(LeaderResponse::from)
    }

    /// The leader's clock, if the leader is another node. There is no retry, because a slow measurement is useless.
    pub(super) async fn remote_leader_clock(&self) -> Result<Option<u64>, AppendError> {
        let no_leader = || AppendError::NotDone("no quorum: there is no leader".to_owned());
        let leader = self.leader().ok_or_else(no_leader)?;
        if leader == self.own_id {
            return Ok(None);
        }
        self.forward(leader, &LeaderRequest::Clock, RequestOrigin::Own)
            .await
            .and_then(LeaderResponse::into_result)
            .map(Some)
    }

    /// Batches linearizable reads: all callers that arrive while one request is in flight share the next one. A caller
    /// cannot use a request that started before it arrived, because that could miss a commit.
    ///
    /// Only one request is in flight at a time. With two, each would be shared by fewer callers (see the measurements
    /// in docs/internals/decisions.md).
    pub(super) async fn newest_batched(&self) -> Result<u64, AppendError> {
        let started_before_arrival = self.reads_started.load(Ordering::SeqCst);
        let mut last = self.last_read.lock().await;
        if let (number, read) = &*last
            && *number > started_before_arrival
        {
            return read.clone();
        }
        let number = self.reads_started.fetch_add(1, Ordering::SeqCst) + 1;
        let read = self.send_to_leader(LeaderRequest::Newest, RequestOrigin::Own).await;
        *last = (number, read.clone());
        read
    }
}

fn own_clock() -> Result<u64, AppendError> {
    system_millis().map_err(|error| AppendError::NotDone(error.to_string()))
}
