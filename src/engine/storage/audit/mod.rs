//! The audit trail: every applied entry, accepted or refused, as a line. It outlives the log's records, which a snapshot makes
//! superfluous.
//!
//! Written beside the applier, not by it: lines go through a bounded channel to a scribe that writes what has gathered. They are made where
//! the entries were applied, which go at once: a thousand small pieces of memory that lie about for some milliseconds, and are given back by another
//! thread, cost more than the lines. The trail goes on after a restart without gaps or repetitions, since no snapshot is stored before the trail has
//! what is in it.

mod files;
mod line;

use super::replica::AppliedRecord;
use crate::engine::state::Command;
use crate::util::blocking;
use files::SegmentWriter;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Batches of lines, as the applier makes them, that may wait to be written. When the disk is slower than that, the applier waits: a trail
/// with holes would be none. One writer's are of one line each: room for the second that a busy disk may take.
const QUEUED_BATCHES_MAX: usize = 512;
/// So many are written at once.
const BATCH_MAX: usize = 32;
/// The pause after that, in which more gather: a thread that is woken for each commit takes more of the processor than what it writes.
const WRITE_LINGER: Duration = Duration::from_millis(5);
/// Room for nearly every line, in bytes.
const LINE_BYTES_TYPICAL: usize = 384;
/// Lines kept in memory where there is no folder: with a memory log, in tests and the simulator.
const MEMORY_LINES_MAX: usize = 10_000;

/// A piece of the trail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditLines {
    /// The number of the first entry that the trail still has.
    pub first_seq: u64,
    /// Each begins with the entry's number, but notes, which say for which entries there are none; no newline.
    pub lines: Vec<String>,
}

impl AuditLines {
    /// The last entry of which a line tells.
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
    /// The log has lost what comes after this entry.
    Rewind(u64),
    /// Answer when all before it is on the disk.
    Sync(oneshot::Sender<()>),
}

/// The applier's end.
#[derive(Debug, Clone)]
pub(crate) struct AuditRecorder {
    messages: mpsc::Sender<AuditMessage>,
    /// What the trail had when it was opened: what is replayed up to there is in it.
    written_at_open: u64,
}

/// The readers' end.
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

/// The writer's part.
pub(crate) struct AuditWriter {
    messages: mpsc::Receiver<AuditMessage>,
    store: Arc<AuditStore>,
    writer: Option<SegmentWriter>,
    written: watch::Sender<u64>,
}

/// Opens the trail in a folder, or in memory.
pub(crate) fn open(dir: Option<&Path>) -> std::io::Result<(AuditRecorder, AuditReader, AuditWriter)> {
    let writer = dir.map(|dir| SegmentWriter::open(dir, files::FILE_BYTES_MAX)).transpose()?;
    let already_written = writer.as_ref().map_or(0, SegmentWriter::newest);
    let store = Arc::new(match dir {
        Some(dir) => AuditStore::Dir(dir.to_owned(), files::ReadCursor::default()),
        None => AuditStore::Memory(Mutex::default()),
    });
    let (sender, messages) = mpsc::channel(QUEUED_BATCHES_MAX);
    let (written_sender, written) = watch::channel(already_written);
    let trail = AuditReader { store: store.clone(), written };
    Ok((
        AuditRecorder { messages: sender, written_at_open: already_written },
        trail,
        AuditWriter { messages, store, writer, written: written_sender },
    ))
}

impl AuditRecorder {
    /// Hands lines to the scribe; waits only if the disk is far behind.
    pub(crate) async fn record(&self, lines: Option<AuditBatch>) -> Result<(), String> {
        match lines {
            Some(lines) => {
                self.messages.send(AuditMessage::Lines(lines)).await.map_err(|_ended| WRITER_STOPPED.to_owned())
            }
            None => Ok(()),
        }
    }

