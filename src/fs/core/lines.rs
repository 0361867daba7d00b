//! Line buffering for files of lines, such as `ctl` and `new`: a file gets only whole lines, however its writer cuts
//! them.
//!
//! A line ends at its newline, or at a read, an fsync or a close. Frontends send the last two as a write at
//! [`END_LINE_OFFSET`]. A file that is merely dropped has lost its writer, so its unfinished line stays undone.
//!
//! The writes since the last such end are either independent requests or a *sweep*: one text in several writes. A sweep
//! starts with a write that ends within a line, or that gives a clone file a list of objects. Its writes take turns,
//! its lines are numbered throughout, and a refusal is repeated for all its later writes. Otherwise the rest of a
//! refused line would pass for a line, and a program that checks only its last write would succeed with a part.

use super::clone_file::CloneHandle;
use super::handles::OpenContext;
use super::permissions::recheck_write;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{Completion, END_LINE_OFFSET, Handle, Lines};
use blixard_text::attrs::{self, TEXT_BYTES_MAX};
use blixard_text::lines::{Batch, LineBuffer};
use blixard_text::{Code, Refusal, message};
use bytes::Bytes;
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::coop::unconstrained;

/// The block size of dd(1). No usual program cuts its output into smaller buffers.
const BUFFER_BYTES_MIN: usize = 512;

/// So little text fits into one entry of the log, however short its lines are.
const SMALL_BATCH_BYTES: usize = 2048;

/// What the lines of an open file are for.
pub(super) enum Purpose {
    Requests,
    /// Requests whose refusals are replies too.
    Calls,
    /// New objects, whose numbers the writer can read.
    Creation(Arc<CloneHandle>),
    /// New objects, through a write-only open. That can be no dialogue, so all its writes are a sweep.
    BulkCreation(Arc<CloneHandle>),
}

pub(super) struct LineFile {
    target: Arc<Target>,
    writer: Arc<Mutex<Writer>>,
}

/// The file that gets the lines.
struct Target {
    file: Arc<dyn Handle>,
    open: OpenContext,
    purpose: Purpose,
    /// Data may be missing since the last turn.
    is_aborted: AtomicBool,
}

/// The writes since the last read, fsync or close.
#[derive(Default)]
struct Writer {
    buffer: LineBuffer,
    is_sweep: bool,
    /// A write has ended a line and begun another, so the writer cuts its text at the ends of a buffer.
    is_buffered: bool,
    /// The lines of the sweep that are done.
    lines_done: usize,
    refused: Option<Refused>,
}

type Turn = OwnedMutexGuard<Writer>;

struct Refused {
    refusal: Refusal,
    /// The refused write, if none of it was done. Only this may be written again.
    retry: Option<Bytes>,
}

impl LineFile {
    pub(super) fn new(file: Arc<dyn Handle>, open: OpenContext, purpose: Purpose) -> LineFile {
        let target = Arc::new(Target { file, open, purpose, is_aborted: false.into() });
        LineFile { target, writer: Arc::default() }
    }

    /// Runs `act` after all earlier calls have given up their turn.
    fn in_turn<T: Send + 'static>(
        &self,
        act: impl FnOnce(Arc<Target>, Turn) -> Completion<T> + Send + 'static,
    ) -> Completion<T> {
        let target = self.target.clone();
        let act = move |mut turn: Turn| {
            target.notice_abort(&mut turn);
            act(target, turn)
        };
        // The first poll takes the place in the queue, which must be that of the call.
        let mut waiting = Box::pin(unconstrained(self.writer.clone().lock_owned()));
        match waiting.as_mut().now_or_never() {
            Some(turn) => act(turn),
            None => Completion::Later(Box::pin(async move { act(waiting.await).resolve().await })),
        }
    }
}

