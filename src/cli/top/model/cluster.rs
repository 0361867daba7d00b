//! What is known about the cluster.

use super::row::{Field, Kind, PerKind, Row};
use super::usage::{Metric, Sample};
use blixard_api::view::{ClusterStatus, JobState, Me};
use std::collections::BTreeMap;

const EVENTS_MAX: usize = 2_000;
/// A cluster can have millions of jobs.
const JOBS_MAX: usize = 20_000;
/// The low bits of an event's id number the events of one log entry.
const EVENT_INDEX_BITS: u32 = 20;
/// Only the end of a longer file is kept.
const DOCUMENT_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug, Default)]
pub struct Cluster {
    pub link: Link,
    pub is_quorum_lost: bool,
    /// None for a confined user.
    pub status: Option<ClusterStatus>,
    /// None until the first connection.
    pub me: Option<Me>,
    pub tables: PerKind<Table>,
    /// The samples of the nodes, and of the VMs on the screen, oldest first.
    pub histories: PerKind<BTreeMap<u64, Vec<Sample>>>,
    /// The newest sample of every VM.
    pub vm_usage: BTreeMap<u64, Sample>,
    pub document: Document,
}

/// The state of the connection.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Link {
    #[default]
    Up,
    /// Open, but a reply is overdue.
    Silent,
    /// Closed, with the reason.
    Lost(String),
}

impl Cluster {
    pub fn row(&self, kind: Kind, id: u64) -> Option<&Row> {
        self.tables.get(kind).rows.get(&id)
    }

    pub fn history(&self, row: &Row) -> &[Sample] {
        self.histories.get(row.kind).get(&row.id).map_or(&[], Vec::as_slice)
    }

    pub fn current(&self, row: &Row, metric: Metric) -> Option<f64> {
        let newest = self.history(row).last().or_else(|| self.vm_usage.get(&row.id).filter(|_| row.kind == Kind::Vms));
        metric.of(newest.filter(|_| row.is_active())?)
    }

    /// The VM, node or job that an event is about.
    pub fn subject(&self, event: &Row) -> Option<&Row> {
        match event.text(Field::Object).split_once('/')? {
            ("vms", id) => self.row(Kind::Vms, id.parse().ok()?),
            ("jobs", id) => self.row(Kind::Jobs, id.parse().ok()?),
            ("nodes", name) => self.tables.nodes.rows.values().find(|node| node.text(Field::Name) == name),
            _ => None,
        }
    }

    pub fn add_event(&mut self, mut event: Row) {
        let (rows, first) = (&mut self.tables.events.rows, event.id << EVENT_INDEX_BITS);
        let same_entry = first..first.saturating_add(1 << EVENT_INDEX_BITS);
        event.id = rows.range(same_entry).next_back().map_or(first, |(id, _)| id + 1);
        rows.insert(event.id, event);
        if rows.len() > EVENTS_MAX {
            rows.pop_first();
        }
    }
}

#[derive(Debug, Default)]
pub struct Table {
    pub rows: BTreeMap<u64, Row>,
    pub is_loaded: bool,
    pub is_truncated: bool,
    /// Why the rows cannot be read.
    pub error: Option<String>,
}

impl Table {
    /// Adds or replaces rows. Of too many jobs, the oldest ended ones are dropped first, and running ones never.
    pub fn extend(&mut self, kind: Kind, rows: impl IntoIterator<Item = Row>) {
        self.rows.extend(rows.into_iter().map(|row| (row.id, row)));
        if kind != Kind::Jobs || self.rows.len() <= JOBS_MAX {
            return;
        }
        self.is_truncated = true;
        let unfinished = [JobState::Running, JobState::Assigned, JobState::Ready, JobState::Pending];
        for spared in [&unfinished[..], &[JobState::Running]] {
            let droppable =
                self.rows.values().filter_map(Row::job).filter(|job| !spared.contains(&job.state)).map(|job| job.id);
            for id in Vec::from_iter(droppable.take(self.rows.len().saturating_sub(JOBS_MAX))) {
                self.rows.remove(&id);
            }
        }
    }
}

/// The contents of the open file, as read.
#[derive(Debug, Default)]
pub struct Document {
    pub path: String,
    pub bytes: Vec<u8>,
    pub is_truncated: bool,
    pub error: Option<String>,
}

impl Document {
    pub fn new(path: &str, bytes: &[u8]) -> Document {
        let mut document = Document { path: path.to_owned(), ..Document::default() };
        document.append(bytes);
        document
    }

    pub fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() > DOCUMENT_BYTES_MAX {
            // Cutting rarely keeps the text still for a reader who has scrolled back.
            self.bytes.drain(..self.bytes.len() - DOCUMENT_BYTES_MAX / 2);
            self.is_truncated = true;
        }
    }
}
