//! Snapshot scheduling, and the task that writes snapshots and compacts the log up to the previous one.
//!
//! Each node writes its own snapshots, and each holds the whole state. The interval grows with the size of the last
//! snapshot. This keeps snapshot I/O proportional to log I/O, and limits the replay at startup to records of about half
//! the state's size.

use crate::storage::archive::Archive;
use crate::storage::audit::AuditRecorder;
use crate::storage::replica::Replica;
use blixard_engine_log::{AppendError, Log, Record, Role};
use blixard_util::blocking;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, mpsc};

/// The approximate size of a typical record in the log.
const TYPICAL_RECORD_BYTES: u64 = 256;
/// How much larger field names make a state before compression. Most records are positional and have none.
const FIELD_NAME_FACTOR: u64 = 4;

/// Runs in the applier: decides when a snapshot is due, and sends the current state to the writer task.
pub(crate) struct SnapshotScheduler {
    /// The minimum interval in records and in bytes. A snapshot is due when either is reached.
    every_records: u64,
    every_bytes: u64,
    /// The records and bytes applied since the last snapshot.
    records: u64,
    bytes: u64,
    /// A snapshot was explicitly requested.
    is_requested: bool,
    /// Requests from outside the applier.
    requests: Arc<Notify>,
    /// The size of the last snapshot, in bytes.
    size: Arc<AtomicU64>,
    task: mpsc::Sender<Replica>,
    /// The newest state, for [`FinalSnapshot`].
    newest: Arc<Mutex<Option<Replica>>>,
}

/// Requests the snapshot of a clean stop, after which the next start has no entries to replay.
pub(crate) struct FinalSnapshot {
    task: mpsc::Sender<Replica>,
    newest: Arc<Mutex<Option<Replica>>>,
}

impl FinalSnapshot {
    /// Waits until the applier has finished its current batch, whose submitters may already have their replies.
    pub(crate) async fn await_batch(&self) {
        drop(self.newest.lock().await);
    }

    /// Queues the newest state for [`write_snapshots`], unless nothing was applied in this run.
    pub(crate) async fn request(self) {
        let newest = self.newest.lock().await.take();
        if let Some(replica) = newest {
            // If the task has ended, the engine has already reported the error.
            let _ended = self.task.send(replica).await;
        }
    }
}

/// The input of [`write_snapshots`].
pub(crate) struct SnapshotQueue {
    states: mpsc::Receiver<Replica>,
    size: Arc<AtomicU64>,
    /// The sequence number of the previous snapshot.
    previous: Option<u64>,
}

impl SnapshotScheduler {
    /// Also returns the queue for [`write_snapshots`]. It holds one state, since no snapshot is due while one is being
    /// written.
    ///
    /// `last` is the sequence number and size of the newest snapshot. `records` and `bytes` count the log after it, so
    /// that a node that restarts often still takes snapshots.
    pub(crate) fn new(
        (every_records, every_bytes): (u64, u64),
        last: Option<(u64, u64)>,
        (records, bytes): (u64, u64),
        requests: Arc<Notify>,
    ) -> (SnapshotScheduler, SnapshotQueue) {
        let (task, states) = mpsc::channel(1);
        let size = Arc::new(AtomicU64::new(last.map_or(0, |(_, size)| size)));
        let queue = SnapshotQueue { states, size: size.clone(), previous: last.map(|(seq, _)| seq) };
        (
            SnapshotScheduler {
                every_records,
                every_bytes,
                records,
                bytes,
                is_requested: false,
                requests,
                size,
                task,
                newest: Arc::default(),
            },
            queue,
        )
    }

    pub(crate) fn final_snapshot(&self) -> FinalSnapshot {
        FinalSnapshot { task: self.task.clone(), newest: self.newest.clone() }
    }

    /// Makes a snapshot due now.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Waits until a snapshot is requested and the writer task can accept it. Cancel safe.
    pub(super) async fn await_request(&mut self) {
        if !self.is_requested {
            self.requests.notified().await;
            self.is_requested = true;
        }
        if self.task.reserve().await.is_err() {
            // The task has ended, and the engine reports its error.
            std::future::pending::<()>().await;
        }
    }

