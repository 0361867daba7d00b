//! The audit trail: one line for every applied entry, accepted or rejected. It outlives the log's records, which are
//! compacted after a snapshot.
//!
//! The applier formats the lines and sends them through a bounded channel to a writer, which batches them. Formatting
//! happens in the applier so that the entries can be freed at once: keeping thousands of small allocations for
//! milliseconds and freeing them on another thread costs more than formatting.
//!
//! The trail continues after a restart without gaps or duplicates, because a snapshot is stored only after the trail
//! has all its entries.

mod checksums;
mod files;
mod line;
mod redact;

pub use redact::AuditView;

use super::replica::AppliedRecord;
use blixard_engine_state::{Command, HookVerb, VmReport};
use blixard_util::blocking;
use blixard_util::task::TaskKind;
use files::SegmentWriter;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

static WRITER: TaskKind = TaskKind::new("audit");

/// The most batches of lines queued for writing. If the disk is slower, the applier waits, because the trail must have
/// no gaps. With a single client each batch is one line, so this covers a disk stall of about a second.
const QUEUED_BATCHES_MAX: usize = 512;
/// The most queued batches per write.
const BATCH_MAX: usize = 32;
/// The pause after a write, to let batches accumulate. Waking the thread for every commit costs more CPU than the
/// writing.
const WRITE_LINGER: Duration = Duration::from_millis(5);
/// The buffer space reserved per line. Nearly all lines fit.
const LINE_BYTES_TYPICAL: usize = 384;
/// The most lines kept when there is no directory: with a memory log, in tests and in the simulator.
const MEMORY_LINES_MAX: usize = 10_000;

/// A page of the audit trail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditLines {
    /// The number of the first entry that the trail still has.
    pub first_seq: u64,
    /// Lines without their newlines. Each starts with its entry's number, except for notes about missing or
    /// damaged lines.
    pub lines: Vec<String>,
}

impl AuditLines {
    /// The same page as a reader sees it.
    #[must_use]
    pub fn shown(self, view: AuditView) -> AuditLines {
        AuditLines { first_seq: self.first_seq, lines: self.lines.iter().map(|line| view.show(line)).collect() }
    }

    /// Whether this is a note in place of damaged lines.
    pub fn is_damage_note(line: &str) -> bool {
        line.starts_with(redact::DAMAGED_PREFIX)
    }

    /// The last entry that a line or note covers.
    pub fn last_seq_of(line: &str) -> Option<u64> {
        line::last_covered_seq(line)
    }
}

/// The lines of consecutive entries, each with its newline. Not every entry has one.
#[derive(Debug)]
pub(crate) struct AuditBatch {
    first: u64,
    last: u64,
    text: String,
}

enum AuditMessage {
    Lines(AuditBatch),
    /// Move the lines after this entry aside.
    Rewind(u64),
    /// Reply once all earlier lines are durable.
    Sync(oneshot::Sender<()>),
}

/// The applier's handle to the trail.
#[derive(Debug, Clone)]
pub(crate) struct AuditRecorder {
    messages: mpsc::Sender<AuditMessage>,
    /// The trail's last entry when it was opened. Replayed entries up to this one are already in it.
    written_at_open: u64,
    /// The entries after which the newest file was damaged when it was opened.
    damaged_after: Arc<[u64]>,
}

/// The readers' handle to the trail.
#[derive(Debug, Clone)]
pub(crate) struct AuditReader {
    store: Arc<AuditStore>,
    written: watch::Receiver<u64>,
}

#[derive(Debug)]
enum AuditStore {
    Dir(PathBuf, files::ReadCursor),
    Memory(Mutex<VecDeque<(u64, String)>>),
}

/// The task that writes the trail.
pub(crate) struct AuditWriter {
    messages: mpsc::Receiver<AuditMessage>,
    store: Arc<AuditStore>,
    writer: Option<SegmentWriter>,
    written: watch::Sender<u64>,
}

