//! The audit trail: every applied entry, accepted or refused, as a line. It outlives the log's records, which a snapshot makes
//! superfluous.
//!
//! Written beside the applier, not by it: lines go through a bounded channel to a scribe that writes what has gathered. They are made where
//! the entries were applied, which go at once: a thousand small pieces of memory that lie about for some milliseconds, and are given back by another
//! thread, cost more than the lines. The trail goes on after a restart without gaps or repetitions, since no snapshot is stored before the trail has
//! what is in it.

mod files;
mod line;

use super::replica::Step;
use crate::engine::state::Command;
use crate::util::blocking;
use files::Writer;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Batches of lines, as the applier makes them, that may wait to be written. When the disk is slower than that, the applier waits: a trail
/// with holes would be none. One writer's are of one line each: room for the second that a busy disk may take.
const WAITING_MAX: usize = 512;
/// So many are written at once.
const BATCH_MAX: usize = 32;
/// The pause after that, in which more gather: a thread that is woken for each commit takes more of the processor than what it writes.
const GATHERS_FOR: Duration = Duration::from_millis(5);
/// Room for nearly every line, in bytes.
const LINE_USUAL: usize = 384;
/// Lines kept in memory where there is no folder: with a memory log, in tests and the simulator.
const KEPT_MAX: usize = 10_000;

/// A piece of the trail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditLines {
    /// The number of the first entry that the trail still has.
    pub begins: u64,
    /// Each begins with the entry's number, but notes, which say for which entries there are none; no newline.
    pub lines: Vec<String>,
}

impl AuditLines {
    /// The last entry of which a line tells.
    pub fn upto(line: &str) -> Option<u64> {
        line::upto(line)
    }
}

/// The lines of consecutive entries, each with its newline. Not every entry has one.
#[derive(Debug)]
pub(crate) struct Lines {
    first: u64,
    last: u64,
    text: String,
}

enum Message {
    Lines(Lines),
    /// The log has lost what comes after this entry.
    Rewind(u64),
    /// Answer when all before it is on the disk.
    Sync(oneshot::Sender<()>),
}

/// The applier's end.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    messages: mpsc::Sender<Message>,
    /// What the trail had when it was opened: what is replayed up to there is in it.
    had: u64,
}

/// The readers' end.
#[derive(Debug, Clone)]
pub(crate) struct Trail {
    store: Arc<Store>,
    written: watch::Receiver<u64>,
}

#[derive(Debug)]
enum Store {
    Folder(PathBuf, files::LeftOff),
    Memory(Mutex<VecDeque<(u64, String)>>),
}

/// The writer's part.
pub(crate) struct Scribe {
    messages: mpsc::Receiver<Message>,
    store: Arc<Store>,
    writer: Option<Writer>,
    written: watch::Sender<u64>,
}

/// Opens the trail in a folder, or in memory.
pub(crate) fn open(folder: Option<&Path>) -> std::io::Result<(Recorder, Trail, Scribe)> {
    let writer = folder.map(|folder| Writer::open(folder, files::FILE_BYTES_MAX)).transpose()?;
    let had = writer.as_ref().map_or(0, Writer::newest);
    let store = Arc::new(match folder {
        Some(folder) => Store::Folder(folder.to_owned(), files::LeftOff::default()),
        None => Store::Memory(Mutex::default()),
    });
    let (sender, messages) = mpsc::channel(WAITING_MAX);
    let (written_sender, written) = watch::channel(had);
    let trail = Trail { store: store.clone(), written };
    Ok((Recorder { messages: sender, had }, trail, Scribe { messages, store, writer, written: written_sender }))
}

impl Recorder {
    /// Hands lines to the scribe; waits only if the disk is far behind.
    pub(crate) async fn record(&self, lines: Option<Lines>) -> Result<(), String> {
        match lines {
            Some(lines) => self.messages.send(Message::Lines(lines)).await.map_err(|_ended| ENDED.to_owned()),
            None => Ok(()),
        }
    }

    /// Of those that the trail has not yet; None: it has all.
    pub(crate) fn lines(&self, steps: &[Step]) -> Option<Lines> {
        let had = steps.iter().take_while(|step| step.seq <= self.had).count();
        let new = steps.get(had..).unwrap_or_default();
        let (first, last) = (new.first()?.seq, new.last()?.seq);
        let mut text = String::with_capacity(new.len() * LINE_USUAL);
        for step in new.iter().filter(|step| !is_renewal(step)) {
            line::add(&mut text, step);
            text.push('\n');
        }
        Some(Lines { first, last, text })
    }

    /// The log ends at `seq`: what the trail has beyond was lost by the log, and is put aside.
    pub(crate) async fn begin_at(&mut self, seq: u64) -> Result<(), String> {
        if self.had <= seq {
            return Ok(());
        }
        self.had = seq;
        self.messages.send(Message::Rewind(seq)).await.map_err(|_ended| ENDED.to_owned())
    }