    fn is_due(&self) -> bool {
        let half = self.size.load(Ordering::Relaxed) / FIELD_NAME_FACTOR / 2;
        self.records >= self.every_records.max(half / TYPICAL_RECORD_BYTES) || self.bytes >= self.every_bytes.max(half)
    }

    /// Counts newly applied records.
    pub(crate) fn count(&mut self, records: &[Record]) {
        self.records += records.len() as u64;
        self.bytes += records.iter().map(|record| record.bytes.len() as u64).sum::<u64>();
    }

    /// The state for the final snapshot. The applier holds the lock while it publishes a batch.
    pub(super) async fn lock_newest(&self) -> OwnedMutexGuard<Option<Replica>> {
        self.newest.clone().lock_owned().await
    }

    /// Queues a snapshot if one is due. Never waits.
    pub(super) fn snapshot_if_due(&mut self, replica: &Replica) {
        if !self.is_due() && !self.is_requested {
            return;
        }
        // Cloning the state only increments a few reference counts. If the task is busy, a later call retries.
        if self.task.try_send(replica.clone()).is_ok() {
            (self.records, self.bytes) = (0, 0);
            self.is_requested = false;
        }
    }
}

/// Writes snapshots until the queue is closed. Ends early if the log has failed.
pub(crate) async fn write_snapshots(
    mut queue: SnapshotQueue,
    log: Arc<dyn Log>,
    audit: AuditRecorder,
    archive: Option<Archive>,
) -> Result<(), String> {
    let mut previous = queue.previous;
    while let Some(replica) = queue.states.recv().await {
        let seq = replica.seq;
        // A worker has no log of its own.
        if log.health().role == Role::Worker {
            continue;
        }
        if previous == Some(seq) {
            blixard_util::info!(seq, "snapshot written already: nothing has changed since");
            continue;
        }
        // A restart replays only from the snapshot, so the audit lines of earlier entries must be durable first.
        audit.sync().await?;
        // So must their archive records. While the archive is out of service, the log may have the only copy.
        if let Some(archive) = &archive
            && let Err(error) = archive.sync(&replica).await
        {
            blixard_util::warn!(seq, %error, "cannot write a snapshot; retrying when the next one is due");
            continue;
        }
        // Encoding a large state would block the async runtime for too long.
        let snapshot = blocking::run(move || replica.snapshot()).await?;
        queue.size.store(snapshot.bytes.len() as u64, Ordering::Relaxed);
        match save(&*log, snapshot, previous).await {
            Ok(()) => {
                blixard_util::info!(seq, "snapshot written");
                previous = Some(seq);
            }
            Err(AppendError::Fatal(reason)) => return Err(reason),
            Err(error) => {
                blixard_util::warn!(seq, %error, "cannot write a snapshot; retrying when the next one is due")
            }
        }
    }
    Ok(())
}

/// Saves a snapshot and compacts the log up to the previous one. If the newest is ever damaged, the state can still be
/// rebuilt from the previous one and the records after it.
async fn save(log: &dyn Log, snapshot: blixard_engine_log::Snapshot, previous: Option<u64>) -> Result<(), AppendError> {
    log.save_snapshot(snapshot).await?;
    match previous {
        Some(previous) => log.compact(previous).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_interval_grows_with_the_state() {
        let (mut scheduler, queue) = SnapshotScheduler::new((20_000, 16 << 20), None, (0, 0), Arc::default());
        let mut due = |records, bytes| {
            (scheduler.records, scheduler.bytes) = (records, bytes);
            scheduler.is_due()
        };
        assert_eq!([due(19_999, 1), due(20_000, 1), due(1, 16 << 20)], [false, true, true]);
        queue.size.store(FIELD_NAME_FACTOR * (512 << 20), Ordering::Relaxed);
        assert_eq!([due(20_000, 16 << 20), due(1 << 20, 1), due(1, 256 << 20)], [false, true, true]);
    }
}
