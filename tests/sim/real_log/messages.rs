//! An independent decoder of the Raft wire format (`src/engine/log/raft/wire.rs`), for the oracle.

use serde::Deserialize;

/// The secret and the recipient's Raft id, which precede each request.
const HEAD_BYTES: usize = 32 + 8;

/// A term and its candidate. openraft orders leaders by this pair, so it is what the Raft paper calls a term.
pub type Ballot = (u64, u64);
/// A ballot, and whether it has won.
pub type Vote = (Ballot, bool);
/// The ballot of the leader that wrote an entry, and the entry's index.
pub type LogId = (Ballot, u64);

#[derive(Deserialize)]
pub enum RaftRequest {
    Append { vote: Vote, previous: Option<LogId>, entries: Vec<(LogId, Payload)>, committed: Option<LogId> },
    Vote(Vote),
    PreVote(Vote),
    Transfer(Vote),
    SnapshotChunk(u64),
    Install(Vote),
    Probe,
    Reverted,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub enum Payload {
    Blank,
    Records(bytes::Bytes),
    Membership { voters: Vec<Vec<u64>>, members: Vec<u64> },
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub enum RaftResponse {
    Append(AppendResponse),
    Vote { vote: Vote, granted: bool },
    Transfer,
    ChunkReceived,
    Installed(Vote),
    Refused(String),
    AtGate,
    Unreachable(Vec<u64>),
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub enum AppendResponse {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl RaftRequest {
    /// Decodes the leading fields of a message. postcard ignores the rest.
    pub fn decode(message: &[u8]) -> RaftRequest {
        postcard::from_bytes(&message[HEAD_BYTES..]).unwrap_or_else(|error| panic!("invalid Raft request: {error}"))
    }
}

impl RaftResponse {
    pub fn decode(message: &[u8]) -> RaftResponse {
        postcard::from_bytes(message).unwrap_or_else(|error| panic!("invalid Raft response: {error}"))
    }
}

impl std::fmt::Display for RaftRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RaftRequest::Append { vote, previous, entries, committed } => {
                write!(f, "append {vote:?} {} entries after {previous:?}, committed {committed:?}", entries.len())
            }
            RaftRequest::Vote(vote) => write!(f, "vote {vote:?}"),
            RaftRequest::PreVote(vote) => write!(f, "pre-vote {vote:?}"),
            RaftRequest::Transfer(vote) => write!(f, "transfer {vote:?}"),
            RaftRequest::SnapshotChunk(offset) => write!(f, "snapshot chunk at {offset}"),
            RaftRequest::Install(vote) => write!(f, "install {vote:?}"),
            RaftRequest::Probe => write!(f, "probe"),
            RaftRequest::Reverted => write!(f, "reverted"),
        }
    }
}
