//! poll(2), select(2) and epoll(7) for files that block, by reading ahead.
//!
//! Neither a [`Handle`] nor 9P can tell whether a read would block. So a poll starts a read, the file is readable once
//! that read has completed, and the program's next read gets its result. A file that is never polled is read directly.
//!
//! ```text
//! Idle --poll or read--> Fetching --data, end of file or error--> Ready --read in full--> Idle
//! ```

use super::mountable::BLOCK_BYTES;
use super::spawn::spawn_eagerly;
use blixard_fs_tree::{BlockingKind, Completion, END_LINE_OFFSET, Handle};
use blixard_text::lines::LineBuffer;
use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use bytes::Bytes;
use fuser::PollNotifier;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

static READ_AHEAD: TaskKind = TaskKind::new("fuse-read-ahead");

/// An open file whose reads may block. It has at most one read-ahead, which dropping it cancels.
pub(super) struct PollableFile(Arc<ReadAhead>);

struct ReadAhead {
    handle: Arc<dyn Handle>,
    kind: BlockingKind,
    runtime: Runtime,
    state: Mutex<State>,
    /// Wakes the reads that wait for a fetch.
    changed: Notify,
    closed: CancellationToken,
}

struct State {
    phase: Phase,
    /// Set by the first poll. It stays valid until the close.
    poller: Option<PollNotifier>,
    /// Reads in progress that started before the first poll. A fetch must not compete with them.
    direct_reads: usize,
    /// The size of the program's last read; 1 before the first.
    read_bytes: usize,
    /// A write that moved the cursor while data was being fetched or buffered. That data may be from the old position
    /// or the new one, so the fetch discards it and repeats the write.
    seek: Option<Bytes>,
    /// Writes in progress that may move the cursor. Meanwhile no fetch starts and no fetched data is delivered, because
    /// data from the new position would be delivered again when the write is repeated.
    seeks_in_progress: usize,
    /// A file of replies has only its usage text or a refusal. The next write replaces those, so no poll reads ahead.
    awaits_write: bool,
    /// The last fetch started during `awaits_write`. An earlier one has the reply to an accepted write.
    is_fetch_disposable: bool,
    /// A copy of the line that the tree holds back. A read would end it, so no poll reads ahead while there is one.
    written: LineBuffer,
}

enum Phase {
    Idle,
    Fetching,
    Ready(Result<Bytes, Refusal>),
}

impl PollableFile {
    pub(super) fn new(handle: Arc<dyn Handle>, kind: BlockingKind, runtime: Runtime) -> PollableFile {
        let state = Mutex::new(State {
            phase: Phase::Idle,
            poller: None,
            direct_reads: 0,
            read_bytes: 1,
            seek: None,
            seeks_in_progress: 0,
            awaits_write: kind == BlockingKind::Reply,
            is_fetch_disposable: false,
            written: LineBuffer::default(),
        });
        let (changed, closed) = (Notify::new(), CancellationToken::new());
        PollableFile(Arc::new(ReadAhead { handle, kind, runtime, state, changed, closed }))
    }

    /// Whether a read would return at once. `poller` is notified whenever that may have changed.
    pub(super) fn poll_readable(&self, poller: PollNotifier) -> bool {
        let mut state = self.0.state();
        state.poller = Some(poller);
        if state.awaits_write || state.written.unfinished().is_some() {
            return true;
        }
        drop(state);
        self.0.fetch_if_idle();
        let state = self.0.state();
        matches!(state.phase, Phase::Ready(_)) && state.seeks_in_progress == 0
    }

    /// With `nonblock`, a file that has been polled fails with EAGAIN instead of blocking, as event loops expect.
    pub(super) fn read(&self, offset: u64, count: usize, nonblock: bool) -> Completion<Bytes> {
        self.0.end_line();
        let mut state = self.0.state();
        state.read_bytes = count.max(1);
        if state.poller.is_none() {
            state.direct_reads += 1;
            drop(state);
            return DirectRead(self.0.clone()).run(offset, count);
        }
        drop(state);
        if let Some(result) = self.0.try_read(count) {
            // An event loop takes EAGAIN for "no data yet", so it would spin on such an error.
            let as_busy = |error: Refusal| match error.code {
                Code::Again if nonblock => Refusal::busy(error.message),
                _ => error,
            };
            return Completion::Now(result.map_err(as_busy));
        }
        if nonblock {
            return Completion::Now(Err(Refusal::again("no data is available yet")));
        }
        let file = self.0.clone();
        Completion::Later(Box::pin(async move {
            loop {
                let changed = file.changed.notified();
                if let Some(result) = file.try_read(count) {
                    return result;
                }
                changed.await;
            }
        }))
    }

    pub(super) fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        if self.0.kind == BlockingKind::Pipe || (data.is_empty() && offset != END_LINE_OFFSET) {
            return self.0.handle.write(offset, data);
        }
        let seek = SeekInProgress::new(self.0.clone());
        match self.0.handle.write(offset, data.clone()) {
            Completion::Now(written) => Completion::Now(seek.finish(&data, written)),
            Completion::Later(writing) => Completion::Later(Box::pin(async move { seek.finish(&data, writing.await) })),
        }
    }
}

impl Drop for PollableFile {
    fn drop(&mut self) {
        self.0.closed.cancel();
    }
}

