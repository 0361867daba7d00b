//! Commit at close: the write side of every file whose value takes several writes and must never be saved in part.
//!
//! A [`CommitFile`] orders the writes, checks their offsets and total size, repeats a failure to later writes, decides
//! when the value is whole, and records errors in `err`. Its [`Sink`] only stores and commits the data.

use super::handles::{OpenContext, not_open_for};
use super::truncations::SPARSE_ADVICE;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{Completion, Handle};
use blixard_text::Refusal;
use bytes::Bytes;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Mutex;
use tokio::task::coop::unconstrained;

pub(crate) trait Sink: Send + 'static {
    const OFFSETS: Offsets = Offsets::Unchecked;
    const EMPTY_WRITE: EmptyWrite = EmptyWrite::Ignored;
    const IS_CONFIDENTIAL: bool = false;

    /// Checks the number of bytes that this open will have written.
    fn check_size(&self, _bytes: u64) -> Result<(), Refusal> {
        Ok(())
    }

    fn write(&mut self, offset: u64, data: Bytes) -> impl Future<Output = Result<Progress, WriteError>> + Send;

    /// Commits within the write that completes the value, which reports the outcome.
    fn commit(&mut self) -> impl Future<Output = Result<(), WriteError>> + Send {
        ready(Ok(()))
    }

    /// Fails if a close would not save what was written. It changes nothing, because more writes may follow. A sink
    /// that takes empty writes gets the question as one of those.
    fn confirm(&mut self) -> impl Future<Output = Result<(), Refusal>> + Send {
        ready(Ok(()))
    }

    /// The error of all writes after a cancelled one. None if they may go on.
    fn cancelled(&self) -> Option<Refusal> {
        Some(Refusal::invalid("invalid write: an earlier one was interrupted; open the file again"))
    }

    /// Frees what a fatal error has made useless, because the file may stay open.
    fn discard(&mut self) {}

    /// Starts to commit or to undo what is left. It must not block. An error goes to `err`.
    fn close(&mut self, _end: End) -> Result<(), Refusal> {
        Ok(())
    }
}

/// The offsets that a file accepts. Where they are checked, 0 means the end, because some clients send no other.
pub(crate) enum Offsets {
    Unchecked,
    /// Each write continues the last. The noun names the value in the error.
    Contiguous(&'static str),
    /// A write after the first may also skip a hole.
    Sparse(&'static str),
}

#[derive(PartialEq, Eq)]
pub(crate) enum EmptyWrite {
    Ignored,
    /// The sink gets it like any other write.
    Passed,
    /// If the first write is empty, only another empty one commits. Otherwise the sink gets it.
    Delimits,
}

#[derive(PartialEq, Eq)]
pub(crate) enum Progress {
    Accepted,
    /// The value is whole, and can be committed.
    Complete,
}

pub(crate) enum WriteError {
    /// The value has a gap, so all later writes get this error too.
    Fatal(Refusal),
    Resumable(Refusal),
}

impl From<Refusal> for WriteError {
    fn from(refusal: Refusal) -> WriteError {
        WriteError::Fatal(refusal)
    }
}

/// How the writes of an open file have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The writer closed the file after a successful write. `was_resumed` if an earlier one did not succeed.
    Closed { was_resumed: bool },
    /// The last write failed or was cancelled, or only a delimiter may commit.
    Incomplete,
    /// The writer was killed or disconnected, or this node is shutting down.
    Aborted,
}

/// The error of a close after [`End::Aborted`].
pub(crate) fn not_saved(noun: &str) -> Refusal {
    Refusal::invalid(format!("invalid {noun}: it was not saved, because its writer was interrupted"))
}

/// The read side of a file that has none.
pub(crate) fn write_only(_offset: u64, _count: usize) -> Completion<Bytes> {
    Completion::Now(Err(not_open_for("reading")))
}

/// Opens a file that writes to `sink`.
pub(crate) fn open(
    open: OpenContext,
    sink: impl Sink,
    read: impl Fn(u64, usize) -> Completion<Bytes> + Send + Sync + 'static,
) -> Arc<dyn Handle> {
    let writer = Writer { sink, end: 0, is_delimited: false, failure: None, successes: 0, last_success: 0 };
    let shared = Shared { open, writer: Mutex::new(writer), writes: AtomicU64::new(0), is_aborted: false.into() };
    Arc::new(CommitFile { shared: Arc::new(shared), read })
}

struct CommitFile<S: Sink, R> {
    shared: Arc<Shared<S>>,
    read: R,
}

/// Pending writes hold it too, so the sink is closed after the last of them.
struct Shared<S: Sink> {
    open: OpenContext,
    writer: Mutex<Writer<S>>,
    /// Numbers the writes on arrival, because one can be cancelled before its turn.
    writes: AtomicU64,
    is_aborted: AtomicBool,
}

struct Writer<S> {
    sink: S,
    /// The offset after the last accepted write.
    end: u64,
    is_delimited: bool,
    failure: Option<Refusal>,
    successes: u64,
    last_success: u64,
}

impl<S: Sink, R: Fn(u64, usize) -> Completion<Bytes> + Send + Sync> Handle for CommitFile<S, R> {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        (self.read)(offset, count)
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let length = data.len();
        if length == 0 && S::EMPTY_WRITE == EmptyWrite::Ignored {
            if offset == CONFIRM_OFFSET {
                return Completion::Later(Box::pin(self.shared.clone().confirm()));
            }
            return Completion::Now(Ok(0));
        }
        let shared = self.shared.clone();
        let number = shared.writes.fetch_add(1, Ordering::SeqCst) + 1;
        Completion::Later(Box::pin(async move {
            // A write that yields to the scheduler before it joins the queue could be overtaken.
            let mut writer = unconstrained(shared.writer.lock()).await;
            if shared.is_aborted.load(Ordering::SeqCst) {
                let message = "invalid write: an earlier writer was killed or refused; open the file again";
                writer.failure.get_or_insert(Refusal::invalid(message));
            }
            shared.open.record_error(writer.write(offset, data).await)?;
            writer.successes += 1;
            writer.last_success = writer.last_success.max(number);
            Ok(length)
        }))
    }

