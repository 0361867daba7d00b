//! The log of a worker, a node that is not a Raft member. It has no local copy: it follows a member's log, and that
//! member relays its appends to the leader. The [`Upstream`] chooses and connects to the member.
//!
//! The member's feed is text with one record per line: `SEQ BASE64`. If the requested records have been compacted, the
//! feed starts with the snapshot, in chunks: `snapshot SEQ INDEX/COUNT BASE64`.

use super::committed::{self, CommitReceiver, Publisher, QUEUED_APPENDS_MAX};
use super::forward::{LeaderRequest, LeaderResponse};
use super::{AppendError, Health, Log, LogError, Record, Role, STATE_BYTES_MAX, Snapshot, Watermark};
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Bytes of a snapshot per line.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 32 * 1024;
/// The longest line, which holds a record of the largest size.
pub const LINE_BYTES_MAX: usize = 512 * 1024;
/// The timeout for one step of reading a snapshot from a member, which may have to load it or serve other workers
/// first.
pub const SNAPSHOT_STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before retrying with the same or another member.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The result of reading a member's log after a given record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedBatch {
    /// The following records. Empty if there are none yet.
    Records(Vec<Record>),
    /// The records have been compacted. The log continues after this snapshot.
    Snapshot(Snapshot),
    /// Like `Snapshot`, if only the snapshot's sequence number was requested.
    Compacted(u64),
}

/// One line of the feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedLine {
    Record(Record),
    /// A chunk of a snapshot: the sequence number, the chunk's index (from 1), the chunk count and the data.
    Snapshot(u64, usize, usize, Vec<u8>),
}

impl std::str::FromStr for FeedLine {
    type Err = String;

    fn from_str(line: &str) -> Result<FeedLine, String> {
        let malformed = || "malformed line in a member's log feed".to_owned();
        let bytes = |text: &str| STANDARD_NO_PAD.decode(text).map_err(|_| malformed());
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["snapshot", seq, part, text] => {
                let (index, count) = part.split_once('/').ok_or_else(malformed)?;
                let number = |text: &str| text.parse::<usize>().map_err(|_| malformed());
                let (index, count) = (number(index)?, number(count)?);
                Ok(FeedLine::Snapshot(seq.parse().map_err(|_| malformed())?, index, count, bytes(text)?))
            }
            [seq, text] => {
                let seq = seq.parse().map_err(|_| malformed())?;
                Ok(FeedLine::Record(Record { seq, bytes: bytes(text)?.into() }))
            }
            _ => Err(malformed()),
        }
    }
}

/// Assembles feed lines into a [`FeedBatch`].
#[derive(Debug, Default)]
pub struct FeedAssembler {
    records: Vec<Record>,
    snapshot: Vec<u8>,
    /// The number of chunks received of the snapshot at `seq`.
    chunks: usize,
    seq: u64,
    complete: Option<Snapshot>,
}

impl FeedAssembler {
    /// Adds a line. Returns true once a snapshot is complete; a batch of records is complete whenever the feed stops.
    /// Fails if the line does not continue the previous ones.
    pub fn push(&mut self, line: FeedLine) -> Result<bool, String> {
        match line {
            FeedLine::Record(record) => self.records.push(record),
            FeedLine::Snapshot(_, index, ..) if index != self.chunks + 1 => {
                return Err("a snapshot chunk is missing".to_owned());
            }
            FeedLine::Snapshot(seq, ..) if self.chunks > 0 && seq != self.seq => {
                return Err("a chunk belongs to a different snapshot".to_owned());
            }
            FeedLine::Snapshot(seq, index, count, bytes) => {
                (self.chunks, self.seq) = (index, seq);
                self.snapshot.extend(bytes);
                if self.snapshot.len() as u64 > STATE_BYTES_MAX {
                    return Err(format!("the snapshot exceeds {STATE_BYTES_MAX} bytes"));
                }
                if index == count {
                    self.complete = Some(Snapshot { seq, bytes: std::mem::take(&mut self.snapshot).into() });
                }
            }
        }
        Ok(self.complete.is_some())
    }

    /// The number of records received.
    pub fn records(&self) -> usize {
        self.records.len()
    }

    /// Whether any snapshot chunk has been received.
    pub fn is_snapshot(&self) -> bool {
        self.chunks > 0
    }

    /// Returns the assembled batch. Fails if a snapshot is incomplete.
    pub fn finish(self) -> Result<FeedBatch, String> {
        match self.complete {
            Some(snapshot) => Ok(FeedBatch::Snapshot(snapshot)),
            None if self.chunks > 0 => Err("the snapshot is truncated".to_owned()),
            None => Ok(FeedBatch::Records(self.records)),
        }
    }
}

/// The connection to whichever member is currently being followed.
#[async_trait]
pub trait Upstream: Send + Sync + 'static {
    /// Fetches up to about `max` of the records after `after`, without waiting for new ones. If they have been
    /// compacted, returns the snapshot if `want_snapshot` is set, and otherwise only its sequence number. After an
    /// error the next call tries another member.
    async fn fetch(&self, after: u64, max: usize, want_snapshot: bool) -> Result<FeedBatch, String>;
    /// Relays a request to the leader through the member.
    async fn request(&self, request: LeaderRequest) -> Result<LeaderResponse, AppendError>;
    /// Whether a member is reachable, as far as is known.
    fn is_reachable(&self) -> bool;
}

