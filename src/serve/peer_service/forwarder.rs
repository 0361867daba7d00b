//! The log's transport to the other members.

use blixard_engine_log::AppendError;
use blixard_engine_log::forward::{
    LEADER_REQUEST_BYTES_MAX, LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin,
};
use blixard_engine_log::raft::MESSAGE_BYTES_MAX;
use blixard_peers::leader_client::{LeaderCallError, LeaderClient, LeaderRequestClass};
use blixard_peers::raft_transport::RaftTransport;
use std::time::Duration;

/// Carries forwarded requests to the leader, and Raft messages to the other members.
pub(super) struct PeerForwarder {
    pub(super) leader: LeaderClient,
    pub(super) raft: RaftTransport,
}

#[async_trait::async_trait]
impl MemberTransport for PeerForwarder {
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        origin: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError> {
        let bytes = postcard::to_stdvec(request).map_err(|error| AppendError::NotDone(error.to_string()))?;
        let class = match origin {
            _ if request.is_read() => LeaderRequestClass::Read,
            RequestOrigin::Own => LeaderRequestClass::Append,
            RequestOrigin::Relayed => LeaderRequestClass::Relayed,
        };
        match self.leader.call(leader, class, &bytes, LEADER_REQUEST_BYTES_MAX).await {
            Ok(response) => postcard::from_bytes(&response).map_err(|error| AppendError::Unknown(error.to_string())),
            Err(LeaderCallError::NotSent(reason)) => Err(AppendError::NotDone(reason)),
            // A lost read has no effect.
            Err(LeaderCallError::Lost(reason)) if request.is_read() => Err(AppendError::NotDone(reason)),
            Err(LeaderCallError::Lost(reason)) => Err(AppendError::Unknown(reason)),
        }
    }

    async fn send_raft(&self, member: u64, message: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String> {
        self.raft.call(member, message, timeout, MESSAGE_BYTES_MAX).await
    }
}
