//! What is read back from a file that answers what is written to it, as a clone file does: one cursor an open, which a write sets back.
//!
//! A read that comes while a write is on its way into the log waits for it. So a client may send both at once, and has its answer after one journey.

use super::handles::{Open, slice, submit};
use super::tree::Answer;
use crate::engine::state::{Command, Reply};
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// See the module. A clone is the same.
#[derive(Clone, Default)]
pub(crate) struct Answers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    unread: Mutex<Unread>,
    /// A write has ended.
    written: Notify,
}

#[derive(Default)]
struct Unread {
    /// None: nothing was written or read so far.
    text: Option<Bytes>,
    /// So much of it has been read, in bytes.
    at: usize,
    /// So many writes are on their way.
    writes: usize,
}

impl Unread {
    /// None: it is not known yet.
    fn take(&mut self, count: usize) -> Option<Bytes> {
        let part = slice(self.text.as_ref().filter(|_| self.writes == 0)?, self.at as u64, count);
        self.at += part.len();
        Some(part)
    }
}

/// A write that is on its way, until it is answered or dropped.
struct Writing(Answers);

impl Writing {
    fn new(answers: &Answers) -> Writing {
        answers.unread().writes += 1;
        Writing(answers.clone())
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.unread().writes -= 1;
        self.0.0.written.notify_waiters();
    }
}

impl Answers {
    fn unread(&self) -> MutexGuard<'_, Unread> {
        self.0.unread.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, text: String) {
        let mut unread = self.unread();
        (unread.text, unread.at) = (Some(Bytes::from(text)), 0);
    }

    /// Before the first write its usage is read. The wait is as bounded as the write is.
    pub(crate) fn read(&self, count: usize, usage: impl FnOnce() -> Bytes) -> Answer<Bytes> {
        let mut unread = self.unread();
        unread.text.get_or_insert_with(usage);
        if let Some(part) = unread.take(count) {
            return Answer::Now(Ok(part));
        }
        let answers = self.clone();
        Answer::Later(Box::pin(async move {
            loop {
                let written = answers.0.written.notified();
                if let Some(part) = answers.unread().take(count) {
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
    ) -> Answer<usize> {
        self.set(String::new());
        let writing = Writing::new(self);
        Answer::Later(Box::pin(async move {
            writing.0.set(work.await?);
            drop(writing);
            Ok(size)
        }))
    }

    /// Submits what was written, and answers with what `answer` makes of the replies.
    pub(crate) fn submit(
        &self,
        open: &Open,
        size: usize,
        commands: Result<Vec<(usize, Command)>, Refusal>,
        answer: impl FnOnce(Vec<Reply>) -> String + Send + 'static,
    ) -> Answer<usize> {
        // After a refusal there is nothing to be read, least of all what an earlier write was answered.
        self.set(String::new());
        let commands = match open.noted(commands) {
            Ok(commands) => commands,
            Err(refusal) => return Answer::Now(Err(refusal)),
        };
        let (open, writing) = (open.clone(), Writing::new(self));
        Answer::Later(Box::pin(async move {
            let replies = submit(&open, commands).await?;
            writing.0.set(answer(replies));
            drop(writing);
            Ok(size)
        }))
    }
}
