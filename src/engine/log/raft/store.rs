//! openraft's log storage. A dedicated thread writes the segments. The newest entries are cached in memory, and older
//! ones are read from the files.

use super::disk::{DiskPath, OpenMode};
use super::frame::{self, SegmentFrame};
use super::index::{EntryIndex, FrameLocation};
use super::precommit_feed::PrecommitFeed;
use super::segments;
use super::segments::{LogSegment, RecoveredSegments};
use super::types::{Entry, LogId, RaftTypes, Vote};
use super::writer::{self, WriteCompletion, WriterHandle, WriterJob};
use crate::Record;
use blixard_util::mutants::{Mutant, injected};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// The size of the cache of recent entries, which are about to be replicated.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// The approximate size of an entry without its records.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// The most entry bytes sent to another node at once. A single entry may be larger.
pub(super) const SEND_BYTES_MAX: u32 = 2 << 20;

struct StoreState {
    index: EntryIndex,
    segments: VecDeque<LogSegment>,
    /// The length of the newest segment, including queued writes.
    length: u32,
    /// The length at which a new segment is started.
    segment_bytes: u32,
    cache: EntryCache,
    /// The number of write jobs submitted to the writer thread.
    jobs_submitted: u64,
}

/// The contiguous tail of the log. Each entry has the number of the job that writes it.
#[derive(Default)]
struct EntryCache {
    entries: VecDeque<(u64, Entry)>,
    bytes: usize,
}

fn entry_size(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES + if let openraft::EntryPayload::Normal(records) = &entry.payload { records.size() } else { 0 }
}

impl EntryCache {
    /// Adds an entry. If the cache is over its limit, evicts the oldest entries that are already on disk.
    fn push(&mut self, job: u64, entry: Entry, written: u64) {
        self.bytes += entry_size(&entry);
        self.entries.push_back((job, entry));
        while self.bytes > CACHE_BYTES_MAX && self.entries.front().is_some_and(|(job, _)| *job <= written) {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some((_, entry)) = self.entries.pop_front() {
            self.bytes -= entry_size(&entry);
        }
    }

    fn truncate(&mut self, next: u64) {
        while let Some((_, entry)) = self.entries.pop_back_if(|(_, entry)| entry.log_id().index() >= next) {
            self.bytes -= entry_size(&entry);
        }
    }

    /// The index of the oldest cached entry.
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(_, entry)| entry.log_id().index())
    }
}

/// A handle to the log. Clones share it.
#[derive(Clone)]
pub(super) struct RaftStore {
    dir: Arc<DiskPath>,
    state: Arc<Mutex<StoreState>>,
    jobs: WriterHandle,
    /// Receives appended entries for speculative apply.
    precommit_feed: Option<PrecommitFeed>,
}

impl RaftStore {
    /// Opens the store on the recovered segments.
    pub(super) fn open(dir: &DiskPath, recovered: RecoveredSegments) -> io::Result<RaftStore> {
        let RecoveredSegments { index, segments, length, .. } = recovered;
        let newest = segments.back().map_or(1, |file| file.number);
        let jobs = writer::start(dir, newest, u64::from(length))?;
        let segment_bytes = dir.disk.segment_bytes();
        let log =
            StoreState { index, segments, length, segment_bytes, cache: EntryCache::default(), jobs_submitted: 0 };
        Ok(RaftStore { dir: Arc::new(dir.clone()), state: Arc::new(Mutex::new(log)), jobs, precommit_feed: None })
    }

    /// Attaches a feed that receives entries as they are written.
    pub(super) fn precommit_feed(self, feed: PrecommitFeed) -> RaftStore {
        RaftStore { precommit_feed: Some(feed), ..self }
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock()
    }