impl ReadAhead {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Takes up to `count` fetched bytes. Returns `None` if the read must wait.
    fn try_read(self: &Arc<Self>, count: usize) -> Option<Result<Bytes, Refusal>> {
        self.fetch_if_idle();
        let mut state = self.state();
        if state.seeks_in_progress > 0 {
            return None;
        }
        let result = match &mut state.phase {
            Phase::Idle | Phase::Fetching => return None,
            Phase::Ready(Ok(data)) if data.len() > count => return Some(Ok(data.split_to(count))),
            Phase::Ready(result) => result.clone(),
        };
        state.phase = Phase::Idle;
        // Edge-triggered epoll polls again only when notified, and that poll starts the next fetch.
        self.wake(state);
        Some(result)
    }

    fn fetch_if_idle(self: &Arc<Self>) {
        let state = self.state();
        if matches!(state.phase, Phase::Idle) && state.direct_reads == 0 && state.seeks_in_progress == 0 {
            self.start_fetch(state);
        }
    }

    fn end_line(self: &Arc<Self>) {
        let unfinished = std::mem::take(&mut self.state().written).unfinished();
        if let Some(line) = unfinished {
            self.lines_written(line.into());
        }
    }

    fn lines_written(self: &Arc<Self>, lines: Bytes) {
        if self.kind == BlockingKind::Reply {
            self.expect_reply(false);
        } else {
            self.cursor_moved(lines);
        }
    }

    fn expect_reply(&self, was_refused: bool) {
        let mut state = self.state();
        state.awaits_write = was_refused;
        let was_disposable = std::mem::take(&mut state.is_fetch_disposable);
        if matches!(&state.phase, Phase::Ready(Ok(data)) if data.is_empty() || was_disposable) {
            state.phase = Phase::Idle;
        }
    }

    fn cursor_moved(self: &Arc<Self>, write: Bytes) {
        let mut state = self.state();
        match state.phase {
            Phase::Idle => {}
            Phase::Fetching => state.seek = Some(write),
            Phase::Ready(_) => {
                state.seek = Some(write);
                self.start_fetch(state);
            }
        }
    }

    fn start_fetch(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        state.phase = Phase::Fetching;
        state.is_fetch_disposable = state.awaits_write;
        let count = match self.kind {
            BlockingKind::Cursor | BlockingKind::Reply => BLOCK_BYTES as usize,
            // A close discards the fetched data, so take no more than the program is likely to read. The shell's `read`
            // then leaves the next line to the next open.
            BlockingKind::Pipe => state.read_bytes,
        };
        drop(state);
        let (file, owner) = (self.clone(), self.clone());
        let work = async move { file.closed.run_until_cancelled(file.fetch(count)).await };
        spawn_eagerly(&READ_AHEAD, &self.runtime, work, move |ended| {
            if let Err(failure) = ended {
                let mut state = owner.state();
                state.phase = Phase::Ready(Err(Refusal::fault(failure)));
                owner.wake(state);
            }
        });
    }

    async fn fetch(&self, count: usize) {
        loop {
            let result = self.seek_and_read(count).await;
            let mut state = self.state();
            if state.seek.is_none() {
                state.phase = Phase::Ready(result);
                return self.wake(state);
            }
        }
    }

    async fn seek_and_read(&self, count: usize) -> Result<Bytes, Refusal> {
        let seek = self.state().seek.take();
        if let Some(write) = seek {
            // The tree may still hold the line that is to be repeated.
            self.handle.write(END_LINE_OFFSET, Bytes::new()).resolve().await?;
            self.handle.write(0, write).resolve().await?;
        }
        self.handle.read(0, count).resolve().await
    }

    /// Releases the lock, and makes blocked reads and polls look at the state again.
    fn wake(&self, state: MutexGuard<'_, State>) {
        let poller = state.poller.clone();
        drop(state);
        let Some(poller) = poller else { return };
        self.changed.notify_waiters();
        if let Err(error) = poller.notify() {
            blixard_util::debug!(%error, "cannot notify the kernel of a readable file");
        }
    }
}

/// Counts in [`State::direct_reads`] until the read completes or is cancelled.
struct DirectRead(Arc<ReadAhead>);

impl DirectRead {
    fn run(self, offset: u64, count: usize) -> Completion<Bytes> {
        match self.0.handle.read(offset, count) {
            Completion::Now(result) => Completion::Now(result),
            Completion::Later(reading) => Completion::Later(Box::pin(async move {
                let _counted = self;
                reading.await
            })),
        }
    }
}

impl Drop for DirectRead {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.direct_reads -= 1;
        self.0.wake(state);
    }
}

/// Counts in [`State::seeks_in_progress`] until the write completes or is cancelled.
struct SeekInProgress(Arc<ReadAhead>);

impl SeekInProgress {
    fn new(file: Arc<ReadAhead>) -> SeekInProgress {
        file.state().seeks_in_progress += 1;
        SeekInProgress(file)
    }

    /// Empty data is the end of a line.
    fn finish(self, data: &[u8], written: Result<usize, Refusal>) -> Result<usize, Refusal> {
        if written.is_err() {
            self.0.state().written = LineBuffer::default();
            if self.0.kind == BlockingKind::Reply {
                self.0.expect_reply(true);
            }
        } else if data.is_empty() {
            self.0.end_line();
        } else {
            let last_batch = self.0.state().written.push(data).pop();
            if let Some(batch) = last_batch {
                self.0.lines_written(batch.text.into());
            }
        }
        written
    }
}

impl Drop for SeekInProgress {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.seeks_in_progress -= 1;
        self.0.wake(state);
    }
}
