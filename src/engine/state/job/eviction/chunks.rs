//! The table of evicted jobs. Stubs with adjacent IDs are packed into chunks, at about 40 bytes per job with all
//! indexes, and a snapshot has the same bytes.

use super::stub::{EvictedJob, NO_EXPIRY};
use crate::support::index::{differences, update_index};
use crate::support::positional::append;
use crate::{JobId, JobState, NodeId, VmId};
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of IDs that a chunk covers, which is part of the stored format. A change repacks the whole chunk.
const CHUNK_IDS: u64 = 32;

/// The chunks that are not empty, by their IDs divided by [`CHUNK_IDS`].
type Chunks = OrdMap<u64, Arc<Chunk>>;

/// All evicted jobs. Only the chunks are stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Chunks", into = "Chunks")]
pub(crate) struct EvictedJobs {
    chunks: Chunks,
    /// The first (expiry, job) of each chunk.
    expiries: OrdSet<(u64, JobId)>,
    /// In the order of [`JobState::ALL`].
    by_state: [usize; JobState::ALL.len()],
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Chunk {
    /// The owners and queues of the rows.
    names: Box<[Arc<str>]>,
    /// [`Row`]s in ID order.
    #[serde(with = "serde_bytes")]
    rows: Box<[u8]>,
}

/// A packed [`EvictedJob`]. The encoding is positional, so the fields never change.
#[derive(Serialize, Deserialize)]
struct Row {
    id: JobId,
    state: JobState,
    /// Indexes of [`Chunk::names`].
    owner: usize,
    queue: usize,
    node: Option<NodeId>,
    vm: Option<VmId>,
    attempt: u64,
    version: u64,
    changed: HybridTime,
    changed_seq: u64,
    keep_ms: u64,
    member_count: u32,
    spec_bytes: u64,
    empty_input: Option<bool>,
    has_exit: bool,
}

impl Chunk {
    fn pack(jobs: &[EvictedJob]) -> Chunk {
        let mut names: Vec<Arc<str>> = Vec::new();
        let mut index_of = |name: &Arc<str>| {
            names.iter().position(|known| known == name).unwrap_or_else(|| {
                names.push(name.clone());
                names.len() - 1
            })
        };
        let rows = jobs.iter().map(|job| Row {
            id: job.id,
            state: job.state,
            owner: index_of(&job.owner),
            queue: index_of(&job.queue),
            node: job.node,
            vm: job.vm,
            attempt: job.attempt,
            version: job.version,
            changed: job.changed,
            changed_seq: job.changed_seq,
            keep_ms: job.keep_ms,
            member_count: job.member_count,
            spec_bytes: job.spec_bytes,
            empty_input: job.empty_input,
            has_exit: job.has_exit,
        });
        let rows = rows.fold(Vec::new(), |bytes, row| append(bytes, &row));
        // Copied, because an allocator may shrink a buffer without freeing anything.
        Chunk { names: names.as_slice().into(), rows: rows.as_slice().into() }
    }

    fn rows(&self) -> impl Iterator<Item = Row> {
        let mut rest = &*self.rows;
        std::iter::from_fn(move || {
            let (row, after) = postcard::take_from_bytes::<Row>(rest).ok()?;
            rest = after;
            Some(row)
        })
    }

    fn unpack(&self, row: &Row) -> Option<EvictedJob> {
        Some(EvictedJob {
            id: row.id,
            state: row.state,
            owner: self.names.get(row.owner)?.clone(),
            queue: self.names.get(row.queue)?.clone(),
            node: row.node,
            vm: row.vm,
            attempt: row.attempt,
            version: row.version,
            changed: row.changed,
            changed_seq: row.changed_seq,
            keep_ms: row.keep_ms,
            member_count: row.member_count,
            spec_bytes: row.spec_bytes,
            empty_input: row.empty_input,
            has_exit: row.has_exit,
        })
    }

    fn jobs(&self) -> impl Iterator<Item = EvictedJob> {
        self.rows().filter_map(|row| self.unpack(&row))
    }
}

impl EvictedJobs {
    pub(crate) fn get(&self, id: JobId) -> Option<EvictedJob> {
        self.find(id).and_then(|(chunk, row)| chunk.unpack(&row))
    }

    pub(crate) fn owner(&self, id: JobId) -> Option<&str> {
        self.find(id).and_then(|(chunk, row)| chunk.names.get(row.owner)).map(|name| &**name)
    }

    /// The jobs with an ID greater than `after`, in ID order.
    pub(crate) fn after(&self, after: JobId) -> impl Iterator<Item = EvictedJob> {
        let chunks = self.chunks.range(after.0 / CHUNK_IDS..);
        chunks.flat_map(|(_, chunk)| chunk.jobs()).skip_while(move |job| job.id <= after)
    }

