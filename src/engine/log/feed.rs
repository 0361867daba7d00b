//! The replication feed that a member serves to workers: records, or the newest snapshot if the records have been
//! compacted.
//!
//! A snapshot can be hundreds of megabytes, and after a power failure all workers request it at once. So all readers
//! share one unpacked copy, it is encoded a few chunks at a time, and reading past the first chunk needs one of a few
//! slots. A reader that times out waiting for a slot retries. The first chunk needs no slot, because it shows a worker
//! where the log continues.

use super::worker_log::SNAPSHOT_CHUNK_BYTES;
use super::{Log, LogError, Record, Snapshot};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use blixard_text::Refusal;
use blixard_util::task::{LinkedTask, TaskKind};
use parking_lot::Mutex;
use std::fmt::Write;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

static IDLE_TIMER: TaskKind = TaskKind::new("snapshot-reader");

/// The number of slots for reading a whole snapshot: enough to saturate a network, few enough that each reader finishes
/// soon.
const READERS_MAX: usize = 8;
/// How many snapshot chunks are encoded per read.
const CHUNKS_PER_READ: usize = 8;
/// How long a reader waits for a slot. The worker's [`super::worker_log::SNAPSHOT_STEP_TIMEOUT`] is longer.
const SLOT_TIMEOUT: Duration = Duration::from_secs(15);
/// A reader that is idle for this long loses its slot and its snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a log to workers.
pub struct ReplicationFeed {
    log: Arc<dyn Log>,
    /// The last loaded snapshot, while it has readers. The lock is held during a load, so only one runs at a time.
    newest: tokio::sync::Mutex<Weak<Snapshot>>,
    slots: Arc<Semaphore>,
}

/// The feed's response for a position in the log.
pub enum FeedResponse {
    /// The following records. Empty if there are none yet.
    Records(Vec<Record>),
    /// The records have been compacted. The log continues after this snapshot.
    Snapshot(SnapshotReader),
}

impl ReplicationFeed {
    pub fn new(log: Arc<dyn Log>) -> ReplicationFeed {
        ReplicationFeed { log, newest: tokio::sync::Mutex::default(), slots: Arc::new(Semaphore::new(READERS_MAX)) }
    }

    /// Up to `max` records after `after`, or a snapshot if they have been compacted.
    pub async fn read_after(&self, after: u64, max: usize) -> Result<FeedResponse, LogError> {
        let missing = match self.records_after(after, max).await {
            Ok(records) => return Ok(FeedResponse::Records(records)),
            Err(missing) => missing,
        };
        let snapshot = self.snapshot_after(after).await?;
        snapshot
            .map(|snapshot| FeedResponse::Snapshot(SnapshotReader::new(snapshot, self.slots.clone())))
            .ok_or(missing)
    }

    async fn records_after(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        let records = self.log.read(after, max).await?;
        if records.first().is_none_or(|first| first.seq == after + 1) {
            return Ok(records);
        }
        Err(LogError::Failed(format!("record {} is no longer in the log", after + 1)))
    }

    /// The snapshot that is already loaded, if the log still continues from it. Otherwise loads the newest.
    async fn snapshot_after(&self, after: u64) -> Result<Option<Arc<Snapshot>>, LogError> {
        let mut newest = self.newest.lock().await;
        if let Some(snapshot) = newest.upgrade().filter(|snapshot| snapshot.seq > after)
            && self.records_after(snapshot.seq, 1).await.is_ok()
        {
            return Ok(Some(snapshot));
        }
        let snapshot = self.log.snapshot().await?.filter(|snapshot| snapshot.seq > after).map(Arc::new);
        *newest = snapshot.as_ref().map(Arc::downgrade).unwrap_or_default();
        Ok(snapshot)
    }
}

/// Encodes records as text, one per line.
pub fn encode_records(records: &[Record]) -> String {
    let mut text = String::new();
    for Record { seq, bytes } in records {
        let result = writeln!(text, "{seq} {}", STANDARD_NO_PAD.encode(bytes));
        debug_assert!(result.is_ok(), "writing to a String cannot fail");
    }
    text
}

