//! The way of committed records from the log to whoever applies them: bounded, never blocking the log.
//!
//! Invariant: a record that did not fit is never forgotten. Its number is noted before the attempt, so that whoever has
//! emptied the channel sees that there is more and reads it from the log.
//!
//! Beside it a log may tell what it writes, before that is committed: whoever applies it can begin. Nothing depends on that. It may never be
//! committed, and what is not told is missed by nobody.

use super::Record;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// How many appends may wait to be applied. More than there are on their way at a time, so that in ordinary use nothing is dropped; with
/// appends of the largest size it is a bound of 256 MiB.
pub const QUEUED_APPENDS_MAX: usize = 128;
/// How many appends that are being written may wait for whoever can begin with them.
const PRECOMMIT_APPENDS_MAX: usize = 16;

/// The log's end.
#[derive(Debug, Clone)]
pub struct Publisher {
    appends: mpsc::Sender<Vec<Record>>,
    precommit: PrecommitSender,
    newest: Arc<AtomicU64>,
}

/// Where a log tells what it writes.
#[derive(Debug, Clone)]
pub struct PrecommitSender(mpsc::Sender<Vec<Record>>);

impl PrecommitSender {
    /// These are being written, and may be committed soon, or never. Never blocks, never fails.
    pub fn send(&self, records: Vec<Record>) {
        let _dropped_when_full = self.0.try_send(records);
    }
}

/// The applier's end.
#[derive(Debug)]
pub struct CommitReceiver {
    appends: mpsc::Receiver<Vec<Record>>,
    precommit: mpsc::Receiver<Vec<Record>>,
    newest: Arc<AtomicU64>,
}

/// A new way with room for the records of `capacity` appends (at least 1).
pub fn channel(capacity: usize) -> (Publisher, CommitReceiver) {
    let (sender, receiver) = mpsc::channel(capacity.max(1));
    let (writes, precommit) = mpsc::channel(PRECOMMIT_APPENDS_MAX);
    let newest = Arc::new(AtomicU64::new(0));
    let publisher = Publisher { appends: sender, precommit: PrecommitSender(writes), newest: newest.clone() };
    (publisher, CommitReceiver { appends: receiver, precommit, newest })
}

impl Publisher {
    /// Passes on what was committed together, or drops it if there is no room. Never blocks, never fails.
    pub fn publish(&self, records: Vec<Record>) {
        let Some(last) = records.last() else { return };
        // The number first: when the receiver has taken what made the channel full, it must find that there is more.
        self.newest.fetch_max(last.seq, Ordering::SeqCst);
        let _dropped_when_full = self.appends.try_send(records);
    }

    /// Where what is being written is told. It may outlive the log: whoever applies does not wait for it.
    pub fn precommit(&self) -> PrecommitSender {
        self.precommit.clone()
    }

    /// There are records up to this one, which were not passed on: they are in a snapshot.
    pub fn announce(&self, seq: u64) {
        self.newest.fetch_max(seq, Ordering::SeqCst);
        // Whoever waits is woken by something that he has.
        self.publish(vec![Record { seq: 0, bytes: Bytes::new() }]);
    }
}

impl CommitReceiver {
    /// Waits for records and moves them to the end of `into`, append by append, until those have come that wait, or `enough` are there. False:
    /// the log has ended.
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

    /// Where what is being written comes, append by append: for the first who asks.
    pub fn precommit(&mut self) -> mpsc::Receiver<Vec<Record>> {
        std::mem::replace(&mut self.precommit, mpsc::channel(1).1)
    }

    /// The newest number that was published, if nothing waits any more: what lies between the last received one and
    /// this must be read from the log.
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
        assert_eq!((got.len(), committed.newest_when_empty()), (2, None), "two are enough");
        assert!(committed.receive(&mut got, 10).await);
        assert_eq!(got, vec![record(1), record(2), record(3)]);
        assert_eq!(committed.newest_when_empty(), Some(5));
        drop(publisher);
        assert!(!committed.receive(&mut got, 10).await);
    }
}