/// Opens the trail in a directory, or in memory.
pub(crate) fn open(dir: Option<&Path>) -> std::io::Result<(AuditRecorder, AuditReader, AuditWriter)> {
    let writer = dir.map(|dir| SegmentWriter::open(dir, files::FILE_BYTES_MAX)).transpose()?;
    let already_written = writer.as_ref().map_or(0, SegmentWriter::newest);
    let damaged_after = writer.as_ref().map(SegmentWriter::damaged_after).unwrap_or_default().into();
    let store = Arc::new(match dir {
        Some(dir) => AuditStore::Dir(dir.to_owned(), files::ReadCursor::default()),
        None => AuditStore::Memory(Mutex::default()),
    });
    let (sender, messages) = mpsc::channel(QUEUED_BATCHES_MAX);
    let (written_sender, written) = watch::channel(already_written);
    let trail = AuditReader { store: store.clone(), written };
    Ok((
        AuditRecorder { messages: sender, written_at_open: already_written, damaged_after },
        trail,
        AuditWriter { messages, store, writer, written: written_sender },
    ))
}

impl AuditRecorder {
    /// Queues lines for writing. Waits only if the disk is far behind.
    pub(crate) async fn record(&self, lines: Option<AuditBatch>) -> Result<(), String> {
        match lines {
            Some(lines) => {
                self.messages.send(AuditMessage::Lines(lines)).await.map_err(|_ended| WRITER_STOPPED.to_owned())
            }
            None => Ok(()),
        }
    }

    /// Formats the steps that are not in the trail yet. Returns `None` if there are none.
    pub(crate) fn format_steps(&self, steps: &[AppliedRecord]) -> Option<AuditBatch> {
        let already_written = steps.iter().take_while(|step| step.seq <= self.written_at_open).count();
        let new = steps.get(already_written..).unwrap_or_default();
        let (first, last) = (new.first()?.seq, new.last()?.seq);
        let mut text = String::with_capacity(new.len() * LINE_BYTES_TYPICAL);
        for step in new.iter().filter(|step| !is_routine(step)) {
            line::add(&mut text, step);
            text.push('\n');
        }
        Some(AuditBatch { first, last, text })
    }

    /// Aligns the trail with a log that ends at `seq`. Later lines describe entries that the log has lost, and are
    /// moved aside.
    pub(crate) async fn rewind_to(&mut self, seq: u64) -> Result<(), String> {
        if self.written_at_open <= seq {
            return Ok(());
        }
        self.rewind(seq).await
    }

    /// Has a replay that starts after `seq` rewrite the damaged lines that it passes. Those may not have been synced,
    /// so a power failure can leave holes in them.
    pub(crate) async fn rewrite_damage_after(&mut self, seq: u64) -> Result<(), String> {
        match self.damaged_after.iter().copied().find(|after| *after >= seq) {
            Some(after) => self.rewind(after).await,
            None => Ok(()),
        }
    }

    async fn rewind(&mut self, seq: u64) -> Result<(), String> {
        self.written_at_open = seq;
        self.messages.send(AuditMessage::Rewind(seq)).await.map_err(|_ended| WRITER_STOPPED.to_owned())?;
        self.sync().await
    }

    /// Waits until all lines recorded so far are durable.
    pub(crate) async fn sync(&self) -> Result<(), String> {
        let (done, synced) = oneshot::channel();
        self.messages.send(AuditMessage::Sync(done)).await.map_err(|_ended| WRITER_STOPPED.to_owned())?;
        synced.await.map_err(|_ended| WRITER_STOPPED.to_owned())
    }
}

const WRITER_STOPPED: &str = "the audit trail can no longer be written";

/// Is this a successful lease renewal, move of a hook's cursor, or report of a VM's use? There are tens of thousands a
/// day, and they are not audited.
fn is_routine(step: &AppliedRecord) -> bool {
    let routine = |command: &Command| {
        matches!(
            command,
            Command::LeaseRenew { .. }
                | Command::Hook { verb: HookVerb::Delivered { .. }, .. }
                | Command::VmReport { report: VmReport::KeptAwake { .. }, .. }
        )
    };
    step.outcome.is_ok() && step.entry.commands.iter().all(routine)
}