    /// The jobs of `older` that this table lacks in that version. The cost is proportional to the changes.
    pub(super) fn removed_since<'a>(&'a self, older: &'a EvictedJobs) -> impl Iterator<Item = EvictedJob> {
        differences(&older.chunks, &self.chunks).flat_map(|(old, new)| {
            let rows = new.into_iter().flat_map(|chunk| chunk.rows());
            let kept: Vec<(JobId, u64)> = rows.map(|row| (row.id, row.version)).collect();
            old.into_iter().flat_map(|chunk| chunk.jobs()).filter(move |job| !kept.contains(&(job.id, job.version)))
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.by_state.iter().sum()
    }

    pub(crate) fn count_in(&self, state: JobState) -> usize {
        self.by_state.get(state as usize).copied().unwrap_or(0)
    }

    /// The (cluster time, job) of the earliest expiry.
    pub(crate) fn next_expiry(&self) -> Option<(u64, JobId)> {
        self.expiries.get_min().copied()
    }

    pub(super) fn insert(&mut self, job: EvictedJob) {
        self.change(job.id.0 / CHUNK_IDS, |jobs| jobs.insert(jobs.partition_point(|other| other.id < job.id), job));
    }

    pub(super) fn remove(&mut self, id: JobId) -> Option<EvictedJob> {
        self.change(id.0 / CHUNK_IDS, |jobs| jobs.iter().position(|job| job.id == id).map(|at| jobs.remove(at)))
    }

    /// Repacks a chunk once for all its adjacent IDs.
    pub(super) fn remove_all(&mut self, ids: &[JobId]) {
        for ids in ids.chunk_by(|a, b| a.0 / CHUNK_IDS == b.0 / CHUNK_IDS) {
            let Some(first) = ids.first() else { continue };
            self.change(first.0 / CHUNK_IDS, |jobs| jobs.retain(|job| !ids.contains(&job.id)));
        }
    }

    pub(crate) fn change_all(&mut self, change: impl Fn(&mut EvictedJob)) {
        for key in self.chunks.clone().keys() {
            self.change(*key, |jobs| jobs.iter_mut().for_each(&change));
        }
    }

    /// True if the indexes agree with the chunks.
    pub(crate) fn is_consistent(&self) -> bool {
        *self == EvictedJobs::from(self.chunks.clone())
            && self.after(JobId(0)).map(|job| job.id).is_sorted_by(|a, b| a < b)
    }

    fn find(&self, id: JobId) -> Option<(&Chunk, Row)> {
        let chunk = &**self.chunks.get(&(id.0 / CHUNK_IDS))?;
        Some((chunk, chunk.rows().find(|row| row.id == id)?))
    }

    fn change<T>(&mut self, key: u64, change: impl FnOnce(&mut Vec<EvictedJob>) -> T) -> T {
        let mut jobs: Vec<EvictedJob> = self.chunks.get(&key).map(|chunk| chunk.jobs().collect()).unwrap_or_default();
        let expiry_before = first_expiry(&jobs);
        self.count(&jobs, -1);
        let result = change(&mut jobs);
        self.count(&jobs, 1);
        update_index(&mut self.expiries, expiry_before, first_expiry(&jobs));
        if jobs.is_empty() {
            self.chunks.remove(&key);
        } else {
            self.chunks.insert(key, Arc::new(Chunk::pack(&jobs)));
        }
        result
    }

    fn count(&mut self, jobs: &[EvictedJob], change: isize) {
        for job in jobs {
            if let Some(count) = self.by_state.get_mut(job.state as usize) {
                *count = count.saturating_add_signed(change);
            }
        }
    }
}

fn first_expiry(jobs: &[EvictedJob]) -> Option<(u64, JobId)> {
    jobs.iter().filter(|job| job.keep_ms != NO_EXPIRY).map(|job| (job.expires_ms(), job.id)).min()
}

impl From<Chunks> for EvictedJobs {
    fn from(chunks: Chunks) -> EvictedJobs {
        let mut table = EvictedJobs::default();
        for chunk in chunks.values() {
            let jobs: Vec<EvictedJob> = chunk.jobs().collect();
            table.count(&jobs, 1);
            table.expiries.extend(first_expiry(&jobs));
        }
        EvictedJobs { chunks, ..table }
    }
}

impl From<EvictedJobs> for Chunks {
    fn from(table: EvictedJobs) -> Chunks {
        table.chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn stub(id: u64, keep_ms: u64) -> EvictedJob {
        EvictedJob {
            id: JobId(id),
            state: JobState::Failed,
            owner: format!("user{}", id % 3).into(),
            queue: "ci".into(),
            node: Some(NodeId(2)),
            vm: Some(VmId(3)),
            attempt: 4,
            version: 5,
            changed: HybridTime(6),
            changed_seq: 7,
            keep_ms,
            member_count: 9,
            spec_bytes: 10,
            empty_input: Some(false),
            has_exit: true,
        }
    }

    /// The layout tests see only a byte string.
    #[test]
    fn the_packed_form_is_frozen() {
        assert_eq!(*Chunk::pack(&[stub(33, 8)]).rows, [33, 5, 0, 1, 1, 2, 1, 3, 4, 5, 6, 7, 8, 9, 10, 1, 0, 1]);
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_map(toggles in proptest::collection::vec((1_u64..100, 0_u64..1_000), 0..100)) {
            let (mut table, mut model) = (EvictedJobs::default(), BTreeMap::new());
            for (id, keep_ms) in toggles {
                let removed = model.remove(&id);
                prop_assert_eq!(&table.get(JobId(id)), &removed);
                prop_assert_eq!(&table.remove(JobId(id)), &removed);
                if removed.is_none() {
                    table.insert(stub(id, keep_ms));
                    model.insert(id, stub(id, keep_ms));
                }
                prop_assert!(table.after(JobId(id)).eq(model.range(id + 1..).map(|(_, job)| job.clone())));
                prop_assert_eq!(table.next_expiry(), model.values().map(|job| (job.expires_ms(), job.id)).min());
                prop_assert_eq!(table.len(), model.len());
            }
            prop_assert!(table.is_consistent());
        }
    }
}
