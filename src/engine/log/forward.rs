//! What members ask of the one that leads, and how it gets there: whoever opens the log knows a way.

use super::AppendError;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest question in bytes: an append of the largest size, and what its encoding adds.
pub const LEADER_REQUEST_BYTES_MAX: u32 = 4 * 1024 * 1024;

/// What is asked of the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderRequest {
    /// Append these records as one commit.
    Append(#[serde(with = "records")] Vec<Bytes>),
    /// The number of the newest committed record, once the leader has made sure that it leads.
    Newest,
    /// Of a machine that is not part of Raft: ask this of the node that leads, whoever that is.
    Relayed(Box<LeaderRequest>),
    /// What the leader's clock shows.
    Clock,
    /// To let this identity into Raft, without a vote: it is the asker's own.
    Enter(u64),
}

impl LeaderRequest {
    /// Does it change nothing, so that an answer that is lost has done no harm?
    pub fn is_read(&self) -> bool {
        match self {
            LeaderRequest::Newest | LeaderRequest::Clock => true,
            LeaderRequest::Append(_) | LeaderRequest::Enter(_) => false,
            LeaderRequest::Relayed(request) => request.is_read(),
        }
    }
}

/// Records as sequences of bytes: without a copy on the way out.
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

/// What the leader answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderResponse {
    /// They are committed.
    Appended,
    /// The number.
    Newest(u64),
    /// See [`AppendError::NotDone`]; also of a node that does not lead.
    NotDone(String),
    /// See [`AppendError::Full`].
    Full(String),
    /// See [`AppendError::Unknown`].
    Unknown(String),
    /// Milliseconds since the Unix epoch.
    Clock(u64),
}

impl LeaderResponse {
    /// The answer as the asker's own log would have given it.
    ///
    /// # Errors
    /// What the leader has answered.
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
            // That the leader's log can't go on is its own end, and not the asker's.
            AppendError::Unknown(reason) | AppendError::Fatal(reason) => LeaderResponse::Unknown(reason),
        }
    }
}

/// Whose a question is: this node's own never waits behind those that it carries for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOrigin {
    /// This node's; also a read that it shares with others.
    Own,
    /// Of a machine that is not part of Raft.
    Relayed,
}

/// The way to other members.
#[async_trait]
pub trait MemberTransport: Send + Sync + 'static {
    /// Asks the member with this identity in Raft. An answer that did not come is [`AppendError::Unknown`]; a question that was not
    /// sent is [`AppendError::NotDone`].
    async fn forward(
        &self,
        leader: u64,
        request: &LeaderRequest,
        origin: RequestOrigin,
    ) -> Result<LeaderResponse, AppendError>;
    /// Tells the member with this identity what another member's Raft has to say, and brings its answer. The error is a sentence; what was said
    /// may have been heard all the same, and may come twice.
    async fn send_raft(&self, member: u64, message: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, String>;
}
