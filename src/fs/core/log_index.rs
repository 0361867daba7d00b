//! The size of `/log`, and reads at byte offsets in it.
//!
//! The audit trail is compressed and addressed by sequence number, so an index maps offsets to those numbers. It is
//! built at the first request for a size and then only extended. When the trail drops its oldest file, all offsets
//! change: later opens get a shifted copy of the index, and files that are open keep theirs. Redacted lines have
//! other lengths, so the redacted trail has an index of its own.

use super::handles::slice;
use super::server::Extension;
use super::streams::StreamHandle;
use super::table::RequestContext;
use crate::access::privacy::{Clearance, is_node};
use blixard_engine::{AuditLines, AuditView, Engine};
use blixard_engine_state::{AccessTarget, Permission};
use blixard_fs_tree::{Completion, Handle, Lines, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Audit lines fetched at a time.
const PAGE_LINES: usize = 256;
/// The least distance between checkpoints. The index takes 16 bytes for each.
const CHECKPOINT_BYTES: u64 = 256 << 10;

/// The first line of a trail that has lost its start.
pub(super) fn heading(first_seq: u64) -> String {
    if first_seq > 1 { format!("# the trail begins at {first_seq}\n") } else { String::new() }
}

/// The audit trail as one open of `/log` shows it: whole for admins, and redacted alike for all other users.
#[derive(Clone)]
pub(super) struct Trail {
    engine: Engine,
    view: AuditView,
}

impl Trail {
    pub(super) fn of(request: &RequestContext<'_>) -> Trail {
        let view = match request.reader().clearance(None) {
            Clearance::Admin if is_node(request.caller) => AuditView::Whole,
            Clearance::Admin
                if request.state.may(&request.caller.user, AccessTarget::Cluster, Permission::Administer) =>
            {
                AuditView::Whole
            }
            Clearance::Admin => AuditView::Open,
            _ => AuditView::Private,
        };
        Trail { engine: request.server.engine().clone(), view }
    }

    /// At most `max` lines after the entry `seq`.
    pub(super) async fn after(&self, seq: u64, max: usize) -> Result<AuditLines, Refusal> {
        let lines = self.engine.audit_after(seq, max).await?;
        Ok(lines.shown(self.view))
    }
}

/// The start of a line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    offset: u64,
    /// The last entry that the preceding lines cover.
    after: u64,
}

impl Position {
    fn after_line(self, line: &str) -> Position {
        let after = AuditLines::last_seq_of(line).unwrap_or(self.after);
        Position { offset: self.offset + line.len() as u64 + 1, after }
    }

