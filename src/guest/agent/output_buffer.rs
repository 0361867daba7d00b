//! What a command prints, kept until the host has it: a window on a stream. A command whose output nobody takes waits, as at a pipe.

use crate::text::{Code, Refusal};
use bytes::{Buf, Bytes, BytesMut};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::net::unix::pipe::Receiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// So much is kept of each output, in bytes.
const WINDOW_BYTES: usize = 256 << 10;
/// So much is taken from the pipe at once, in bytes: what it holds.
const CHUNK_BYTES: usize = 64 << 10;
/// An upper bound on the output that a pseudo-terminal buffers, in bytes. FIONREAD reports only part of it.
const TERMINAL_BUFFER_BYTES: u64 = 128 << 10;

#[derive(Debug, Default)]
struct OutputWindow {
    /// Where in the stream it begins.
    start_offset: u64,
    bytes: BytesMut,
    /// Nothing follows.
    ended: bool,
}

/// One output of a command.
#[derive(Debug, Default)]
pub(super) struct GuestOutputBuffer {
    window: Mutex<OutputWindow>,
    /// Counts the changes of the window, whoever makes them.
    changed: watch::Sender<u64>,
}

impl GuestOutputBuffer {
    fn window(&self) -> MutexGuard<'_, OutputWindow> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify_changed(&self) {
        self.changed.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Takes all that the command prints, until nobody can print any more, or its first process is `exited`: then what the pipe still has
    /// belongs to it, and no more.
    pub(super) async fn fill_from(&self, pipe: &Receiver, exited: CancellationToken) {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut changes = self.changed.subscribe();
        // Limits the reads after `exited`: a daemon may go on writing for ever.
        let mut remaining: Option<u64> = None;
        while remaining != Some(0) {
            if remaining.is_none() && exited.is_cancelled() {
                remaining = Some(rustix::io::ioctl_fionread(pipe).unwrap_or(0).max(TERMINAL_BUFFER_BYTES));
            }
            changes.borrow_and_update();
            if self.window().bytes.len() + CHUNK_BYTES > WINDOW_BYTES {
                // The sender is `self`: it does not go.
                let _ = changes.changed().await;
                continue;
            }
            let read = match pipe.try_read(&mut chunk) {
                // The runtime may not have heard yet that there is something: the pipe itself says so.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && exited.is_cancelled() => {
                    rustix::io::read(pipe, &mut chunk).unwrap_or(0)
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::select! {
                        ready = pipe.readable() => if ready.is_err() { break },
                        () = exited.cancelled() => {}
                    }
                    continue;
                }
                read => read.unwrap_or(0),
            };
            if read == 0 {
                break;
            }
            remaining = remaining.map(|bytes| bytes.saturating_sub(read as u64));
            self.window().bytes.extend_from_slice(chunk.get(..read).unwrap_or_default());
            self.notify_changed();
        }
        self.finish();
    }

    /// Nothing follows.
    pub(super) fn finish(&self) {
        self.window().ended = true;
        self.notify_changed();
    }

    /// At most so many bytes from this offset on, when there are some; nothing: that was all. Who asks has all that came before.
    pub(super) async fn read(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            let (data, freed) = {
                let mut window = self.window();
                let Some(acknowledged) =
                    offset.checked_sub(window.start_offset).and_then(|acknowledged| usize::try_from(acknowledged).ok())
                else {
                    return Err(Refusal::new(Code::Stale, "what was printed there is not here any more: it was taken"));
                };
                if acknowledged > window.bytes.len() {
                    return Err(Refusal::invalid("invalid offset: so much was not printed yet"));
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
            let _ = changes.changed().await;
        }
    }
}
