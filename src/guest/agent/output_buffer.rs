//! A command's output buffer: a sliding window that keeps output until the host has acknowledged it. A command whose
//! output is not read blocks, as on a pipe.

use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The tasks that run [`GuestOutputBuffer::fill_from`].
pub(super) static COLLECTOR: TaskKind = TaskKind::new("output-collector");

/// The capacity of each buffer.
const WINDOW_BYTES: usize = 256 << 10;
/// The size of one read from the pipe, equal to the pipe's capacity.
const CHUNK_BYTES: usize = 64 << 10;
/// An upper bound on the output that a pseudo-terminal buffers, in bytes. FIONREAD reports only part of it.
const TERMINAL_BUFFER_BYTES: u64 = 128 << 10;

#[derive(Debug, Default)]
struct OutputWindow {
    /// The stream offset of the first buffered byte.
    start_offset: u64,
    bytes: BytesMut,
    /// No more output follows.
    ended: bool,
    /// The collector has panicked, so the rest of the output is lost.
    failed: bool,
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
    pub(super) async fn fill_from(&self, pipe: &Receiver, exited: CancellationToken) -> io::Result<()> {
        let _guard = FailOnPanic(self);
        let filled = self.fill(pipe, exited).await;
        self.finish();
        filled
    }

    async fn fill(&self, pipe: &Receiver, exited: CancellationToken) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut changes = self.changed.subscribe();
        // Limits the reads after the exit: a daemon may keep writing forever.
        let mut remaining: Option<u64> = None;
        while remaining != Some(0) {
            if remaining.is_none() && exited.is_cancelled() {
                remaining = Some(rustix::io::ioctl_fionread(pipe).unwrap_or(0).max(TERMINAL_BUFFER_BYTES));
            }
            changes.borrow_and_update();
            if self.window().bytes.len() + CHUNK_BYTES > WINDOW_BYTES {
                // Cannot fail: `self` owns the sender.
                let _ = changes.changed().await;
                continue;
            }
            let read = match pipe.try_read(&mut chunk) {
                // The runtime may not have seen the readiness event yet, so read the pipe directly.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && exited.is_cancelled() => {
                    rustix::io::read(pipe, &mut chunk).unwrap_or(0)
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::select! {
                        ready = pipe.readable() => ready?,
                        () = exited.cancelled() => {}
                    }
                    continue;
                }
                read => read?,
            };
            if read == 0 {
                break;
            }
            remaining = remaining.map(|bytes| bytes.saturating_sub(read as u64));
            self.append(chunk.get(..read).unwrap_or_default());
        }
        Ok(())
    }

    pub(super) fn append(&self, bytes: &[u8]) {
        self.window().bytes.extend_from_slice(bytes);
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
                let Some(acknowledged) =
                    offset.checked_sub(window.start_offset).and_then(|acknowledged| usize::try_from(acknowledged).ok())
                else {
                    return Err(Refusal::new(Code::Stale, "the output at this offset was already read and discarded"));
                };
                if acknowledged > window.bytes.len() {
                    return Err(Refusal::invalid("invalid offset: it is past the end of the output"));
                }
                window.bytes.advance(acknowledged);
                window.start_offset = offset;
                let part = window.bytes.get(..count).unwrap_or(&window.bytes);
                (Bytes::copy_from_slice(part), acknowledged > 0)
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