/// The log of a node that is not a Raft member.
pub struct WorkerLog {
    upstream: Arc<dyn Upstream>,
    publish_start: watch::Sender<Option<u64>>,
    closed: CancellationToken,
}

impl WorkerLog {
    /// Opens the log. The caller publishes the records that it receives from the member.
    pub fn open(upstream: Arc<dyn Upstream>) -> (WorkerLog, Publisher, CommitReceiver) {
        let (publisher, committed) = committed::channel(QUEUED_APPENDS_MAX);
        let (publish_start, _receiver) = watch::channel(None);
        (WorkerLog { upstream, publish_start, closed: CancellationToken::new() }, publisher, committed)
    }

    /// The record after which publishing should start. None while startup is still replaying the log.
    pub fn publish_start(&self) -> watch::Receiver<Option<u64>> {
        self.publish_start.subscribe()
    }

    /// Retries until a member responds. Nothing else can be done without one, and guests keep running meanwhile.
    async fn fetch(&self, after: u64, max: usize, want_snapshot: bool) -> Result<FeedBatch, LogError> {
        loop {
            let why = tokio::select! {
                part = self.upstream.fetch(after, max, want_snapshot) => match part {
                    Ok(part) => return Ok(part),
                    Err(why) => why,
                },
                () = self.closed.cancelled() => return Err(LogError::Failed("it was closed".to_owned())),
            };
            blixard_util::warn!(why, "cannot read the log from any member; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn request(&self, request: LeaderRequest) -> Result<u64, AppendError> {
        self.upstream.request(request).await.and_then(LeaderResponse::into_result)
    }
}

#[async_trait]
impl Log for WorkerLog {
    fn path(&self) -> String {
        "the log of a member".to_owned()
    }

    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        self.request(LeaderRequest::Relayed(Box::new(LeaderRequest::Append(records)))).await.map(drop)
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        match self.fetch(after, max, false).await? {
            FeedBatch::Records(records) => Ok(records),
            FeedBatch::Snapshot(_) | FeedBatch::Compacted(_) => {
                Err(LogError::Failed(format!("record {} has been compacted", after + 1)))
            }
        }
    }

    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        match self.fetch(0, 1, true).await? {
            FeedBatch::Records(_) | FeedBatch::Compacted(_) => Ok(None),
            FeedBatch::Snapshot(snapshot) => Ok(Some(snapshot)),
        }
    }

    /// Only members store snapshots.
    async fn save_snapshot(&self, _snapshot: Snapshot) -> Result<(), AppendError> {
        Err(AppendError::NotDone("a worker does not store snapshots".to_owned()))
    }

    /// Only members compact the log.
    async fn compact(&self, _up_to: u64) -> Result<(), AppendError> {
        Err(AppendError::NotDone("a worker does not compact the log".to_owned()))
    }

    /// A worker stores no records, so it cannot lose any.
    fn store_watermark(&self, _watermark: Watermark) -> Result<(), LogError> {
        Ok(())
    }

    fn watermark_at_open(&self) -> Option<Watermark> {
        None
    }

    async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        self.request(LeaderRequest::Relayed(Box::new(LeaderRequest::Clock))).await.map(Some)
    }

    async fn newest(&self) -> Result<u64, AppendError> {
        self.request(LeaderRequest::Relayed(Box::new(LeaderRequest::Newest))).await
    }

    fn publish_after(&self, seq: u64) {
        self.publish_start.send_replace(Some(seq));
    }

    fn health(&self) -> Health {
        let quorum = self.upstream.is_reachable();
        Health { role: Role::Worker, term: 0, leader: None, quorum, voters: 0, lag: 0, fatal_error: None }
    }

    fn is_sole_replica(&self) -> bool {
        false
    }

    async fn close(&self) {
        self.closed.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assemble(text: &str) -> Result<FeedBatch, String> {
        let mut assembler = FeedAssembler::default();
        for line in text.lines() {
            assembler.push(line.parse()?)?;
        }
        assembler.finish()
    }

    #[test]
    fn incomplete_or_malformed_feeds_are_rejected() {
        let whole = "snapshot 9 1/3 YQ\nsnapshot 9 2/3 Yg\nsnapshot 9 3/3 Yw\n";
        assert_eq!(assemble(whole).unwrap(), FeedBatch::Snapshot(Snapshot { seq: 9, bytes: "abc".into() }));
        let truncated: String = whole.lines().take(2).map(|line| format!("{line}\n")).collect();
        let missing: String = whole.lines().skip(1).map(|line| format!("{line}\n")).collect();
        let mixed = whole.replace("9 2/3", "8 2/3");
        for malformed in [truncated.as_str(), &missing, &mixed, "1", "x YQ", "1 *", "snapshot 1 1 YQ"] {
            assert!(assemble(malformed).is_err(), "{malformed}");
        }
    }
}
