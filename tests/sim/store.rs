//! One node's copy of the log: the committed records that it has applied, and its own snapshots.

use blixard::engine::log::{Record, Snapshot};
use bytes::Bytes;
use std::collections::VecDeque;

#[derive(Debug, Clone, Default)]
pub struct Store {
    pub records: VecDeque<Record>,
    pub cut: u64,
    pub snapshots: Vec<Snapshot>,
    /// The number of Raft entries applied.
    pub applied: usize,
}

impl Store {
    pub fn newest(&self) -> u64 {
        self.cut + self.records.len() as u64
    }

    /// Applies the next Raft entry and returns its records with their sequence numbers.
    pub fn apply(&mut self, all: &[Bytes]) -> Vec<Record> {
        self.applied += 1;
        let numbered = (self.newest() + 1..).zip(all).map(|(seq, bytes)| Record { seq, bytes: bytes.clone() });
        let added: Vec<Record> = numbered.collect();
        self.records.extend(added.iter().cloned());
        added
    }

    pub fn save(&mut self, snapshot: Snapshot) {
        self.snapshots.push(snapshot);
        self.snapshots.sort_by_key(|snapshot| snapshot.seq);
        if self.snapshots.len() > 2 {
            self.snapshots.remove(0);
        }
    }

    /// Like the real store, never drops records that no snapshot covers.
    pub fn cut(&mut self, upto: u64) {
        let upto = upto.min(self.snapshots.last().map_or(0, |snapshot| snapshot.seq));
        while self.cut < upto && self.records.pop_front().is_some() {
            self.cut += 1;
        }
    }
}