    fn is_confidential(&self) -> bool {
        S::IS_CONFIDENTIAL
    }

    fn abort_upload(&self) {
        self.shared.is_aborted.store(true, Ordering::SeqCst);
    }
}

impl<S: Sink> Shared<S> {
    /// The error does not go to `err`: either more writes mend it, or the close records it.
    async fn confirm(self: Arc<Self>) -> Result<usize, Refusal> {
        let mut writer = unconstrained(self.writer.lock()).await;
        if let Some(failure) = &writer.failure {
            return Err(failure.clone());
        }
        writer.sink.confirm().await?;
        Ok(0)
    }
}

impl<S: Sink> Writer<S> {
    async fn write(&mut self, offset: u64, data: Bytes) -> Result<(), Refusal> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        // This error stays if the future is dropped.
        self.failure = self.sink.cancelled();
        let written = self.advance(offset, data).await;
        self.failure = None;
        written.map_err(|error| match error {
            WriteError::Resumable(refusal) => refusal,
            WriteError::Fatal(refusal) => {
                self.sink.discard();
                self.failure.insert(refusal).clone()
            }
        })
    }

    async fn advance(&mut self, offset: u64, data: Bytes) -> Result<(), WriteError> {
        if data.is_empty() && self.is_delimited {
            return self.sink.commit().await;
        }
        if data.is_empty() && self.end == 0 && S::EMPTY_WRITE == EmptyWrite::Delimits {
            self.is_delimited = true;
            return Ok(());
        }
        let start = match S::OFFSETS {
            Offsets::Unchecked => offset,
            _ if offset == 0 || offset == self.end || data.is_empty() => self.end,
            Offsets::Sparse(_) if offset > self.end && self.end > 0 => offset,
            Offsets::Contiguous(noun) | Offsets::Sparse(noun) => {
                let mut message = format!("invalid offset {offset}: write a {noun} in order, from its start");
                if offset > self.end {
                    message += &format!("; {SPARSE_ADVICE}");
                }
                return Err(Refusal::invalid(message).into());
            }
        };
        let end = start.saturating_add(data.len() as u64);
        self.sink.check_size(end)?;
        let progress = self.sink.write(start, data).await?;
        self.end = end;
        if progress == Progress::Complete && !self.is_delimited { self.sink.commit().await } else { Ok(()) }
    }
}

impl<S: Sink> Drop for Shared<S> {
    fn drop(&mut self) {
        let writer = self.writer.get_mut();
        let writes = *self.writes.get_mut();
        let end = if *self.is_aborted.get_mut() || self.open.server.is_shutting_down() {
            End::Aborted
        } else if writer.failure.is_some() || writer.is_delimited || writer.last_success < writes {
            End::Incomplete
        } else {
            End::Closed { was_resumed: writer.successes < writes }
        };
        if let Err(refusal) = writer.sink.close(end) {
            self.open.record_unreturned(refusal);
        }
    }
}