    /// Queues frames behind all earlier writes. Only Raft's core calls this, one call at a time; concurrent calls could
    /// be reordered.
    async fn write(&self, frames: Vec<SegmentFrame>, done: WriteCompletion) -> io::Result<()> {
        let jobs = self.state().prepare(frames, done, self.jobs.1.load(Ordering::Acquire))?;
        for job in jobs {
            self.jobs.0.send(job).await.map_err(|_| io::Error::other("the log was closed"))?;
        }
        Ok(())
    }

    /// The stored entries in `from..to`, limited to `bytes_max` but including at least one.
    pub(super) async fn entries(&self, from: u64, to: u64, bytes_max: u32) -> io::Result<Vec<Entry>> {
        let (locations, newest) = {
            let log = self.state();
            let first = log.cache.first().unwrap_or(u64::MAX);
            let skipped = from.saturating_sub(first);
            // Skip before any other adapter, so that the deque can do it in constant time.
            let newest = log.cache.entries.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX));
            let newest = newest.map(|(_, entry)| entry).take_while(|entry| entry.log_id().index() < to);
            let mut bytes = 0;
            let locations: Vec<FrameLocation> =
                take_up_to(bytes_max, &mut bytes, log.index.locations(from, first.min(to)), |location| location.size);
            let within_limit = bytes <= bytes_max;
            let newest: Vec<Entry> = take_up_to(bytes_max, &mut bytes, newest.filter(|_| within_limit), |entry| {
                u32::try_from(entry_size(entry)).unwrap_or(u32::MAX)
            })
            .into_iter()
            .cloned()
            .collect();
            (locations, newest)
        };
        if locations.is_empty() {
            return Ok(newest);
        }
        let mut entries = self.dir.blocking(move |dir| read_entries(dir, &locations)).await??;
        entries.extend(newest);
        Ok(entries)
    }

    /// The last entry and the last purged entry.
    pub(super) fn last_and_purged(&self) -> (Option<LogId>, Option<LogId>) {
        let log = self.state();
        (log.index.last, log.index.purged)
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.state().index.vote
    }

    /// Whether this entry and all earlier ones are durable.
    pub(super) fn is_on_disk(&self, index: u64) -> bool {
        let log = self.state();
        let position = log.cache.first().and_then(|first| usize::try_from(index.checked_sub(first)?).ok());
        let written_by = position.and_then(|position| log.cache.entries.get(position)).map(|(job, _)| *job);
        written_by.is_none_or(|job| job <= self.jobs.1.load(Ordering::Acquire))
    }

    /// Passes the records after the entry `last` to `consume`, and returns the total number of records. `before` is the
    /// number of records up to `last`.
    pub(super) async fn scan_records(
        &self,
        last: Option<LogId>,
        before: u64,
        mut consume: impl FnMut(Vec<Record>),
    ) -> io::Result<u64> {
        let (mut at, mut records) = (super::index::next_index(last.as_ref()), before);
        loop {
            let entries = self.entries(at, u64::MAX, SEND_BYTES_MAX).await?;
            if entries.is_empty() {
                return Ok(records);
            }
            at += entries.len() as u64;
            for entry in entries {
                let openraft::EntryPayload::Normal(joined) = &entry.payload else { continue };
                let split = joined.split(records).ok_or_else(|| io::Error::other("an entry has malformed records"))?;
                records += split.len() as u64;
                consume(split);
            }
        }
    }

    /// The last entry before the newest segments that total about `bytes`. None if the log is not that long.
    pub(super) fn last_entry_before_tail(&self, bytes: u64) -> Option<LogId> {
        let log = self.state();
        let kept = usize::try_from(bytes / u64::from(log.segment_bytes)).unwrap_or(usize::MAX);
        log.segments.iter().rev().nth(kept)?.before
    }

    /// After an accepted loss, raises the vote to at least the term of the last remaining entry.
    pub(super) async fn raise_vote(&self, covered: Option<LogId>, own_id: u64) -> io::Result<()> {
        let (last, vote) = {
            let index = &self.state().index;
            (index.last.max(covered), index.vote)
        };
        let Some(last) = last else { return Ok(()) };
        let least = Vote::new(last.committed_leader_id().term, own_id);
        if vote.is_some_and(|vote| vote >= least) { Ok(()) } else { self.clone().save_vote(&least).await }
    }

    /// Stops the writer thread after it has written everything.
    pub(super) async fn close(&self) {
        let (stopped_sender, end) = oneshot::channel();
        if self.jobs.0.send(WriterJob::Stop(stopped_sender)).await.is_ok() {
            drop(end.await);
        }
    }
}

