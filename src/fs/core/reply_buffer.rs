//! What is read back from a file that answers what is written to it, as a clone file does: one cursor an open, which a write sets back.
//!
//! A read that comes while a write is on its way into the log waits for it. So a client may send both at once, and has its answer after one journey.

use super::handles::{OpenContext, slice, submit};
use super::tree::Completion;
use crate::engine::state::{Command, Reply};
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// See the module. A clone is the same.
#[derive(Clone, Default)]
pub(crate) struct ReplyBuffer(Arc<ReplyBufferShared>);

#[derive(Default)]
struct ReplyBufferShared {
    state: Mutex<ReplyState>,
    /// A write has ended.
    written: Notify,
}

#[derive(Default)]
struct ReplyState {
    /// None: nothing was written or read so far.
    text: Option<Bytes>,
    /// So much of it has been read, in bytes.
    offset: usize,
    /// So many writes are on their way.
    writes_in_flight: usize,
}

impl ReplyState {
    /// None: it is not known yet.
    fn take(&mut self, count: usize) -> Option<Bytes> {
        let part = slice(self.text.as_ref().filter(|_| self.writes_in_flight == 0)?, self.offset as u64, count);
        self.offset += part.len();
        Some(part)
    }
}

/// A write that is on its way, until it is answered or dropped.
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
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, text: String) {
        let mut state = self.state();
        (state.text, state.offset) = (Some(Bytes::from(text)), 0);
    }

    /// Before the first write its usage is read. The wait is as bounded as the write is.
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

    /// Answers a write of `size` bytes with the text that `work` produces.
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

    /// Submits what was written, and answers with what `render` makes of the replies.
    pub(crate) fn submit(
        &self,
        open: &OpenContext,
        size: usize,
        commands: Result<Vec<(usize, Command)>, Refusal>,
        render: impl FnOnce(Vec<Reply>) -> String + Send + 'static,
    ) -> Completion<usize> {
        // After a refusal there is nothing to be read, least of all what an earlier write was answered.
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
