//! Requests that nodes forward to the leader, and the transport trait that the log's owner implements for them.

use super::AppendError;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The largest request: an append of the largest size plus encoding overhead.
pub const LEADER_REQUEST_BYTES_MAX: u32 = 4 * 1024 * 1024;

/// A request to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderRequest {
    /// Append these records as one commit.
    Append(#[serde(with = "records")] Vec<Bytes>),
    /// Get the sequence number of the newest committed record, after the leader has confirmed its leadership.
    Newest,
    /// A worker's request, which the receiving member relays to the current leader.
    Relayed(Box<LeaderRequest>),
    /// Read the leader's clock.
    Clock,
    /// Add the sender, under this Raft id, as a learner.
    Enter(u64),
}

impl LeaderRequest {
    /// Whether the request changes nothing, so that a lost response is harmless.
    pub fn is_read(&self) -> bool {
        match self {
            LeaderRequest::Newest | LeaderRequest::Clock => true,
            LeaderRequest::Append(_) | LeaderRequest::Enter(_) => false,
            LeaderRequest::Relayed(request) => request.is_read(),
        }
    }
}

/// Serializes records as byte strings, without copying them.
mod records {
    use super::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};
    use serde_bytes::ByteBuf;

    pub(super) fn serialize<S: Serializer>(records: &[Bytes], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(records.iter().map(|record| serde_bytes::Bytes::new(record)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Bytes>, D::Error> {
        let records = Vec::<ByteBuf>::deserialize(deserializer)?;
        Ok(records.into_iter().map(|record| Bytes::from(record.into_vec())).collect())
    }
}

/// The leader's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderResponse {
    /// The records are committed.
    Appended,
    /// The newest committed sequence number.
    Newest(u64),
    /// See [`AppendError::NotDone`]. Also sent by a node that is not the leader.
    NotDone(String),
    /// See [`AppendError::Full`].
    Full(String),
    /// See [`AppendError::Unknown`].
    Unknown(String),
    /// Milliseconds since the Unix epoch.
    Clock(u64),
}

impl LeaderResponse {
    /// Converts the response to the result that a local log would return.
    pub(super) fn into_result(self) -> Result<u64, AppendError> {
        match self {
            LeaderResponse::Appended => Ok(0),
            LeaderResponse::Newest(number) | LeaderResponse::Clock(number) => Ok(number),
            LeaderResponse::NotDone(reason) => Err(AppendError::NotDone(reason)),
            LeaderResponse::Full(reason) => Err(AppendError::Full(reason)),
            LeaderResponse::Unknown(reason) => Err(AppendError::Unknown(reason)),
        }
    }
}

impl From<AppendError> for LeaderResponse {
    fn from(error: AppendError) -> LeaderResponse {
        match error {
            AppendError::NotDone(reason) => LeaderResponse::NotDone(reason),
            AppendError::Full(reason) => LeaderResponse::Full(reason),
            // A fatal error on the leader is not fatal for the requester.
            AppendError::Unknown(reason) | AppendError::Fatal(reason) => LeaderResponse::Unknown(reason),
        }
    }
}

/// Where a request comes from. A node's own requests never queue behind those that it relays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOrigin {
    /// This node's, including a read that it shares with relayed ones.
    Own,
    /// A worker's.
    Relayed,
}

/// The transport to other members.
#[async_trait]
pub trait MemberTransport: Send + Sync + 'static {
    /// Sends a request to the member with this Raft id. Fails with [`AppendError::NotDone`] if the request was not
    /// sent, and with [`AppendError::Unknown`] if no response arrived.
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        origin: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError>;
    /// Sends a Raft message to the member with this id and returns the response. After an error the message may still
    /// have been delivered. It may also be delivered twice.
    async fn send_raft(&self, member: u64, message: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String>;
}
