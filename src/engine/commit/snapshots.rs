//! When a snapshot is due, and the task that writes it and cuts the log behind the one before.
//!
//! Each is the whole state, and each node writes its own. So that a large state is not most of what is written, the next one is due the later the
//! larger the last one was: what is written of them stays proportional to the records, and a start has about half a state of records to apply.

use crate::engine::log::{AppendError, Log, Record, Role};
use crate::engine::storage::audit::AuditRecorder;
use crate::engine::storage::replica::Replica;
use crate::util::blocking;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::mpsc;

/// What a record takes in the log, nearly, in bytes.
const TYPICAL_RECORD_BYTES: u64 = 256;
/// How much larger field names make a state before compression. Most records are positional and have none.
const FIELD_NAME_FACTOR: u64 = 4;

/// Decides, on the applier's side, when a snapshot is due, and hands a version of the state to the task.
pub(crate) struct SnapshotScheduler {
    /// A snapshot is due after so many records or bytes at least, whichever comes first.
    every_records: u64,
    every_bytes: u64,
    /// Records and bytes since the last one.
    records: u64,
    bytes: u64,
    /// Somebody wants one now.
    requested: Arc<AtomicBool>,
    /// What the last one took, in bytes.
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
    /// Queues the newest state for [`write_snapshots`], unless nothing was applied in this run.
    pub(crate) async fn request(self) {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(replica) = newest {
            // If the task has ended, the engine has reported why.
            let _ended = self.task.send(replica).await;
        }
    }
}

/// What [`write_snapshots`] hears.
pub(crate) struct SnapshotQueue {
    states: mpsc::Receiver<Replica>,
    size: Arc<AtomicU64>,
    /// The last record of the last one.
    previous: Option<u64>,
}

impl SnapshotScheduler {
    /// And where [`write_snapshots`] hears of it: with room for one, since while one is being written none is due. `last`: the last record of the
    /// newest one, and its size; `since`: the records that there are since, and their bytes. A node that is started often must have snapshots, too.
    pub(crate) fn new(
        (every_records, every_bytes): (u64, u64),
        last: Option<(u64, u64)>,
        (records, bytes): (u64, u64),
        requested: Arc<AtomicBool>,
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
                requested,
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
    pub(crate) fn request(&self) {
        self.requested.store(true, Ordering::Relaxed);
    }

    fn is_due(&self) -> bool {
        let half = self.size.load(Ordering::Relaxed) / FIELD_NAME_FACTOR / 2;
        self.records >= self.every_records.max(half / TYPICAL_RECORD_BYTES) || self.bytes >= self.every_bytes.max(half)
    }

    /// Counts records just applied.
    pub(crate) fn count(&mut self, records: &[Record]) {
        self.records += records.len() as u64;
        self.bytes += records.iter().map(|record| record.bytes.len() as u64).sum::<u64>();
    }

    /// Asks for a snapshot if one is due. Never waits.
    pub(super) fn snapshot_if_due(&mut self, replica: &Replica) {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Some(replica.clone());
        let requested = self.requested.load(Ordering::Relaxed);
        if !self.is_due() && !requested {
            return;
        }
        // A version of the state costs a few reference counts. If the task is still at work, it is asked again later.
        if self.task.try_send(replica.clone()).is_ok() {
            (self.records, self.bytes) = (0, 0);
            self.requested.store(false, Ordering::Relaxed);
        }
    }
}

/// Writes snapshots until nobody can ask for one any more; ends early when the log can't go on.
pub(crate) async fn write_snapshots(
    mut queue: SnapshotQueue,
    log: Arc<dyn Log>,
    audit: AuditRecorder,
) -> Result<(), String> {
    let mut previous = queue.previous;
    while let Some(replica) = queue.states.recv().await {
        let seq = replica.seq;
        // A worker has no log of its own, and the final snapshot may repeat the last one.
        if log.health().role == Role::Worker || previous == Some(seq) {
            continue;
        }
        // A start replays from the snapshot on: what is before it must be in the trail, whatever happens.
        audit.sync().await?;
        // Encoding a large state takes long enough to be in the way of others on this thread.
        let snapshot = blocking::run(move || replica.snapshot()).await?;
        queue.size.store(snapshot.bytes.len() as u64, Ordering::Relaxed);
        match save(&*log, snapshot, previous).await {
            Ok(()) => {
                tracing::info!(seq, "snapshot written");
                previous = Some(seq);
            }
            Err(AppendError::Fatal(reason)) => return Err(reason),
            Err(error) => tracing::warn!(seq, %error, "no snapshot this time; the next one is tried as it falls due"),
        }
    }
    Ok(())
}

/// Saves a snapshot; then what is older than the one before is not needed any more: if the newest is damaged one day, the
/// one before and the records after it still give the state.
async fn save(log: &dyn Log, snapshot: crate::engine::log::Snapshot, previous: Option<u64>) -> Result<(), AppendError> {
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