    /// Of those that the trail has not yet; None: it has all.
    pub(crate) fn format_steps(&self, steps: &[AppliedRecord]) -> Option<AuditBatch> {
        let already_written = steps.iter().take_while(|step| step.seq <= self.written_at_open).count();
        let new = steps.get(already_written..).unwrap_or_default();
        let (first, last) = (new.first()?.seq, new.last()?.seq);
        let mut text = String::with_capacity(new.len() * LINE_BYTES_TYPICAL);
        for step in new.iter().filter(|step| !is_renewal(step)) {
            line::add(&mut text, step);
            text.push('\n');
        }
        Some(AuditBatch { first, last, text })
    }

    /// The log ends at `seq`: what the trail has beyond was lost by the log, and is put aside.
    pub(crate) async fn rewind_to(&mut self, seq: u64) -> Result<(), String> {
        if self.written_at_open <= seq {
            return Ok(());
        }
        self.written_at_open = seq;
        self.messages.send(AuditMessage::Rewind(seq)).await.map_err(|_ended| WRITER_STOPPED.to_owned())
    }

    /// Returns when everything recorded before is on the disk.
    pub(crate) async fn sync(&self) -> Result<(), String> {
        let (done, synced) = oneshot::channel();
        self.messages.send(AuditMessage::Sync(done)).await.map_err(|_ended| WRITER_STOPPED.to_owned())?;
        synced.await.map_err(|_ended| WRITER_STOPPED.to_owned())
    }
}

const WRITER_STOPPED: &str = "the audit trail can't be written any more";

/// A lease that was renewed: tens of thousands a day that say nothing but that all is well.
fn is_renewal(step: &AppliedRecord) -> bool {
    let renewal = |command: &Command| matches!(command, Command::LeaseRenew { .. });
    step.outcome.is_ok() && step.entry.commands.iter().all(renewal)
}

impl AuditWriter {
    /// Writes until there is no recorder left; the future gives how it ended. Files are written on a thread of its own: it lasts as long as
    /// the engine, and the runtime's pool is for what ends. Memory keeps nobody waiting.
    ///
    /// # Errors
    /// There is no thread.
    pub(crate) fn start(self) -> std::io::Result<BoxFuture<'static, Result<(), String>>> {
        if self.writer.is_none() {
            return Ok(Box::pin(self.run_in_memory()));
        }
        let (result_sender, written) = oneshot::channel();
        std::thread::Builder::new().name("audit".to_owned()).spawn(move || result_sender.send(self.run()))?;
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
                    // Comes before anything else: there are no lines to write yet.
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

    /// Adds lines to those that are to be written, and says so if some are missing before them.
    fn add(&self, lines: &mut String, newest: &mut u64, new: &AuditBatch) {
        match &*self.store {
            AuditStore::Dir(..) => {
                if new.first > *newest + 1 {
                    let _infallible = writeln!(lines, "{}{} to {}", line::MISSING_PREFIX, *newest + 1, new.first - 1);
                }
                lines.push_str(&new.text);
            }
            AuditStore::Memory(buffer) => {
                let mut buffer = buffer.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Up to `max` lines after `seq`, once the trail has the entry `applied`.
    pub(crate) async fn read_after(&self, seq: u64, max: usize, applied: u64) -> Result<AuditLines, String> {
        let mut written = self.written.clone();
        written.wait_for(|newest| *newest >= applied).await.map_err(|_ended| WRITER_STOPPED.to_owned())?;
        let store = self.store.clone();
        let read = move || match &*store {
            AuditStore::Dir(dir, cursor) => {
                files::read_after(dir, cursor, seq, max).map(|(first_seq, lines)| AuditLines { first_seq, lines })
            }
            AuditStore::Memory(buffer) => {
                let buffer = buffer.lock().unwrap_or_else(PoisonError::into_inner);
                let first_seq = buffer.front().map_or(1, |(first, _)| *first);
                let lines = buffer.iter().filter(|(number, _)| *number > seq).take(max);
                Ok(AuditLines { first_seq, lines: lines.map(|(_, line)| line.clone()).collect() })
            }
        };
        blocking::run(read).await?.map_err(|error| error.to_string())
    }
}
