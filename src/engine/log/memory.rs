//! An in-memory log for tests and the simulator. Its contents are lost when the last handle is dropped.
//!
//! Clones share one log, so a test can reopen it as a process would after a crash.

use super::committed::{self, CommitReceiver, Publisher, QUEUED_APPENDS_MAX};
use super::{AppendError, Health, Log, LogError, Record, Role, Snapshot, Watermark};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;

/// A fault to inject into an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendFault {
    /// The append fails and nothing is written.
    Refuse(AppendError),
    /// The records are written, but the response is lost.
    LoseResponse,
    /// Nothing is written, and the outcome is reported as unknown.
    LoseRequest,
}

#[derive(Debug, Default)]
struct MemoryStore {
    /// The records after `compacted`, in order.
    records: VecDeque<Record>,
    compacted: u64,
    snapshots: Vec<Snapshot>,
    watermark: Option<Watermark>,
    faults: VecDeque<AppendFault>,
    appends: u64,
}

impl MemoryStore {
    fn newest(&self) -> u64 {
        self.compacted + self.records.len() as u64
    }
}

#[derive(Debug, Clone)]
pub struct MemoryLog {
    store: Arc<Mutex<MemoryStore>>,
    publisher: Publisher,
    initial_watermark: Option<Watermark>,
}

impl MemoryLog {
    /// An empty log.
    pub fn open() -> (MemoryLog, CommitReceiver) {
        Self::with_store(Arc::default(), QUEUED_APPENDS_MAX)
    }

    /// Simulates a restart: committed records survive, and those queued for the applier are not delivered.
    pub fn reopen(&self) -> (MemoryLog, CommitReceiver) {
        Self::with_store(self.store.clone(), QUEUED_APPENDS_MAX)
    }

    /// Like [`MemoryLog::reopen`], with a channel small enough to drop committed records.
    pub fn reopen_with_capacity(&self, capacity: usize) -> (MemoryLog, CommitReceiver) {
        Self::with_store(self.store.clone(), capacity)
    }

    fn with_store(store: Arc<Mutex<MemoryStore>>, capacity: usize) -> (MemoryLog, CommitReceiver) {
        let (publisher, committed) = committed::channel(capacity);
        let initial_watermark = store.lock().watermark;
        (MemoryLog { store, publisher, initial_watermark }, committed)
    }

    /// Queues faults for the next appends, one each.
    pub fn inject(&self, faults: impl IntoIterator<Item = AppendFault>) {
        self.store().faults.extend(faults);
    }

    /// Drops the newest records, as a damaged disk would.
    pub fn lose_tail(&self, count: usize) {
        let mut store = self.store();
        let keep = store.records.len().saturating_sub(count);
        store.records.truncate(keep);
    }

    /// The number of appends attempted.
    pub fn appends(&self) -> u64 {
        self.store().appends
    }

    fn store(&self) -> MutexGuard<'_, MemoryStore> {
        self.store.lock()
    }
}

#[async_trait]
impl Log for MemoryLog {
    fn path(&self) -> String {
        "memory".to_owned()
    }

    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        let mut store = self.store();
        store.appends += 1;
        let fault = store.faults.pop_front();
        match fault {
            Some(AppendFault::Refuse(error)) => return Err(error),
            Some(AppendFault::LoseRequest) => return Err(AppendError::Unknown("the request was lost".into())),
            Some(AppendFault::LoseResponse) | None => {}
        }
        let records: Vec<Record> =
            (store.newest() + 1..).zip(records).map(|(seq, bytes)| Record { seq, bytes }).collect();
        store.records.extend(records.iter().cloned());
        self.publisher.publish(records);
        match fault {
            Some(_) => Err(AppendError::Unknown("the response was lost".into())),
            None => Ok(()),
        }
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        let store = self.store();
        if after < store.compacted {
            let compacted = store.compacted;
            return Err(LogError::Failed(format!(
                "cannot read after record {after}: records up to {compacted} have been compacted"
            )));
        }
        let skip = usize::try_from(after - store.compacted).unwrap_or(usize::MAX);
        Ok(store.records.iter().skip(skip).take(max).cloned().collect())
    }

    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        Ok(self.store().snapshots.last().cloned())
    }

    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        let mut store = self.store();
        store.snapshots.push(snapshot);
        if store.snapshots.len() > 2 {
            store.snapshots.remove(0);
        }
        Ok(())
    }

    async fn compact(&self, up_to: u64) -> Result<(), AppendError> {
        let mut store = self.store();
        let newest_snapshot = store.snapshots.last().map_or(0, |snapshot| snapshot.seq);
        if up_to > newest_snapshot {
            return Err(AppendError::NotDone(format!("there is no snapshot at or after {up_to}")));
        }
        while store.compacted < up_to && store.records.pop_front().is_some() {
            store.compacted += 1;
        }
        Ok(())
    }

    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        self.store().watermark = Some(watermark);
        Ok(())
    }

    fn watermark_at_open(&self) -> Option<Watermark> {
        self.initial_watermark
    }

    async fn newest(&self) -> Result<u64, AppendError> {
        Ok(self.store().newest())
    }

    fn health(&self) -> Health {
        Health { role: Role::Leader, term: 1, leader: Some(1), quorum: true, voters: 1, lag: 0, fatal_error: None }
    }

    fn is_sole_replica(&self) -> bool {
        true
    }

    async fn close(&self) {}
}