impl AuditWriter {
    /// Writes until the last recorder is dropped, and returns a future of the result.
    ///
    /// Files are written on a dedicated thread, because it lives as long as the engine and the blocking pool is for
    /// finite work. The memory store never blocks, so it runs as a task. Fails if the thread cannot be spawned.
    pub(crate) fn start(self) -> std::io::Result<BoxFuture<'static, Result<(), String>>> {
        if self.writer.is_none() {
            return Ok(Box::pin(self.run_in_memory()));
        }
        let (result_sender, written) = oneshot::channel();
        WRITER.thread(move || result_sender.send(self.run()))?;
        Ok(Box::pin(async { written.await.map_err(|_panicked| "its thread has panicked".to_owned())? }))
    }

    async fn run_in_memory(mut self) -> Result<(), String> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        while self.messages.recv_many(&mut batch, BATCH_MAX).await > 0 {
            self.write(&mut batch).map_err(|error| format!("{WRITER_STOPPED}: {error}"))?;
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), String> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        while self.messages.blocking_recv_many(&mut batch, BATCH_MAX) > 0 {
            self.write(&mut batch).map_err(|error| format!("{WRITER_STOPPED}: {error}"))?;
            if self.messages.len() < BATCH_MAX {
                std::thread::sleep(WRITE_LINGER);
            }
        }
        Ok(())
    }

    fn write(&mut self, batch: &mut Vec<AuditMessage>) -> std::io::Result<()> {
        let mut lines = String::new();
        let mut newest = *self.written.borrow();
        let mut waiting = Vec::new();
        for message in batch.drain(..) {
            match message {
                AuditMessage::Lines(new) => self.add(&mut lines, &mut newest, &new),
                AuditMessage::Rewind(upto) => {
                    // A rewind precedes all lines, so no lines are buffered yet.
                    if let Some(writer) = &mut self.writer {
                        writer.rewind(upto)?;
                    }
                    newest = upto;
                }
                AuditMessage::Sync(done) => waiting.push(done),
            }
        }
        if let Some(writer) = &mut self.writer {
            writer.append(&lines, newest)?;
            if !waiting.is_empty() {
                writer.sync()?;
            }
        }
        self.written.send_replace(newest);
        for done in waiting {
            let _gone = done.send(());
        }
        Ok(())
    }

    /// Buffers lines for writing, preceded by a note if there is a gap before them.
    fn add(&self, lines: &mut String, newest: &mut u64, new: &AuditBatch) {
        match &*self.store {
            AuditStore::Dir(..) => {
                if new.first > *newest + 1 {
                    let _infallible = writeln!(lines, "{}{} to {}", line::MISSING_PREFIX, *newest + 1, new.first - 1);
                }
                lines.push_str(&new.text);
            }
            AuditStore::Memory(buffer) => {
                let mut buffer = buffer.lock();
                buffer.extend(new.text.lines().filter_map(|line| Some((line::seq(line)?, line.to_owned()))));
                let too_many = buffer.len().saturating_sub(MEMORY_LINES_MAX);
                buffer.drain(..too_many);
            }
        }
        *newest = new.last;
    }
}

impl AuditReader {
    /// The first of these consecutive entries for which the trail has recorded another result. Lines that are missing
    /// or unreadable prove nothing, and are skipped.
    pub(crate) async fn first_contradiction(&self, steps: &[AppliedRecord]) -> Option<u64> {
        let first = steps.first()?.seq;
        let recorded = self.read_after(first - 1, steps.len(), 0).await.ok()?;
        recorded.lines.iter().find_map(|line| {
            let step = steps.get(usize::try_from(line::seq(line)?.checked_sub(first)?).ok()?)?;
            line::has_other_result(line, step).then_some(step.seq)
        })
    }

    /// Reads up to `max` lines after `seq`, once the trail includes the entry `applied`.
    pub(crate) async fn read_after(&self, seq: u64, max: usize, applied: u64) -> Result<AuditLines, String> {
        let mut written = self.written.clone();
        written.wait_for(|newest| *newest >= applied).await.map_err(|_ended| WRITER_STOPPED.to_owned())?;
        let store = self.store.clone();
        let read = move || match &*store {
            AuditStore::Dir(dir, cursor) => {
                files::read_after(dir, cursor, seq, max).map(|(first_seq, lines)| AuditLines { first_seq, lines })
            }
            AuditStore::Memory(buffer) => {
                let buffer = buffer.lock();
                let first_seq = buffer.front().map_or(1, |(first, _)| *first);
                let lines = buffer.iter().filter(|(number, _)| *number > seq).take(max);
                Ok(AuditLines { first_seq, lines: lines.map(|(_, line)| line.clone()).collect() })
            }
        };
        blocking::run(read).await?.map_err(|error| error.to_string())
    }
}
