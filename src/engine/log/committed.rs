//! The channel that carries committed records from the log to the applier. It is bounded and never blocks the log.
//!
//! Invariant: a dropped record is never lost. Its sequence number is stored before the send, so an applier that has
//! drained the channel sees that there are more records and reads them from the log.
//!
//! A log may also send records before they are committed, for speculative apply. This is only a hint: such records may
//! never be committed, and omitting them is harmless.

use super::Record;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// How many appends may wait to be applied. This exceeds the number in flight, so nothing is dropped in normal use.
/// With the largest appends it bounds memory at 256 MiB.
pub const QUEUED_APPENDS_MAX: usize = 128;
/// How many uncommitted appends may wait for speculative apply.
const PRECOMMIT_APPENDS_MAX: usize = 16;

/// The log's end of the channel.
#[derive(Debug, Clone)]
pub struct Publisher {
    appends: mpsc::Sender<Vec<Record>>,
    precommit: PrecommitSender,
    newest: Arc<AtomicU64>,
}

/// Sends uncommitted records for speculative apply.
#[derive(Debug, Clone)]
pub struct PrecommitSender(mpsc::Sender<Vec<Record>>);

impl PrecommitSender {
    /// Sends records that are being written and may or may not be committed. Never blocks or fails.
    pub fn send(&self, records: Vec<Record>) {
        let _dropped_when_full = self.0.try_send(records);
    }
}

/// The applier's end of the channel.
#[derive(Debug)]
pub struct CommitReceiver {
    appends: mpsc::Receiver<Vec<Record>>,
    precommit: mpsc::Receiver<Vec<Record>>,
    newest: Arc<AtomicU64>,
}

/// Creates a channel that holds the records of `capacity` appends (at least 1).
pub fn channel(capacity: usize) -> (Publisher, CommitReceiver) {
    let (sender, receiver) = mpsc::channel(capacity.max(1));
    let (writes, precommit) = mpsc::channel(PRECOMMIT_APPENDS_MAX);
    let newest = Arc::new(AtomicU64::new(0));
    let publisher = Publisher { appends: sender, precommit: PrecommitSender(writes), newest: newest.clone() };
    (publisher, CommitReceiver { appends: receiver, precommit, newest })
}

impl Publisher {
    /// Sends the records of one commit, or drops them if the channel is full. Never blocks or fails.
    pub fn publish(&self, records: Vec<Record>) {
        let Some(last) = records.last() else { return };
        // Store the number first, so that a receiver that has drained a full channel sees that there is more.
        self.newest.fetch_max(last.seq, Ordering::SeqCst);
        let _dropped_when_full = self.appends.try_send(records);
    }

    /// The sender for uncommitted records. It may outlive the log: the applier does not wait for it to be dropped.
    pub fn precommit(&self) -> PrecommitSender {
        self.precommit.clone()
    }

    /// Announces records up to `seq` that were not sent, because they arrived in a snapshot.
    pub fn announce(&self, seq: u64) {
        self.newest.fetch_max(seq, Ordering::SeqCst);
        // Wake the receiver with a dummy record, which it skips as already applied.
        self.publish(vec![Record { seq: 0, bytes: Bytes::new() }]);
    }
}

impl CommitReceiver {
    /// Waits for records and moves whole appends to the end of `into`, until the channel is empty or `into` has
    /// `enough` records. Returns false if the log is closed.
    pub async fn receive(&mut self, into: &mut Vec<Record>, enough: usize) -> bool {
        let Some(mut append) = self.appends.recv().await else { return false };
        into.append(&mut append);
        while into.len() < enough
            && let Ok(mut append) = self.appends.try_recv()
        {
            into.append(&mut append);
        }
        true
    }

    /// Takes the receiver of uncommitted appends. Later calls get a closed channel.
    pub fn precommit(&mut self) -> mpsc::Receiver<Vec<Record>> {
        std::mem::replace(&mut self.precommit, mpsc::channel(1).1)
    }

    /// The newest published sequence number, if the channel is empty. Records between the last received one and this
    /// must be read from the log.
    pub fn newest_when_empty(&self) -> Option<u64> {
        self.appends.is_empty().then(|| self.newest.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn record(seq: u64) -> Record {
        Record { seq, bytes: Bytes::from_static(b"x") }
    }

    #[tokio::test]
    async fn overflow_is_dropped_but_its_sequence_number_is_kept() {
        let (publisher, mut committed) = channel(2);
        publisher.publish(vec![record(1), record(2)]);
        for seq in 3..=5 {
            publisher.publish(vec![record(seq)]);
        }
        let mut got = Vec::new();
        assert_eq!(committed.newest_when_empty(), None);
        assert!(committed.receive(&mut got, 2).await);
        assert_eq!((got.len(), committed.newest_when_empty()), (2, None), "stops at two records");
        assert!(committed.receive(&mut got, 10).await);
        assert_eq!(got, vec![record(1), record(2), record(3)]);
        assert_eq!(committed.newest_when_empty(), Some(5));
        drop(publisher);
        assert!(!committed.receive(&mut got, 10).await);
    }
}