/// Encodes up to `max` snapshot chunks, one per line, starting at `index` (from 0). Also returns the index of the next
/// chunk, if any.
fn encode_chunks(Snapshot { seq, bytes }: &Snapshot, index: usize, max: usize) -> (String, Option<usize>) {
    let count = bytes.len().div_ceil(SNAPSHOT_CHUNK_BYTES);
    let mut text = String::new();
    for (index, chunk) in bytes.chunks(SNAPSHOT_CHUNK_BYTES).enumerate().skip(index).take(max) {
        let result = writeln!(text, "snapshot {seq} {}/{count} {}", index + 1, STANDARD_NO_PAD.encode(chunk));
        debug_assert!(result.is_ok(), "writing to a String cannot fail");
    }
    (text, index.checked_add(max).filter(|next| *next < count))
}

/// The resources that a reader holds until its idle timeout.
struct ReaderResources {
    snapshot: Arc<Snapshot>,
    slot: Option<OwnedSemaphorePermit>,
}

/// One worker's read of a snapshot.
pub struct SnapshotReader {
    seq: u64,
    held: Arc<Mutex<Option<ReaderResources>>>,
    slots: Arc<Semaphore>,
    /// Signalled on each read, to reset the idle timeout.
    activity: watch::Sender<()>,
    idle_timer: LinkedTask,
}

impl SnapshotReader {
    fn new(snapshot: Arc<Snapshot>, slots: Arc<Semaphore>) -> SnapshotReader {
        let seq = snapshot.seq;
        let held = Arc::new(Mutex::new(Some(ReaderResources { snapshot, slot: None })));
        let (activity, mut reads) = watch::channel(());
        let weak_held = Arc::downgrade(&held);
        let idle_timer = IDLE_TIMER.link(async move {
            while let Ok(Ok(())) = timeout(IDLE_TIMEOUT, reads.changed()).await {}
            if let Some(held) = weak_held.upgrade() {
                held.lock().take();
            }
            Ok(())
        });
        SnapshotReader { seq, held, slots, activity, idle_timer }
    }

    /// The last record in the snapshot.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Encodes chunks starting at `index` (from 0), and returns the index of the next chunk, if any. Chunk 0 is
    /// returned alone and immediately; later ones wait for a slot. Repeating a call gives the same result.
    ///
    /// # Errors
    /// EAGAIN if no slot became free in time, or the reader was idle for too long.
    pub async fn text(&self, index: usize) -> Result<(String, Option<usize>), Refusal> {
        if let Some(failure) = self.idle_timer.failure() {
            return Err(Refusal::fault(failure));
        }
        self.activity.send_replace(());
        let expired = || {
            let message = format!("interrupted: nothing was read for {} s: start again", IDLE_TIMEOUT.as_secs());
            Refusal::again(message)
        };
        let current = || self.held.lock().as_ref().map(|held| (held.snapshot.clone(), held.slot.is_some()));
        let (snapshot, has_slot) = current().ok_or_else(expired)?;
        if index == 0 {
            return Ok(encode_chunks(&snapshot, 0, 1));
        }
        if !has_slot {
            let slot = self.acquire_slot().await?;
            self.held.lock().as_mut().ok_or_else(expired)?.slot = Some(slot);
        }
        Ok(encode_chunks(&snapshot, index, CHUNKS_PER_READ))
    }

