//! The replicated log: a totally ordered, durable sequence of opaque records.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod committed;
pub mod feed;
pub mod forward;
pub mod memory;
pub mod raft;
pub mod worker_log;

pub use committed::{CommitReceiver, Publisher};
pub use memory::MemoryLog;
pub use raft::{
    DISK_RESERVE_BYTES, DISK_RESUME_BYTES, LogDiskSpace, MemberChange, RaftLog, RaftMember, RaftMembership,
    RaftOptions, RaftRpcHandler, check_disk_space,
};
pub use worker_log::WorkerLog;

use async_trait::async_trait;
use bytes::Bytes;

/// The largest record. A write of 64 KiB (the tree's limit) produces an entry of at most about twice that size.
pub const RECORD_BYTES_MAX: usize = 256 * 1024;
/// The most records in one append: enough for all waiting writers to share a commit, few enough to keep latency low.
pub const BATCH_RECORDS_MAX: usize = 256;
/// The most bytes in one append. It bounds the delay for concurrent writers.
pub const BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;

/// One committed record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The sequence number, starting at 1, without gaps.
    pub seq: u64,
    /// An encoded entry.
    pub bytes: Bytes,
}

/// The largest state that is stored or accepted: 2 KiB for each of 2,000,000 jobs (a job takes up to 1.3 KiB with field
/// names). It bounds the allocation that a damaged file can cause.
pub const STATE_BYTES_MAX: u64 = 4 << 30;

/// The whole state after the record `seq`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The last record included.
    pub seq: u64,
    /// The encoded state. The log stores it compressed and checksummed.
    pub bytes: Bytes,
}

/// Why an append failed. The variant determines the errno that the user gets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// Nothing was written, and nothing will be: EAGAIN.
    #[error("nothing was written: {0}")]
    NotDone(String),
    /// Like `NotDone`, because the disk is full: ENOSPC.
    #[error("nothing was written: {0}")]
    Full(String),
    /// The records may be committed, now or later. Resend them before any newer records, or report ETIMEDOUT.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The log has failed. The process must restart.
    #[error("the log has failed: {0}")]
    Fatal(String),
}

/// Why the log cannot be read or opened. Each message gives the remedy.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The stored data is corrupt.
    #[error("the log in {path} is damaged: {detail}; {advice}")]
    Damaged {
        /// The data directory.
        path: String,
        detail: String,
        /// The remedy for the operator.
        advice: String,
    },
    /// An incompatible version of blixard wrote the log.
    #[error(
        "the log in {path} was written by another version: {detail}; nothing was changed: start the blixard version \
         that last ran here, or a newer one"
    )]
    Version {
        /// The data directory.
        path: String,
        detail: String,
    },
    /// This data directory is a stale copy: the node has since run elsewhere, or from a newer copy.
    #[error("{message}")]
    Copied {
        message: String,
        /// The newest start that the log has entries of.
        last_boot: u64,
        /// Whether the node has VMs or volumes, whose disks would be stale too.
        has_disks: bool,
    },
    /// The history database that belongs to the log cannot be used.
    #[error("{0}")]
    Archive(String),
    /// A disk error, or Raft has shut down.
    #[error("the log is unusable: {0}")]
    Failed(String),
}

/// This node's role in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Orders the records. A single node is its own leader.
    Leader,
    /// A voter that follows a leader.
    Follower,
    /// A voter that is standing for election.
    Candidate,
    /// Replicates the log but does not vote.
    Learner,
    /// Not a Raft member; follows a member's log.
    Worker,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Worker => "worker",
        })
    }
}

/// The log's current status, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub role: Role,
    /// The Raft term.
    pub term: u64,
    /// The leader's Raft id, if known.
    pub leader: Option<u64>,
    /// Whether records can be committed: there is a leader and, if it is this node, a majority has responded recently.
    pub quorum: bool,
    /// The number of voters.
    pub voters: usize,
    /// The number of Raft entries that this node has received but not applied.
    pub lag: u64,
    /// The fatal error, if the log has failed.
    pub fatal_error: Option<String>,
}

