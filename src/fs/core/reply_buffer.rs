//! The reply buffer of a clone-style file, where a write is followed by a read of its reply. Each open has one cursor,
//! which a write resets.
//!
//! A read that arrives while a write is being committed waits for that write. A client can therefore pipeline both and
//! get the reply in one round trip.

use super::handles::{OpenContext, slice, submit};
use blixard_engine_state::{Command, Reply};
use blixard_fs_tree::Completion;
use blixard_text::Refusal;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::Notify;

/// Clones share the same buffer.
#[derive(Clone, Default)]
pub(crate) struct ReplyBuffer(Arc<ReplyBufferShared>);

#[derive(Default)]
struct ReplyBufferShared {
    state: Mutex<ReplyState>,
    /// Notified when a write completes.
    written: Notify,
}

#[derive(Default)]
struct ReplyState {
    /// `None` before the first read or write.
    text: Option<Bytes>,
    /// The number of bytes already read.
    offset: usize,
    /// The number of writes in flight.
    writes_in_flight: usize,
}

impl ReplyState {
    /// Returns `None` while the reply is not ready.
    fn take(&mut self, count: usize) -> Option<Bytes> {
        let part = slice(self.text.as_ref().filter(|_| self.writes_in_flight == 0)?, self.offset as u64, count);
        self.offset += part.len();
        Some(part)
    }
}

/// Counts a write as in flight until it completes or is cancelled.
struct InFlightWrite(ReplyBuffer);

impl InFlightWrite {
    fn new(buffer: &ReplyBuffer) -> InFlightWrite {
        buffer.state().writes_in_flight += 1;
        InFlightWrite(buffer.clone())
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        self.0.state().writes_in_flight -= 1;
        self.0.0.written.notify_waiters();
    }
}

impl ReplyBuffer {
    fn state(&self) -> MutexGuard<'_, ReplyState> {
        self.0.state.lock()
    }

    pub(crate) fn set(&self, text: impl Into<Bytes>) {
        let mut state = self.state();
        (state.text, state.offset) = (Some(text.into()), 0);
    }

    /// Removes the unread part of the reply.
    pub(crate) fn take_unread(&self) -> Bytes {
        self.state().take(usize::MAX).unwrap_or_default()
    }

    /// Runs the rehearsal of an unfinished line. After its refusal there is nothing to read, as after any other.
    pub(crate) fn rehearse<T>(
        &self,
        rehearsal: impl Future<Output = Result<T, Refusal>> + Send + 'static,
    ) -> Completion<()> {
        let buffer = self.clone();
        Completion::Later(Box::pin(async move { rehearsal.await.map(drop).inspect_err(|_| buffer.set(String::new())) }))
    }

    /// Reads the reply, or the usage text before the first write. The write's own timeout bounds the wait.
    pub(crate) fn read(&self, count: usize, usage: impl FnOnce() -> Bytes) -> Completion<Bytes> {
        let mut state = self.state();
        state.text.get_or_insert_with(usage);
        if let Some(part) = state.take(count) {
            return Completion::Now(Ok(part));
        }
        let buffer = self.clone();
        Completion::Later(Box::pin(async move {
            loop {
                let written = buffer.0.written.notified();
                if let Some(part) = buffer.state().take(count) {
                    return Ok(part);
                }
                written.await;
            }
        }))
    }

    /// Handles a write of `size` bytes; the reply is the text that `work` produces.
    pub(crate) fn compute(
        &self,
        size: usize,
        work: impl Future<Output = Result<String, Refusal>> + Send + 'static,
    ) -> Completion<usize> {
        self.set(String::new());
        let in_flight = InFlightWrite::new(self);
        Completion::Later(Box::pin(async move {
            in_flight.0.set(work.await?);
            drop(in_flight);
            Ok(size)
        }))
    }

    /// Submits the written commands; the reply is the text that `render` makes from their results.
    pub(crate) fn submit(
        &self,
        open: &OpenContext,
        size: usize,
        commands: Result<Vec<(usize, Command)>, Refusal>,
        render: impl FnOnce(Vec<Reply>) -> String + Send + 'static,
    ) -> Completion<usize> {
        // After a rejected write there must be nothing to read, above all not the reply to an earlier write.
        self.set(String::new());
        let commands = match open.record_error(commands) {
            Ok(commands) => commands,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        let (open, in_flight) = (open.clone(), InFlightWrite::new(self));
        Completion::Later(Box::pin(async move {
            let replies = submit(&open, commands).await?;
            in_flight.0.set(render(replies));
            drop(in_flight);
            Ok(size)
        }))
    }
}
