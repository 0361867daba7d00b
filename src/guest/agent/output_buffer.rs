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
const PIECE_BYTES: usize = 64 << 10;
/// An upper bound on the output that a pseudo-terminal buffers, in bytes. FIONREAD reports only part of it.
const TERMINAL_BUFFER_BYTES: u64 = 128 << 10;

#[derive(Debug, Default)]
struct Window {
    /// Where in the stream it begins.
    begins: u64,
    bytes: BytesMut,
    /// Nothing follows.
    ended: bool,
}

/// One output of a command.
#[derive(Debug, Default)]
pub(super) struct Printed {
    window: Mutex<Window>,
    /// Counts the changes of the window, whoever makes them.
    changed: watch::Sender<u64>,
}

impl Printed {
    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_changed(&self) {
        self.changed.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Takes all that the command prints, until nobody can print any more, or its first process is `gone`: then what the pipe still has
    /// belongs to it, and no more.
    pub(super) async fn take(&self, pipe: &Receiver, gone: CancellationToken) {
        let mut piece = vec![0; PIECE_BYTES];
        let mut changes = self.changed.subscribe();
        // Limits the reads after `gone`: a daemon may go on writing for ever.
        let mut remaining: Option<u64> = None;
        while remaining != Some(0) {
            if remaining.is_none() && gone.is_cancelled() {
                remaining = Some(rustix::io::ioctl_fionread(pipe).unwrap_or(0).max(TERMINAL_BUFFER_BYTES));
            }
            changes.borrow_and_update();
            if self.window().bytes.len() + PIECE_BYTES > WINDOW_BYTES {
                // The sender is `self`: it does not go.
                let _ = changes.changed().await;
                continue;
            }
            let read = match pipe.try_read(&mut piece) {
                // The runtime may not have heard yet that there is something: the pipe itself says so.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && gone.is_cancelled() => {
                    rustix::io::read(pipe, &mut piece).unwrap_or(0)
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::select! {
                        ready = pipe.readable() => if ready.is_err() { break },
                        () = gone.cancelled() => {}
                    }
                    continue;
                }
                read => read.unwrap_or(0),
            };
            if read == 0 {
                break;
            }
            remaining = remaining.map(|bytes| bytes.saturating_sub(read as u64));
            self.window().bytes.extend_from_slice(piece.get(..read).unwrap_or_default());
            self.has_changed();
        }
        self.end();
    }

    /// Nothing follows.
    pub(super) fn end(&self) {
        self.window().ended = true;
        self.has_changed();
    }

    /// At most so many bytes from this offset on, when there are some; nothing: that was all. Who asks has all that came before.
    pub(super) async fn read(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            let (found, freed) = {
                let mut window = self.window();
                let Some(had) = offset.checked_sub(window.begins).and_then(|had| usize::try_from(had).ok()) else {
                    return Err(Refusal::new(Code::Stale, "what was printed there is not here any more: it was taken"));
                };
                if had > window.bytes.len() {
                    return Err(Refusal::invalid("invalid offset: so much was not printed yet"));
                }
                window.bytes.advance(had);
                window.begins = offset;
                let part = window.bytes.get(..count).unwrap_or(&window.bytes);
                (Bytes::copy_from_slice(part), had > 0)
            };
            if freed {
                self.has_changed();
            }
            if !found.is_empty() || self.window().ended {
                return Ok(found);
            }
            let _ = changes.changed().await;
        }
    }
}