    /// Returns when everything recorded before is on the disk.
    pub(crate) async fn sync(&self) -> Result<(), String> {
        let (done, synced) = oneshot::channel();
        self.messages.send(Message::Sync(done)).await.map_err(|_ended| ENDED.to_owned())?;
        synced.await.map_err(|_ended| ENDED.to_owned())
    }
}

const ENDED: &str = "the audit trail can't be written any more";

/// A lease that was renewed: tens of thousands a day that say nothing but that all is well.
fn is_renewal(step: &Step) -> bool {
    let renewal = |command: &Command| matches!(command, Command::LeaseRenew { .. });
    step.outcome.is_ok() && step.entry.commands.iter().all(renewal)
}

impl Scribe {
    /// Writes until there is no recorder left; the future gives how it ended. Files are written on a thread of its own: it lasts as long as
    /// the engine, and the runtime's pool is for what ends. Memory keeps nobody waiting.
    ///
    /// # Errors
    /// There is no thread.
    pub(crate) fn start(self) -> std::io::Result<BoxFuture<'static, Result<(), String>>> {
        if self.writer.is_none() {
            return Ok(Box::pin(self.run_here()));
        }
        let (told, written) = oneshot::channel();
        std::thread::Builder::new().name("audit".to_owned()).spawn(move || told.send(self.run()))?;
        Ok(Box::pin(async { written.await.map_err(|_panicked| "its thread has panicked".to_owned())? }))
    }

    async fn run_here(mut self) -> Result<(), String> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        while self.messages.recv_many(&mut batch, BATCH_MAX).await > 0 {
            self.write(&mut batch).map_err(|error| format!("{ENDED}: {error}"))?;
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), String> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        while self.messages.blocking_recv_many(&mut batch, BATCH_MAX) > 0 {
            self.write(&mut batch).map_err(|error| format!("{ENDED}: {error}"))?;
            if self.messages.len() < BATCH_MAX {
                std::thread::sleep(GATHERS_FOR);
            }
        }
        Ok(())
    }

    fn write(&mut self, batch: &mut Vec<Message>) -> std::io::Result<()> {
        let mut lines = String::new();
        let mut newest = *self.written.borrow();
        let mut waiting = Vec::new();
        for message in batch.drain(..) {
            match message {
                Message::Lines(new) => self.add(&mut lines, &mut newest, &new),
                Message::Rewind(upto) => {
                    // Comes before anything else: there are no lines to write yet.
                    if let Some(writer) = &mut self.writer {
                        writer.rewind(upto)?;
                    }
                    newest = upto;
                }
                Message::Sync(done) => waiting.push(done),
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
    fn add(&self, lines: &mut String, newest: &mut u64, new: &Lines) {
        match &*self.store {
            Store::Folder(..) => {
                if new.first > *newest + 1 {
                    let _infallible = writeln!(lines, "{}{} to {}", line::MISSING, *newest + 1, new.first - 1);
                }
                lines.push_str(&new.text);
            }
            Store::Memory(kept) => {
                let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
                kept.extend(new.text.lines().filter_map(|line| Some((line::seq(line)?, line.to_owned()))));
                let too_many = kept.len().saturating_sub(KEPT_MAX);
                kept.drain(..too_many);
            }
        }
        *newest = new.last;
    }
}

impl Trail {
    /// The first of these consecutive entries for which the trail has recorded another result. Lines that are missing
    /// or unreadable prove nothing, and are skipped.
    pub(crate) async fn first_contradiction(&self, steps: &[Step]) -> Option<u64> {
        let first = steps.first()?.seq;
        let recorded = self.after(first - 1, steps.len(), 0).await.ok()?;
        recorded.lines.iter().find_map(|line| {
            let step = steps.get(usize::try_from(line::seq(line)?.checked_sub(first)?).ok()?)?;
            line::has_other_result(line, step).then_some(step.seq)
        })
    }

    /// Up to `max` lines after `seq`, once the trail has the entry `applied`.
    pub(crate) async fn after(&self, seq: u64, max: usize, applied: u64) -> Result<AuditLines, String> {
        let mut written = self.written.clone();
        written.wait_for(|newest| *newest >= applied).await.map_err(|_ended| ENDED.to_owned())?;
        let store = self.store.clone();
        let read = move || match &*store {
            Store::Folder(folder, left_off) => {
                files::read_after(folder, left_off, seq, max).map(|(begins, lines)| AuditLines { begins, lines })
            }
            Store::Memory(kept) => {
                let kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
                let begins = kept.front().map_or(1, |(first, _)| *first);
                let lines = kept.iter().filter(|(number, _)| *number > seq).take(max);
                Ok(AuditLines { begins, lines: lines.map(|(_, line)| line.clone()).collect() })
            }
        };
        blocking::run(read).await?.map_err(|error| error.to_string())
    }
}