    async fn acquire_slot(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        let waited = timeout(SLOT_TIMEOUT, self.slots.clone().acquire_owned()).await;
        waited.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!(
                "busy: this node is already sending a snapshot to {READERS_MAX} readers: retry, or use another node"
            );
            Refusal::again(message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker_log::{FeedAssembler, FeedBatch, LINE_BYTES_MAX};
    use crate::{MemoryLog, RECORD_BYTES_MAX};

    /// A log of ten records with the first eight compacted, and a snapshot of `size` bytes.
    async fn compacted_log(size: usize) -> (Arc<MemoryLog>, Snapshot) {
        let (log, _committed) = MemoryLog::open();
        log.append((0..10).map(|n| vec![n].into()).collect()).await.unwrap();
        let bytes: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        let snapshot = Snapshot { seq: 8, bytes: bytes.into() };
        log.save_snapshot(snapshot.clone()).await.unwrap();
        log.compact(8).await.unwrap();
        (Arc::new(log), snapshot)
    }

    fn assemble(text: &str) -> Result<FeedBatch, String> {
        let mut assembler = FeedAssembler::default();
        for line in text.lines() {
            assert!(line.len() <= LINE_BYTES_MAX);
            assembler.push(line.parse()?)?;
        }
        assembler.finish()
    }

    async fn reader(feed: &ReplicationFeed) -> SnapshotReader {
        let FeedResponse::Snapshot(reader) = feed.read_after(2, 4).await.unwrap() else { panic!("records") };
        reader
    }

    #[tokio::test]
    async fn records_round_trip_through_the_feed() {
        let record = |seq, size| Record { seq, bytes: vec![7; size].into() };
        for records in [vec![], vec![record(3, 0), record(4, 1), record(5, RECORD_BYTES_MAX)]] {
            assert_eq!(assemble(&encode_records(&records)).unwrap(), FeedBatch::Records(records));
        }
        let (log, _) = compacted_log(1).await;
        let feed = ReplicationFeed::new(log);
        let numbers = |response| match response {
            FeedResponse::Records(records) => records.iter().map(|record: &Record| record.seq).collect::<Vec<_>>(),
            FeedResponse::Snapshot(_) => panic!("expected records"),
        };
        assert_eq!(numbers(feed.read_after(8, 4).await.unwrap()), [9, 10]);
        assert_eq!(numbers(feed.read_after(9, 4).await.unwrap()), [10]);
        assert!(numbers(feed.read_after(10, 4).await.unwrap()).is_empty());
    }

    #[tokio::test]
    async fn compacted_records_are_served_as_snapshot_chunks() {
        for size in [1, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNK_BYTES + 1, 3 * CHUNKS_PER_READ * SNAPSHOT_CHUNK_BYTES + 1]
        {
            let (log, snapshot) = compacted_log(size).await;
            let reader = reader(&ReplicationFeed::new(log)).await;
            assert_eq!(reader.seq(), 8);
            let (mut text, mut next, mut count) = (String::new(), Some(0), 0);
            while let Some(index) = next {
                let (more, then) = reader.text(index).await.unwrap();
                assert!(more.lines().count() <= CHUNKS_PER_READ);
                assert_eq!(
                    reader.text(index).await.unwrap(),
                    (more.clone(), then),
                    "a repeated read gives the same result"
                );
                (text, next, count) = (text + &more, then, count + 1);
            }
            assert_eq!(count, 1 + (size.div_ceil(SNAPSHOT_CHUNK_BYTES) - 1).div_ceil(CHUNKS_PER_READ));
            assert_eq!(assemble(&text).unwrap(), FeedBatch::Snapshot(snapshot));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_one_snapshot_and_are_limited() {
        let (log, _) = compacted_log(3 * SNAPSHOT_CHUNK_BYTES).await;
        let feed = ReplicationFeed::new(log.clone());
        let first = reader(&feed).await;
        let mut reading = Vec::new();
        for _ in 0..READERS_MAX {
            let one = reader(&feed).await;
            one.text(1).await.unwrap();
            reading.push(one);
        }
        let shared = reading[0].held.lock().as_ref().unwrap().snapshot.clone();
        assert!(Arc::ptr_eq(&shared, &first.held.lock().as_ref().unwrap().snapshot), "it is loaded once");
        // The first chunk needs no slot. Later chunks wait for one, with a timeout.
        first.text(0).await.unwrap();
        let refusal = first.text(1).await.unwrap_err();
        assert!(refusal.message.starts_with("busy"), "{refusal}");
        let (waited, ()) = tokio::join!(first.text(1), async { drop(reading.pop()) });
        waited.unwrap();
        // A loaded snapshot is replaced once the records after it have been compacted.
        log.save_snapshot(Snapshot { seq: 9, ..(*shared).clone() }).await.unwrap();
        assert_eq!(reader(&feed).await.seq(), 8);
        log.compact(9).await.unwrap();
        assert_eq!(reader(&feed).await.seq(), 9);
        drop((shared, reading, first));
        assert_eq!(feed.newest.lock().await.strong_count(), 0, "the snapshot is still in memory without readers");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_reader_releases_its_slot() {
        let (log, _) = compacted_log(3 * SNAPSHOT_CHUNK_BYTES).await;
        let feed = ReplicationFeed::new(log);
        let (idle, steady) = (reader(&feed).await, reader(&feed).await);
        idle.text(1).await.unwrap();
        steady.text(1).await.unwrap();
        for _ in 0..3 {
            tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            steady.text(1).await.unwrap();
        }
        let refusal = idle.text(2).await.unwrap_err();
        assert!(refusal.message.starts_with("interrupted"), "{refusal}");
        assert_eq!(feed.slots.available_permits(), READERS_MAX - 1);
    }
}