impl Handle for LineFile {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.in_turn(move |target, mut turn| {
            let Some(line) = std::mem::take(&mut *turn).last_line() else { return target.file.read(offset, count) };
            Completion::Later(Box::pin(async move {
                let ended = target.write_last_line(line).await;
                if !matches!(target.purpose, Purpose::Calls) {
                    ended?;
                }
                let reading = target.file.read(offset, count);
                drop(turn);
                reading.resolve().await
            }))
        })
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        match offset {
            _ if self.target.file.takes_data() && !data.is_empty() => self.target.file.write(offset, data),
            _ if !data.is_empty() => self.in_turn(move |target, turn| target.write(turn, data)),
            END_LINE_OFFSET => self.in_turn(Target::end_line),
            CONFIRM_OFFSET => self.in_turn(Target::confirm),
            _ => Completion::Now(Ok(0)),
        }
    }

    fn is_confidential(&self) -> bool {
        self.target.file.is_confidential()
    }

    fn abort_upload(&self) {
        self.target.is_aborted.store(true, Ordering::SeqCst);
    }
}

impl Drop for LineFile {
    fn drop(&mut self) {
        if self.writer.try_lock().is_ok_and(|writer| writer.last_line().is_some()) {
            self.target.open.record_unreturned(interrupted());
        }
    }
}

impl Target {
    fn write(self: Arc<Self>, mut turn: Turn, data: Bytes) -> Completion<usize> {
        // `err` has the cause already, and must end with it.
        if let Some(refused) = turn.refused.as_ref().filter(|refused| refused.retry.as_ref() != Some(&data)) {
            return Completion::Now(Err(refused.refusal.clone()));
        }
        turn.refused = None;
        let mut buffer = turn.buffer.clone();
        let batches = buffer.push(&data);
        let unfinished = buffer.unfinished();

        if let [batch] = batches.as_slice()
            && unfinished.is_none()
            && !turn.is_sweep
            && self.is_independent(batch)
        {
            // It gives up its turn at once, so that the pipelined requests of a client share a commit.
            turn.buffer = buffer;
            return self.file.write(0, batch.text.clone().into()).map(move |_| data.len());
        }
        turn.is_sweep = true;
        Completion::Later(Box::pin(async move {
            let lines_before = turn.lines_done;
            if let Err(refusal) = self.write_piece(&mut turn, batches, unfinished, data.len()).await {
                let retry = (turn.lines_done == lines_before).then_some(data);
                turn.refused = Some(Refused { refusal: refusal.clone(), retry });
                return Err(refusal);
            }
            turn.buffer = buffer;
            Ok(data.len())
        }))
    }

    /// Whether a write of only these lines says nothing about the writes that follow.
    fn is_independent(&self, batch: &Batch) -> bool {
        match self.purpose {
            _ if batch.text.len() > TEXT_BYTES_MAX => false,
            Purpose::Requests | Purpose::Calls => true,
            Purpose::Creation(_) => batch.line_count == 1,
            // The refusal of a blank line must not end a sweep that has not begun.
            Purpose::BulkCreation(_) => is_blank(&batch.text),
        }
    }

    /// Handles a write of a sweep, which has completed `batches` and left the line `unfinished`.
    async fn write_piece(
        &self,
        writer: &mut Writer,
        batches: Vec<Batch>,
        unfinished: Option<Vec<u8>>,
        piece_bytes: usize,
    ) -> Result<(), Refusal> {
        let mut texts = batches.iter().map(|batch| &batch.text).chain(&unfinished);
        if let Some(line) = texts.find(|text| text.len() > TEXT_BYTES_MAX) {
            return self.refuse_long_line(writer.lines(line.clone())).await;
        }
        let has_newline = !batches.is_empty();
        let is_whole_text = writer.lines_done == 0 && writer.buffer.unfinished().is_none() && unfinished.is_none();
        let may_skip_blank = !is_whole_text || batches.len() > 1;
        for batch in batches {
            let parts = self.transactions(batch, writer).await?;
            let may_skip_blank = may_skip_blank || parts.len() > 1;
            for part in parts {
                // A clone file refuses a text without attributes, but a part of a text may have only comments.
                if !(may_skip_blank && is_blank(&part.text)) {
                    self.file.write_lines(writer.lines(part.text)).resolve().await?;
                }
                writer.lines_done += part.line_count;
            }
        }
        let Some(line) = unfinished else { return Ok(()) };
        writer.is_buffered |= has_newline;
        if writer.is_buffered || is_start_of_long_line(&line, piece_bytes) {
            return Ok(());
        }
        // Shells ignore errors at close, so `printf stpo > ctl` must fail now.
        self.rehearse(writer.lines(line)).await.map_err(|refusal| self.record(as_whole_line(refusal)))
    }

