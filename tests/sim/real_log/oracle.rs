//! Checks of the real log: Raft's rules on the members' messages and disks, and the guarantees of the `Log` trait on
//! the records.

use super::messages::{AppendResponse, Ballot, LogId, Payload, RaftRequest, RaftResponse};
use crate::run::Counts;
use crate::world::World;
use blixard::engine::log::raft::OfflineLog;
use blixard::engine::log::{AppendError, Record};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The obligations that a member has taken on in its messages. They must survive a power failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Promise {
    /// It rejects all lower ballots.
    ballot: Ballot,
    /// It has the entries of that ballot's leader up to this index.
    matched: u64,
}

/// The appends of one record. The engine resends a record if the outcome is unknown.
#[derive(Default)]
struct Appends {
    /// How many may have taken effect.
    possible: u64,
    is_acknowledged: bool,
}

pub struct Oracle {
    world: Arc<World>,
    promises: Vec<Promise>,
    /// The host that led under each ballot, and the run of its daemon.
    leaders: BTreeMap<Ballot, (usize, u64)>,
    entries: BTreeMap<LogId, Payload>,
    /// The committed records, as first read on any node.
    records: BTreeMap<u64, Bytes>,
    /// The engine's digest after each record, as first seen on any node.
    digests: BTreeMap<u64, String>,
    appends: BTreeMap<Bytes, Appends>,
    pub counts: Counts,
}

impl Oracle {
    pub fn new(world: &Arc<World>) -> Oracle {
        Oracle {
            world: world.clone(),
            promises: vec![Promise::default(); world.nodes],
            leaders: BTreeMap::new(),
            entries: BTreeMap::new(),
            records: BTreeMap::new(),
            digests: BTreeMap::new(),
            appends: BTreeMap::new(),
            counts: Counts::default(),
        }
    }

    fn violation(&self, host: usize, description: std::fmt::Arguments<'_>) {
        self.world.violation(format!("node {} {description}", host + 1));
    }

    pub fn promise(&self, host: usize) -> Promise {
        self.promises[host]
    }

    /// The host's disk has been replaced by an older copy.
    pub fn forget_promise(&mut self, host: usize) {
        self.promises[host] = Promise::default();
    }

    fn raise_promise(&mut self, host: usize, ballot: Ballot, matched: u64) {
        let promise = &mut self.promises[host];
        if (ballot, matched) > (promise.ballot, promise.matched) {
            *promise = Promise { ballot, matched };
        }
    }

    /// Checks a request that a host sends during this run of its daemon.
    pub fn on_request(&mut self, host: usize, run: u64, request: &RaftRequest) {
        match request {
            RaftRequest::Vote((ballot, _)) => self.raise_promise(host, *ballot, 0),
            RaftRequest::Append { vote: (ballot, _), entries, .. } => {
                // A restarted leader may have lost entries that it had sent, so it counts as another leader.
                let leader = *self.leaders.entry(*ballot).or_insert((host, run));
                if leader != (host, run) {
                    self.violation(host, format_args!("is the second leader of term {ballot:?}"));
                }
                self.counts.leaders = self.leaders.len() as u64;
                for (id, payload) in entries {
                    if self.entries.entry(*id).or_insert_with(|| payload.clone()) != payload {
                        self.violation(host, format_args!("sends other contents for the entry {id:?}"));
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks a host's response. `before` was its promise when the request arrived.
    pub fn on_response(&mut self, host: usize, before: Promise, request: &RaftRequest, response: &RaftResponse) {
        let (ballot, matched) = match (request, response) {
            (RaftRequest::Vote((ballot, _)), RaftResponse::Vote { granted: true, .. }) => (*ballot, None),
            (RaftRequest::Append { vote: (ballot, _), previous, entries, .. }, RaftResponse::Append(response)) => {
                match response {
                    AppendResponse::Success => (*ballot, entries.last().map(|(id, _)| *id).or(*previous)),
                    AppendResponse::PartialSuccess(matched) => (*ballot, *matched),
                    AppendResponse::Conflict | AppendResponse::HigherVote(_) => return,
                }
            }
            (_, RaftResponse::Installed(_)) => {
                self.counts.snapshots_installed += 1;
                return;
            }
            _ => return,
        };
        if ballot < before.ballot {
            self.violation(host, format_args!("accepts term {ballot:?} after its vote for {:?}", before.ballot));
        }
        self.raise_promise(host, ballot, matched.map_or(0, |(_, index)| index));
    }

    /// Checks the files that a power failure has left on a host.
    pub fn check_files(&self, host: usize, log: &OfflineLog) {
        let Promise { ballot, matched } = self.promises[host];
        if log.vote < ballot {
            self.violation(host, format_args!("voted for {ballot:?}, but its disk has the vote {:?}", log.vote));
        }
        // A later leader may have truncated the entries.
        if log.vote == ballot && log.last.1 < matched {
            self.violation(host, format_args!("acknowledged entry {matched}, but its disk ends at {}", log.last.1));
        }
    }

    pub fn on_append(&mut self, records: &[Bytes]) {
        records.iter().for_each(|record| self.appends.entry(record.clone()).or_default().possible += 1);
    }

    pub fn on_append_result(&mut self, records: &[Bytes], result: &Result<(), AppendError>) {
        for record in records {
            let appends = self.appends.entry(record.clone()).or_default();
            match result {
                Ok(()) => appends.is_acknowledged = true,
                Err(AppendError::NotDone(_) | AppendError::Full(_)) => appends.possible -= 1,
                Err(AppendError::Unknown(_) | AppendError::Fatal(_)) => {}
            }
        }
    }

    /// Checks committed records that a host has read.
    pub fn on_read(&mut self, host: usize, records: &[Record]) {
        for Record { seq, bytes } in records {
            if self.records.entry(*seq).or_insert_with(|| bytes.clone()) != bytes {
                self.violation(host, format_args!("has another record {seq} than was committed before"));
            }
        }
    }

    /// Checks a host's state after the record `seq`.
    pub fn on_applied(&mut self, host: usize, seq: u64, digest: &str) {
        if self.digests.entry(seq).or_insert_with(|| digest.to_owned()) != digest {
            self.violation(host, format_args!("has another state after record {seq} than was seen before"));
        }
    }

    /// The newest record that is known to be committed.
    pub fn newest(&self) -> u64 {
        self.last_read().max(self.digests.last_key_value().map_or(0, |(seq, _)| *seq))
    }

    /// The newest record that any node has read.
    pub fn last_read(&self) -> u64 {
        self.records.last_key_value().map_or(0, |(seq, _)| *seq)
    }

    /// Compares the whole log with the results of the appends.
    pub fn check_appends(&self) {
        if self.records.len() as u64 != self.newest() {
            return self.world.violation(format!("only {} of {} records were read", self.records.len(), self.newest()));
        }
        let mut copies: BTreeMap<&Bytes, u64> = BTreeMap::new();
        for (seq, record) in &self.records {
            let count = copies.entry(record).or_default();
            *count += 1;
            if *count > self.appends.get(record).map_or(0, |appends| appends.possible) {
                self.world.violation(format!("record {seq} is in the log, but no append accounts for it"));
            }
        }
        let acknowledged = self.appends.iter().filter(|(_, appends)| appends.is_acknowledged);
        let lost = acknowledged.filter(|(record, _)| !copies.contains_key(record)).count();
        if lost > 0 {
            self.world.violation(format!("{lost} acknowledged records are not in the log"));
        }
    }
}