impl Health {
    /// Whether this node is the leader and has a quorum, so that it does the work that one node does for all.
    pub fn is_leading(&self) -> bool {
        self.role == Role::Leader && self.quorum
    }
}

/// A running XXH3-128 hash over all records up to some point, or over the decisions on them. It only detects accidents:
/// a party that can append records has no need to forge any.
pub type ChainHash = [u8; 16];

/// The durable watermark: how far this node has applied and acknowledged the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Watermark {
    /// The last record.
    pub seq: u64,
    /// The hash of the records up to it.
    pub chain: ChainHash,
    /// The hash of the decisions up to it. None while the first release must be able to read the watermark.
    pub digest: Option<ChainHash>,
}

/// Checks that stored records and snapshots are in a format that the reader supports. Errors are messages for the
/// operator.
pub trait FormatCheck: std::fmt::Debug + Send + Sync {
    fn check_record(&self, record: &Record) -> Result<(), String>;
    /// Checks a snapshot, of which only the first [`SNAPSHOT_HEAD_BYTES`] are given.
    fn check_snapshot(&self, head: &Snapshot) -> Result<(), String>;
}

/// Obtains the data that belongs to a snapshot but is not in it. A member installs and acknowledges a snapshot from the
/// leader only after its gate has admitted it.
#[async_trait]
pub trait SnapshotGate: std::fmt::Debug + Send + Sync {
    /// May take as long as it makes progress. After an error, the leader sends a snapshot again.
    async fn admit(&self, snapshot: Snapshot) -> Result<(), String>;
}

/// How much of a snapshot is enough to identify its format.
pub const SNAPSHOT_HEAD_BYTES: u64 = 64;

/// The engine's interface to the log, implemented by [`MemoryLog`], [`RaftLog`] and [`WorkerLog`].
///
/// Committed records arrive in `seq` order through the [`CommitReceiver`] receiver returned when the log is opened.
/// That channel is bounded and drops records when full. A consumer that sees a gap fetches the missing records with
/// [`Log::read`].
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// The log's location, for messages.
    fn path(&self) -> String;
    /// Appends the records, in order, as one commit. Resolves when they are durable.
    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError>;
    /// Up to `max` committed records after `after`, in order.
    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError>;
    /// The newest snapshot.
    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError>;
    /// Stores a snapshot on this node only. Older ones may be deleted once it is durable.
    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError>;
    /// Allows the records up to and including `up_to` to be deleted. A snapshot at or after `up_to` must exist. The log
    /// may keep the records for other nodes.
    async fn compact(&self, up_to: u64) -> Result<(), AppendError>;
    /// Stores the watermark. Called before the records up to it are acknowledged. If the log ends before the watermark
    /// when it is next opened, that is [`LogError::Damaged`].
    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError>;
    /// The watermark that was stored when the log was opened, if any.
    fn watermark_at_open(&self) -> Option<Watermark>;
    /// Reports that startup has replayed the records up to this one, so publishing should continue after it. A log that
    /// tracks this itself can ignore the call.
    fn publish_after(&self, _seq: u64) {}
    /// The sequence number of the newest record committed anywhere before the call. This is a linearizable read: the
    /// leader confirms its leadership first.
    async fn newest(&self) -> Result<u64, AppendError>;
    /// The leader's clock at some point during the call, in milliseconds since the Unix epoch. None unless another node
    /// is the leader.
    async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        Ok(None)
    }
    /// An error message if this node rejects user writes for lack of disk space.
    fn disk_full_message(&self) -> Option<String> {
        None
    }
    /// Whether a snapshot is being received or installed. That can take minutes, during which no records arrive.
    fn is_receiving_snapshot(&self) -> bool {
        false
    }
    /// The current status, from local knowledge. Never waits.
    fn health(&self) -> Health;
    /// Whether this node has the only copy of the log.
    fn is_sole_replica(&self) -> bool;
    /// Shuts the log down cleanly, in bounded time.
    async fn close(&self);
}