    /// A batch is one transaction, unless the log would refuse that for its size.
    async fn transactions(&self, batch: Batch, writer: &Writer) -> Result<Vec<Batch>, Refusal> {
        let (Purpose::Creation(new) | Purpose::BulkCreation(new)) = &self.purpose else { return Ok(vec![batch]) };
        let is_small = batch.text.len() <= SMALL_BATCH_BYTES;
        if is_small || !new.exceeds_one_entry(&writer.lines(batch.text.clone())) {
            return Ok(vec![batch]);
        }
        // A bad line must still leave the whole batch undone.
        self.rehearse(writer.lines(batch.text.clone())).await.map_err(|refusal| self.record(refusal))?;
        let mut buffer = LineBuffer::default();
        Ok(batch.text.chunks(SMALL_BATCH_BYTES).flat_map(|part| buffer.push(part)).collect())
    }

    async fn refuse_long_line(&self, line: Lines) -> Result<(), Refusal> {
        // A file with replies makes its own refusal the reply.
        let refusal = self.file.rehearse(line).resolve().await.err().unwrap_or_else(attrs::line_too_long);
        Err(self.record(refusal))
    }

    fn end_line(self: Arc<Self>, mut turn: Turn) -> Completion<usize> {
        let Some(line) = std::mem::take(&mut *turn).last_line() else { return Completion::Now(Ok(0)) };
        Completion::Later(Box::pin(async move {
            let ended = self.write_last_line(line).await;
            drop(turn);
            ended.map(|()| 0)
        }))
    }

    /// The error does not go to `err`: either more writes mend it, or the end of the line records it.
    fn confirm(self: Arc<Self>, turn: Turn) -> Completion<usize> {
        let Some(line) = turn.last_line() else { return Completion::Now(Ok(0)) };
        Completion::Later(Box::pin(async move {
            let rehearsed = self.rehearse(line).await;
            drop(turn);
            rehearsed.map(|()| 0)
        }))
    }

    async fn write_last_line(&self, line: Lines) -> Result<(), Refusal> {
        recheck_write(&self.open.server, &self.open.caller, self.open.file)?;
        self.file.write_lines(line).resolve().await.map(drop)
    }

    async fn rehearse(&self, line: Lines) -> Result<(), Refusal> {
        if is_blank(&line.text) {
            return Ok(());
        }
        self.file.rehearse(line).resolve().await
    }

    /// What a killed writer has begun must neither be done nor be continued by the next one.
    fn notice_abort(&self, writer: &mut Writer) {
        let was_aborted = self.is_aborted.swap(false, Ordering::SeqCst);
        if was_aborted && writer.refused.is_none() && (writer.is_buffered || writer.buffer.unfinished().is_some()) {
            writer.refused = Some(Refused { refusal: self.record(interrupted()), retry: None });
        }
    }

    fn record(&self, refusal: Refusal) -> Refusal {
        self.open.server.record_error_at(&self.open.caller, self.open.file, refusal)
    }
}

impl Writer {
    fn lines(&self, text: Vec<u8>) -> Lines {
        Lines { text: text.into(), before: self.lines_done }
    }

    /// The unfinished line, if ending it would do something.
    fn last_line(&self) -> Option<Lines> {
        let line = self.buffer.unfinished()?;
        (self.refused.is_none() && !is_blank(&line)).then(|| self.lines(line))
    }
}

/// Whether a text has only blank lines and comments.
fn is_blank(text: &[u8]) -> bool {
    let has_no_words = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    blixard_text::decode(text).is_ok_and(|text| text.lines().all(has_no_words))
}

/// Whether a write without a newline looks like a full buffer that ends within a quoted value.
pub(super) fn is_start_of_long_line(line: &[u8], piece_bytes: usize) -> bool {
    piece_bytes >= BUFFER_BYTES_MIN && attrs::parse_document(line).is_err()
}

/// Explains the refusal of what may be only the first words of a line.
pub(super) fn as_whole_line(refusal: Refusal) -> Refusal {
    if refusal.code != Code::Invalid {
        return refusal;
    }
    Refusal::invalid(message!(refusal.to_message(), "; a write without a newline is checked as a whole line"))
}

fn interrupted() -> Refusal {
    Refusal::invalid("invalid line: it was not carried out, because its writer was interrupted before its end")
}