    /// The next lines, with the position after each. Empty at the end of the trail.
    async fn page(self, trail: &Trail) -> Result<Vec<(String, Position)>, Refusal> {
        let AuditLines { first_seq, lines } = trail.after(self.after, PAGE_LINES).await?;
        if first_seq > self.after + 1 {
            return Err(Refusal::again("interrupted: this part of the audit trail has expired; open the file again"));
        }
        let mut position = self;
        let with_position = |line: String| {
            position = position.after_line(&line);
            (line, position)
        };
        let page = lines.into_iter().map(with_position).collect();
        Ok(if position.after > self.after { page } else { Vec::new() })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct LogIndex {
    first_seq: u64,
    /// In order. The first is at the end of the heading.
    checkpoints: Vec<Position>,
    end: Position,
    /// The last entries of the notes about damage that the offsets include.
    damaged: BTreeSet<u64>,
}

impl LogIndex {
    fn new(first_seq: u64) -> LogIndex {
        let start = Position { offset: heading(first_seq).len() as u64, after: first_seq.saturating_sub(1) };
        LogIndex { first_seq, checkpoints: vec![start], end: start, damaged: BTreeSet::new() }
    }

    /// Indexes lines until the entry `seq` is covered. Cancelling it keeps the progress.
    async fn extend(&mut self, trail: &Trail, seq: u64) -> Result<(), Refusal> {
        while self.end.after < seq {
            let page = self.end.page(trail).await?;
            if page.is_empty() {
                break;
            }
            self.damaged.extend(damage_in(&page));
            for (_, position) in page {
                if self.end.after < seq {
                    self.push(position);
                }
            }
        }
        Ok(())
    }

    /// Rebuilds the index if lines of the page were damaged after they were indexed, because a note has another length
    /// than the lines that it replaces. Returns whether it did.
    async fn notice_damage(&mut self, trail: &Trail, page: &[(String, Position)]) -> Result<bool, Refusal> {
        if damage_in(page).all(|seq| seq > self.end.after || self.damaged.contains(&seq)) {
            return Ok(false);
        }
        let mut rebuilt = LogIndex::new(self.first_seq);
        rebuilt.extend(trail, self.end.after).await?;
        rebuilt.damaged.extend(damage_in(page));
        *self = rebuilt;
        Ok(true)
    }

    fn push(&mut self, position: Position) {
        self.end = position;
        if self.checkpoints.last().is_none_or(|last| position.offset >= last.offset + CHECKPOINT_BYTES) {
            self.checkpoints.push(position);
        }
    }

    /// Continues with the checkpoints of an index that starts earlier, if this one ends at one of them.
    fn adopt(&mut self, older: &LogIndex) {
        let mut shared =
            older.checkpoints.iter().skip_while(|checkpoint| checkpoint.after != self.end.after).peekable();
        let Some((old, new)) = shared.peek().map(|joint| (joint.offset, self.end.offset)) else { return };
        let shifted: Vec<Position> = shared.map(|at| Position { offset: at.offset - old + new, ..*at }).collect();
        shifted.into_iter().for_each(|position| self.push(position));
        self.damaged.extend(&older.damaged);
    }

    fn checkpoint_before(&self, offset: u64) -> Position {
        let later = self.checkpoints.partition_point(|checkpoint| checkpoint.offset <= offset);
        self.checkpoints.get(later.saturating_sub(1)).copied().unwrap_or_default()
    }
}

fn damage_in(page: &[(String, Position)]) -> impl Iterator<Item = u64> {
    page.iter().filter(|(line, _)| AuditLines::is_damage_note(line)).map(|(_, position)| position.after)
}

type SharedIndex = Arc<Mutex<LogIndex>>;

/// The indexes for new opens.
#[derive(Default)]
pub(crate) struct LogIndexCache {
    whole: Mutex<Option<SharedIndex>>,
    open: Mutex<Option<SharedIndex>>,
    private: Mutex<Option<SharedIndex>>,
}

impl Extension for LogIndexCache {}

impl LogIndexCache {
    async fn current(&self, trail: &Trail) -> Result<SharedIndex, Refusal> {
        let slot = match trail.view {
            AuditView::Whole => &self.whole,
            AuditView::Open => &self.open,
            AuditView::Private => &self.private,
        };
        let mut cached = slot.lock().await;
        let mut index = LogIndex::new(trail.after(0, 1).await?.first_seq);
        if let Some(shared) = &*cached {
            let older = shared.lock().await;
            if older.first_seq == index.first_seq {
                return Ok(shared.clone());
            }
            if let Some(joint) = older.checkpoints.iter().find(|checkpoint| checkpoint.after >= index.first_seq) {
                index.extend(trail, joint.after).await?;
                index.adopt(&older);
            }
        }
        Ok(cached.insert(Arc::new(Mutex::new(index))).clone())
    }
}

/// Adds sizes and offsets to an open `/log`.
pub(super) fn with_offsets(request: &RequestContext<'_>, stream: StreamHandle) -> Result<Arc<dyn Handle>, Refusal> {
    let (trail, cache) = (Trail::of(request), request.server.extension()?);
    let reader = LogReader { trail, cache, index: None, size: 0, last: Position::default() };
    Ok(Arc::new(LogHandle { stream, reader: Arc::new(Mutex::new(reader)) }))
}

struct LogHandle {
    stream: StreamHandle,
    reader: Arc<Mutex<LogReader>>,
}

struct LogReader {
    trail: Trail,
    cache: Arc<LogIndexCache>,
    index: Option<SharedIndex>,
    /// The last reported size. Reads end there, so that they end on a busy cluster too.
    size: u64,
    /// Where the last read stopped, so that the next need not start at a checkpoint.
    last: Position,
}

impl LogReader {
    async fn measure(&mut self) -> Result<SharedIndex, Refusal> {
        let trail = &self.trail;
        let shared = match &self.index {
            Some(shared) => shared.clone(),
            None => self.cache.current(trail).await?,
        };
        let mut index = shared.lock().await;
        index.extend(trail, trail.engine.state().seq()).await?;
        self.size = index.end.offset;
        Ok(self.index.insert(shared.clone()).clone())
    }

    async fn read_at(&mut self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let shared = match self.index.clone() {
            Some(shared) => shared,
            None => self.measure().await?,
        };
        let (first_seq, checkpoint) = {
            let index = shared.lock().await;
            (index.first_seq, index.checkpoint_before(offset))
        };
        if offset < checkpoint.offset {
            return Ok(slice(&heading(first_seq).into(), offset, count));
        }
        if self.last.offset <= checkpoint.offset || self.last.offset > offset {
            self.last = checkpoint;
        }
        while offset < self.size && count > 0 {
            let page = self.last.page(&self.trail).await?;
            if page.is_empty() {
                break;
            }
            let mut index = shared.lock().await;
            if index.notice_damage(&self.trail, &page).await? {
                self.size = index.end.offset;
            }
            drop(index);
            let end = offset.saturating_add(count as u64).min(self.size);
            let text = self.overlap(page, offset, end);
            if !text.is_empty() {
                return Ok(text.into());
            }
        }
        Ok(Bytes::new())
    }

    /// The bytes of a page that lie between two offsets. Advances past the lines that end by then.
    fn overlap(&mut self, page: Vec<(String, Position)>, from: u64, to: u64) -> Vec<u8> {
        let mut text = Vec::new();
        for (line, next) in page {
            let skipped = usize::try_from(from.saturating_sub(self.last.offset)).unwrap_or(usize::MAX);
            let wanted = usize::try_from(to.saturating_sub(self.last.offset)).unwrap_or(usize::MAX);
            text.extend(line.bytes().chain([b'\n']).take(wanted).skip(skipped));
            if next.offset > to {
                break;
            }
            self.last = next;
        }
        text
    }
}

impl Handle for LogHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let at = match StreamRequest::decode(offset) {
            StreamRequest::Next => return self.stream.read(offset, count),
            StreamRequest::At(offset) => Some(offset),
            StreamRequest::Size | StreamRequest::SizeEstimate => None,
        };
        let reader = self.reader.clone();
        Completion::Later(Box::pin(async move {
            let mut reader = reader.lock().await;
            match at {
                Some(offset) => reader.read_at(offset, count).await,
                None => reader.measure().await.map(|_| StreamRequest::size_reply(reader.size)),
            }
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.stream.write(offset, data)
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        self.stream.rehearse(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index_of(first_seq: u64, last_seq: u64) -> LogIndex {
        let mut index = LogIndex::new(first_seq);
        for seq in first_seq..=last_seq {
            index.push(index.end.after_line(&format!("{seq} {}", "x".repeat(1000))));
        }
        index
    }

    #[test]
    fn an_adopted_index_has_the_offsets_of_one_that_was_built_from_the_start() {
        let older = index_of(1, 2000);
        let joint = older.checkpoints.iter().find(|checkpoint| checkpoint.after >= 700).unwrap();
        let mut index = index_of(700, joint.after);
        index.adopt(&older);
        assert_eq!(index.end.after, older.checkpoints.last().unwrap().after);
        for checkpoint in index.checkpoints.iter().chain([&index.end]) {
            assert_eq!(*checkpoint, index_of(700, checkpoint.after).end);
        }
    }
}