/// Takes items while the running total `bytes` stays within `limit`. The very first item is always taken.
fn take_up_to<T>(limit: u32, bytes: &mut u32, items: impl Iterator<Item = T>, size: impl Fn(&T) -> u32) -> Vec<T> {
    let mut taken = Vec::new();
    for item in items {
        let is_first = *bytes == 0;
        *bytes = bytes.saturating_add(size(&item));
        if !is_first && *bytes > limit {
            break;
        }
        taken.push(item);
    }
    taken
}

/// Reads entries from the segments, with one read for each adjacent run.
fn read_entries(dir: &DiskPath, locations: &[FrameLocation]) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(locations.len());
    for run in locations.chunk_by(|item, next| item.segment == next.segment && item.offset + item.size == next.offset) {
        let Some(first) = run.first() else { continue };
        let path = segments::path(dir, first.segment);
        let mut bytes = vec![0; run.iter().map(|location| location.size as usize).sum()];
        path.open(OpenMode::Read)?.read_exact_at(&mut bytes, u64::from(first.offset))?;
        let mut rest = bytes.as_slice();
        for location in run {
            match frame::decode(rest, location.offset as usize) {
                Ok((SegmentFrame::Entry(entry), _)) => entries.push(entry),
                _ => {
                    let message = format!("{}: the frame at byte {} is corrupt", path.display(), location.offset);
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
            rest = rest.get(location.size as usize..).unwrap_or_default();
        }
    }
    Ok(entries)
}

impl StoreState {
    /// Updates the in-memory state for `frames` and returns the jobs for the writer thread. `written` is the number of
    /// completed jobs.
    fn prepare(
        &mut self,
        frames: Vec<SegmentFrame>,
        done: WriteCompletion,
        written: u64,
    ) -> io::Result<Vec<WriterJob>> {
        let mut jobs = Vec::new();
        let mut bytes = Vec::new();
        if self.length >= self.segment_bytes {
            let number = self.segments.back().map_or(1, |file| file.number + 1);
            self.segments.push_back(LogSegment { number, before: self.index.last });
            self.length = 0;
            jobs.push(WriterJob::StartSegment(number));
            self.add(&mut bytes, &SegmentFrame::Head { vote: self.index.vote, last: self.index.last })?;
        }
        self.jobs_submitted += 1;
        for frame in frames {
            self.add(&mut bytes, &frame)?;
            match frame {
                SegmentFrame::Entry(entry) => self.cache.push(self.jobs_submitted, entry, written),
                SegmentFrame::Truncated(last) => self.cache.truncate(super::index::next_index(last.as_ref())),
                SegmentFrame::Purged(last_purged) => {
                    while self.cache.first().is_some_and(|first| first <= last_purged.index()) {
                        self.cache.pop();
                    }
                }
                SegmentFrame::Head { .. } | SegmentFrame::Vote(_) => {}
            }
        }
        jobs.push(WriterJob::Write(bytes, done));
        while self.segments.get(1).is_some_and(|next| next.before <= self.index.purged)
            && let Some(obsolete) = self.segments.pop_front()
        {
            jobs.push(WriterJob::RemoveSegment(obsolete.number));
        }
        Ok(jobs)
    }

    fn add(&mut self, bytes: &mut Vec<u8>, frame: &SegmentFrame) -> io::Result<()> {
        let size = frame::encode(bytes, frame)?;
        let segment = self.segments.back().map_or(1, |segment| segment.number);
        self.index.apply(frame, FrameLocation { segment, offset: self.length, size }).map_err(io::Error::other)?;
        self.length = self.length.saturating_add(size);
        Ok(())
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<RaftTypes> for RaftStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = bounds(&range);
        self.entries(from, to, u32::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start, end, SEND_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<RaftTypes> for RaftStore {
    type LogReader = RaftStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<RaftTypes>> {
        let (last_log_id, last_purged_log_id) = self.last_and_purged();
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> RaftStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.write(vec![SegmentFrame::Vote(*vote)], WriteCompletion::Channel(done)).await?;
        if injected(Mutant::RaftVoteUnsynced) {
            return Ok(());
        }
        written.await.map_err(io::Error::other)?
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let frames: Vec<SegmentFrame> = entries.into_iter().map(SegmentFrame::Entry).collect();
        let new = frames.len();
        self.write(frames, WriteCompletion::Raft(callback)).await?;
        // Speculative apply overlaps with the disk write.
        if let Some(feed) = &self.precommit_feed {
            feed.send(self.state().cache.entries.iter().map(|(_, entry)| entry), new);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.write(vec![SegmentFrame::Truncated(last_log_id)], WriteCompletion::Ignore).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.write(vec![SegmentFrame::Purged(log_id)], WriteCompletion::Ignore).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::host_disk::host_path;
    use super::super::types::RecordBatch;
    use super::*;
    use openraft::EntryPayload;
    use openraft::type_config::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId;
    use proptest::prelude::*;
    use std::path::{Path, PathBuf};

    #[derive(Debug, Clone)]
    enum Step {
        /// The number of entries and the size of each.
        Append(usize, usize),
        /// Discards this many of the newest entries.
        Truncate(u64),
        /// Purges all but this many entries.
        Purge(u64),
        Vote,
        /// Closes and reopens the store.
        Restart,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (1..20_usize, prop_oneof![0..300_usize, 200_000..900_000_usize]).prop_map(|(n, size)| Step::Append(n, size)),
            1 => (0..9_u64).prop_map(Step::Truncate),
            1 => (0..30_u64).prop_map(Step::Purge),
            1 => Just(Step::Vote),
            1 => Just(Step::Restart),
        ];
        proptest::collection::vec(step, 1..25)
    }

    /// The expected contents of the store.
    #[derive(Debug, Clone, Default, PartialEq)]
    struct Model {
        term: u64,
        vote: Option<Vote>,
        purged: Option<LogId>,
        entries: Vec<Entry>,
    }

    impl Model {
        fn last(&self) -> Option<LogId> {
            self.entries.last().map(RaftEntry::log_id).or(self.purged)
        }

        /// Applies a step to the model and returns the frames to write.
        fn apply(&mut self, step: &Step) -> Vec<SegmentFrame> {
            match step {
                Step::Append(count, size) => {
                    for n in 0..*count {
                        let id =
                            LogId::new(LeaderIdOf::<RaftTypes>::new(self.term, 1).to_committed(), after(self.last()));
                        let records = RecordBatch::join(&[vec![n as u8; *size].into()]).unwrap();
                        self.entries.push(Entry::new(id, EntryPayload::Normal(records)));
                    }
                    self.entries[self.entries.len() - count..].iter().cloned().map(SegmentFrame::Entry).collect()
                }
                Step::Truncate(count) => {
                    let kept = self.entries.len().saturating_sub(*count as usize);
                    self.entries.truncate(kept);
                    vec![SegmentFrame::Truncated(self.last())]
                }
                Step::Purge(count) => {
                    let gone = self.entries.len().saturating_sub(*count as usize);
                    let purged = self.entries.drain(..gone).next_back().map(|entry| entry.log_id());
                    self.purged = purged.or(self.purged);
                    purged.map(SegmentFrame::Purged).into_iter().collect()
                }
                Step::Vote => {
                    self.term += 1;
                    self.vote = Some(Vote::new(self.term, 1));
                    self.vote.map(SegmentFrame::Vote).into_iter().collect()
                }
                Step::Restart => Vec::new(),
            }
        }
    }

    fn after(last: Option<LogId>) -> u64 {
        super::super::index::next_index(last.as_ref())
    }

    fn open(dir: &Path) -> RaftStore {
        let dir = host_path(dir);
        RaftStore::open(&dir, segments::read(&dir, segments::ReadOptions::default()).unwrap()).unwrap()
    }

    async fn read_back(store: &mut RaftStore, term: u64) -> Model {
        let state = store.get_log_state().await.unwrap();
        let entries = store.entries(0, u64::MAX, u32::MAX).await.unwrap();
        assert_eq!(entries.last().map(RaftEntry::log_id).or(state.last_purged_log_id), state.last_log_id);
        let vote = store.read_vote().await.unwrap();
        Model { term, vote, purged: state.last_purged_log_id, entries }
    }

    /// The newest non-empty segment, and the length of its non-zero prefix.
    fn newest_segment(dir: &Path) -> (PathBuf, usize) {
        let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let used = |path: PathBuf| {
            // An obsolete segment may be deleted concurrently.
            let bytes = std::fs::read(&path).ok()?;
            let zeros = [0; 4096];
            let end =
                bytes.len() - zeros.len() * bytes.rchunks_exact(zeros.len()).take_while(|part| **part == zeros).count();
            let last = bytes[..end].iter().rposition(|byte| *byte != 0)?;
            Some((path, last + 1))
        };
        files.filter_map(used).max().unwrap()
    }

    /// Runs the steps, each durably. Then simulates a power failure in which only `written` thousandths of the last
    /// step reached the disk.
    async fn run(steps: Vec<Step>, written: usize) {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, mut model) = (open(dir.path()), Model::default());
        let (mut before, mut previous_segment) = (model.clone(), newest_segment(dir.path()));
        for step in &steps {
            (before, previous_segment) = (model.clone(), newest_segment(dir.path()));
            if matches!(step, Step::Restart) {
                store.close().await;
                store = open(dir.path());
            }
            let (done, completion) = oneshot::channel();
            store.write(model.apply(step), WriteCompletion::Channel(done)).await.unwrap();
            completion.await.unwrap().unwrap();
            assert_eq!(read_back(&mut store, model.term).await, model);
        }
        store.close().await;
        let (file, length) = newest_segment(dir.path());
        let least = if file == previous_segment.0 { previous_segment.1 } else { 0 };
        // A disk writes whole sectors.
        let cut = (least + (length - least) * written / 1000).next_multiple_of(512).min(length);
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[cut..].fill(0);
        std::fs::write(&file, bytes).unwrap();
        let mut store = open(dir.path());
        let recovered = read_back(&mut store, model.term).await;
        if cut == length {
            assert_eq!(recovered, model);
        } else {
            // Expect the state before the last step, plus a prefix of that step's entries.
            let is_prefix =
                |of: &Model| recovered.entries == of.entries[..recovered.entries.len().min(of.entries.len())];
            assert!(recovered.entries.len() >= before.entries.len().min(model.entries.len()));
            assert!(is_prefix(&before) || is_prefix(&model) || recovered.purged < model.purged);
        }
        store.write(vec![SegmentFrame::Vote(Vote::new(99, 1))], WriteCompletion::Ignore).await.unwrap();
        store.close().await;
        assert_eq!(open(dir.path()).read_vote().await.unwrap(), Some(Vote::new(99, 1)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20, ..ProptestConfig::default() })]
        #[test]
        fn durable_writes_survive_a_power_failure(steps in steps(), written in 0..=1000_usize) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(run(steps, written));
        }
    }
}
