//! The log of a machine that is not part of Raft: it has no copy of its own, follows that of a member, and has it carry its appends to the node
//! that leads. Which member that is, and how it is reached, whoever opens it knows.
//!
//! What a member tells is text, a record a line: `SEQ BASE64`. Where the records that are asked for have been cut, it is the snapshot first, in
//! parts: `snapshot SEQ NTH/COUNT BASE64`.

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

/// Bytes of a snapshot in one line.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 32 * 1024;
/// The longest line: a record of the largest size.
pub const LINE_BYTES_MAX: usize = 512 * 1024;
/// How long one step of reading a snapshot from a member may take: it has to load it, or others are told it before.
pub const SNAPSHOT_STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a member is asked again, or another one.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What a member has told of its log after a place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedBatch {
    /// The records that follow; none: there are no more yet.
    Records(Vec<Record>),
    /// They have been cut; it goes on after this.
    Snapshot(Snapshot),
    /// The same, of which only this was wanted: up to where the snapshot goes.
    Compacted(u64),
}

/// One line of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedLine {
    /// A record.
    Record(Record),
    /// A part of a snapshot: its record, which part, of how many, and what is in it.
    Snapshot(u64, usize, usize, Vec<u8>),
}

impl std::str::FromStr for FeedLine {
    type Err = String;

    fn from_str(line: &str) -> Result<FeedLine, String> {
        let malformed = || "a member tells of its log what is no record".to_owned();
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

/// Puts lines together to a part.
#[derive(Debug, Default)]
pub struct FeedAssembler {
    records: Vec<Record>,
    snapshot: Vec<u8>,
    /// How many parts of the snapshot there are, and of which one.
    chunks: usize,
    seq: u64,
    complete: Option<Snapshot>,
}

impl FeedAssembler {
    /// One more line. True: it is whole; records alone are whole whenever nothing more comes.
    ///
    /// # Errors
    /// The lines don't belong together: a sentence.
    pub fn push(&mut self, line: FeedLine) -> Result<bool, String> {
        match line {
            FeedLine::Record(record) => self.records.push(record),
            FeedLine::Snapshot(_, index, ..) if index != self.chunks + 1 => {
                return Err("a part of a snapshot is missing".to_owned());
            }
            FeedLine::Snapshot(seq, ..) if self.chunks > 0 && seq != self.seq => {
                return Err("a part is of another snapshot".to_owned());
            }
            FeedLine::Snapshot(seq, index, count, bytes) => {
                (self.chunks, self.seq) = (index, seq);
                self.snapshot.extend(bytes);
                if self.snapshot.len() as u64 > STATE_BYTES_MAX {
                    return Err(format!("a snapshot has more than {STATE_BYTES_MAX} bytes"));
                }
                if index == count {
                    self.complete = Some(Snapshot { seq, bytes: std::mem::take(&mut self.snapshot).into() });
                }
            }
        }
        Ok(self.complete.is_some())
    }

    /// How many records there are.
    pub fn records(&self) -> usize {
        self.records.len()
    }

    /// Has a snapshot begun?
    pub fn is_snapshot(&self) -> bool {
        self.chunks > 0
    }

    /// What it is.
    ///
    /// # Errors
    /// A snapshot that is not whole: a sentence.
    pub fn finish(self) -> Result<FeedBatch, String> {
        match self.complete {
            Some(snapshot) => Ok(FeedBatch::Snapshot(snapshot)),
            None if self.chunks > 0 => Err("a snapshot ends in the middle".to_owned()),
            None => Ok(FeedBatch::Records(self.records)),
        }
    }
}

/// A member whose log is followed: whichever there is.
#[async_trait]
pub trait Upstream: Send + Sync + 'static {
    /// What there is now after a record: at most about `max` records; of a snapshot nothing but its number, or, if it is `want_snapshot`, all of
    /// it. The error is a sentence; another member is asked the next time.
    async fn fetch(&self, after: u64, max: usize, want_snapshot: bool) -> Result<FeedBatch, String>;
    /// Has it carry a question to the node that leads.
    async fn request(&self, request: LeaderRequest) -> Result<LeaderResponse, AppendError>;
    /// Does a member answer, as far as is known?
    fn is_reachable(&self) -> bool;
}

/// The log of a machine that is not part of Raft.
pub struct WorkerLog {
    upstream: Arc<dyn Upstream>,
    publish_start: watch::Sender<Option<u64>>,
    closed: CancellationToken,
}

impl WorkerLog {
    /// Opens it; whoever hears of records from the member publishes them.
    pub fn open(upstream: Arc<dyn Upstream>) -> (WorkerLog, Publisher, CommitReceiver) {
        let (publisher, committed) = committed::channel(QUEUED_APPENDS_MAX);
        let (publish_start, _receiver) = watch::channel(None);
        (WorkerLog { upstream, publish_start, closed: CancellationToken::new() }, publisher, committed)
    }

    /// Tells whoever publishes what comes after which record that is. None: what was before is still being read.
    pub fn publish_start(&self) -> watch::Receiver<Option<u64>> {
        self.publish_start.subscribe()
    }

    /// Asks until a member answers: without one there is nothing else to do, and guests run on meanwhile.
    async fn fetch(&self, after: u64, max: usize, want_snapshot: bool) -> Result<FeedBatch, LogError> {
        loop {
            let why = tokio::select! {
                part = self.upstream.fetch(after, max, want_snapshot) => match part {
                    Ok(part) => return Ok(part),
                    Err(why) => why,
                },
                () = self.closed.cancelled() => return Err(LogError::Failed("it was closed".to_owned())),
            };
            tracing::warn!(why, "no member tells of its log; it is tried again");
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
                Err(LogError::Failed(format!("the record {} was cut", after + 1)))
            }
        }
    }

    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        match self.fetch(0, 1, true).await? {
            FeedBatch::Records(_) | FeedBatch::Compacted(_) => Ok(None),
            FeedBatch::Snapshot(snapshot) => Ok(Some(snapshot)),
        }
    }

    /// The members' business.
    async fn save_snapshot(&self, _snapshot: Snapshot) -> Result<(), AppendError> {
        Err(AppendError::NotDone("a worker writes no snapshots".to_owned()))
    }

    /// The members' business.
    async fn compact(&self, _up_to: u64) -> Result<(), AppendError> {
        Err(AppendError::NotDone("a worker cuts nothing".to_owned()))
    }

    /// There is nothing here that could be lost.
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
