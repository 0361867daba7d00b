//! A command's output buffer: a sliding window that keeps output until the host has acknowledged it. A command whose
//! output is not read blocks, as on a pipe.

use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::io;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::offload::PipeEnd;

/// The tasks that run [`GuestOutputBuffer::fill_from`].
pub(super) static COLLECTOR: TaskKind = TaskKind::new("output-collector");

/// The capacity of each buffer.
const WINDOW_BYTES: u64 = 2 * CHUNK_BYTES as u64;
/// Output is read into chunks that are sent as they are: under emulation, copies are most of the cost. A chunk fits
/// into a client's read, and is too small for malloc to map it anew each time.
const CHUNK_BYTES: usize = 124 << 10;
/// An upper bound on the output that a pseudo-terminal buffers, in bytes. FIONREAD reports only part of it.
const TERMINAL_BUFFER_BYTES: u64 = 128 << 10;

#[derive(Debug, Default)]
struct OutputWindow {
    /// The stream offset of the first buffered byte.
    start_offset: u64,
    end_offset: u64,
    chunks: VecDeque<Bytes>,
    /// It follows the chunks.
    tail: BytesMut,
    /// No more output follows.
    ended: bool,
    /// The collector has panicked, so the rest of the output is lost.
    failed: bool,
}

impl OutputWindow {
    fn is_full(&self) -> bool {
        self.end_offset - self.start_offset >= WINDOW_BYTES
    }

    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }

    /// Frees what precedes the offset, and returns some of what follows.
    fn seek(&mut self, offset: u64) -> Bytes {
        loop {
            if self.chunks.is_empty() {
                self.close_tail();
            }
            let Some(first) = self.chunks.front_mut() else { return Bytes::new() };
            let skipped = (offset - self.start_offset).min(first.len() as u64);
            first.advance(skipped as usize);
            self.start_offset += skipped;
            if !first.is_empty() {
                return first.clone();
            }
            self.chunks.pop_front();
        }
    }
}

fn read_into(chunk: &mut BytesMut, pipe: &Receiver, has_exited: bool) -> io::Result<usize> {
    match pipe.try_read_buf(chunk) {
        // The runtime may not have seen the readiness event yet, so read the pipe directly.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock && has_exited => {
            let mut rest = Vec::with_capacity(chunk.capacity());
            let _nothing_left = rustix::io::read(pipe, rustix::buffer::spare_capacity(&mut rest));
            chunk.extend_from_slice(&rest);
            Ok(rest.len())
        }
        read => read,
    }
}

/// One output stream of a command.
#[derive(Debug, Default)]
pub(super) struct GuestOutputBuffer {
    window: Mutex<OutputWindow>,
    /// Incremented on every change to the window, by the writer or the reader.
    changed: watch::Sender<u64>,
}

/// Fails a buffer if its collector panics. The host would otherwise wait for the rest forever.
struct FailOnPanic<'a>(&'a GuestOutputBuffer);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.window().failed = true;
            self.0.notify_changed();
        }
    }
}

impl GuestOutputBuffer {
    fn window(&self) -> MutexGuard<'_, OutputWindow> {
        self.window.lock()
    }

    fn notify_changed(&self) {
        self.changed.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Buffers output until the pipe's last writer closes it or the main process has `exited`. After the exit, only
    /// data already in the pipe is read.
    pub(super) async fn fill_from(&self, pipe: &PipeEnd<Receiver>, exited: CancellationToken) -> io::Result<()> {
        let _guard = FailOnPanic(self);
        let filled = self.fill(pipe, exited).await;
        self.finish();
        filled
    }

    async fn fill(&self, pipe: &PipeEnd<Receiver>, exited: CancellationToken) -> io::Result<()> {
        let mut changes = self.changed.subscribe();
        // Limits the reads after the exit: a daemon may keep writing forever.
        let mut remaining: Option<u64> = None;
        let mut chunk = BytesMut::new();
        while remaining != Some(0) {
            changes.borrow_and_update();
            if self.window().is_full() {
                // Cannot fail: `self` owns the sender.
                let _ = changes.changed().await;
                continue;
            }
            let has_exited = exited.run_until_cancelled(pipe.get()?.readable()).await.transpose()?.is_none();
            if has_exited && remaining.is_none() {
                let buffered = pipe.call(|pipe| rustix::io::ioctl_fionread(pipe)).await?;
                remaining = Some(buffered.unwrap_or(0).max(TERMINAL_BUFFER_BYTES));
            }
            if chunk.capacity() == 0 {
                self.window().close_tail();
                chunk = BytesMut::with_capacity(CHUNK_BYTES);
            }
            let read;
            (read, chunk) = pipe.call(move |pipe| (read_into(&mut chunk, pipe, has_exited), chunk)).await?;
            match read {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
                Ok(0) => break,
                Ok(read) => {
                    remaining = remaining.map(|bytes| bytes.saturating_sub(read as u64));
                    self.append(chunk.split());
                }
            }
        }
        Ok(())
    }

    /// Successive parts of one chunk are joined without a copy.
    pub(super) fn append(&self, bytes: BytesMut) {
        let mut window = self.window();
        window.end_offset += bytes.len() as u64;
        window.tail.unsplit(bytes);
        self.notify_changed();
    }

    /// Marks the end of the output.
    pub(super) fn finish(&self) {
        self.window().ended = true;
        self.notify_changed();
    }

    /// Waits for output at `offset` and returns at most `count` bytes; empty means end of output. The read acknowledges
    /// and frees everything before `offset`.
    pub(super) async fn read(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            let (data, freed) = {
                let mut window = self.window();
                if offset < window.start_offset {
                    return Err(Refusal::new(Code::Stale, "the output at this offset was already read and discarded"));
                }
                if offset > window.end_offset {
                    return Err(Refusal::invalid("invalid offset: it is past the end of the output"));
                }
                let freed = offset > window.start_offset;
                let mut data = window.seek(offset);
                data.truncate(count);
                (data, freed)
            };
            if freed {
                self.notify_changed();
            }
            if !data.is_empty() || self.window().ended {
                return Ok(data);
            }
            if self.window().failed {
                return Err(Refusal::fault("the guest agent lost the rest of the output"));
            }
            let _ = changes.changed().await;
        }
    }
}
