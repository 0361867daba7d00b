//! What is made as it is read: a thread writes, and no more than a few pieces wait to be read.

use bytes::{Bytes, BytesMut};
use std::io::{self, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// The size of a piece, in bytes: what a read over 9P or FUSE takes at most.
pub(crate) const PIECE_BYTES: usize = 64 * 1024;
/// How many pieces wait to be read.
const PIECES_MAX: usize = 4;
/// What nobody has read a piece of for so long is given up: its thread is for others.
const READ_WITHIN: Duration = Duration::from_secs(60);

/// A piece on its way to its reader; the last one says so, since a channel that has ended may have ended too early.
enum Piece {
    Bytes(Bytes),
    End,
    Fault(String),
}

/// Who reads it.
#[derive(Debug)]
pub struct PieceReader {
    pieces: mpsc::Receiver<Piece>,
    pending: Bytes,
    ended: bool,
}

/// Sends what is written to it in pieces.
pub(crate) struct Pieces {
    gathered: BytesMut,
    to: mpsc::Sender<Piece>,
    runtime: Handle,
}

impl Pieces {
    fn send(&self, piece: Piece) -> io::Result<()> {
        // A thread of the runtime's for what blocks: nothing else waits for it.
        self.runtime
            .block_on(self.to.send_timeout(piece, READ_WITHIN))
            .map_err(|_gone_or_late| io::Error::from(io::ErrorKind::BrokenPipe))
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(PIECE_BYTES - self.gathered.len());
        self.gathered.extend_from_slice(bytes.get(..count).unwrap_or(bytes));
        if self.gathered.len() >= PIECE_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        let piece = self.gathered.split().freeze();
        if piece.is_empty() { Ok(()) } else { self.send(Piece::Bytes(piece)) }
    }
}

impl PieceReader {
    /// Begins to write, on a thread of the runtime's that is for what blocks; it ends with the reader, and the permit with it.
    pub(crate) fn begin(
        permit: OwnedSemaphorePermit,
        write: impl FnOnce(&mut Pieces) -> io::Result<()> + Send + 'static,
    ) -> PieceReader {
        let (to, pieces) = mpsc::channel(PIECES_MAX);
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut out = Pieces { gathered: BytesMut::with_capacity(PIECE_BYTES), to, runtime };
            let last = match write(&mut out).and_then(|()| out.flush()) {
                Ok(()) => Piece::End,
                Err(error) => Piece::Fault(error.to_string()),
            };
            if out.send(last).is_err() {
                tracing::debug!("what was made as it was read was not read to its end");
            }
        });
        PieceReader { pieces, pending: Bytes::new(), ended: false }
    }

    /// Up to `count` bytes more; none at its end. Dropping the future loses nothing.
    ///
    /// # Errors
    /// It ended before its end: nobody had read for too long, or it could not be written.
    pub async fn read(&mut self, count: usize) -> Result<Bytes, String> {
        while self.pending.is_empty() && !self.ended {
            match self.pieces.recv().await {
                Some(Piece::Bytes(bytes)) => self.pending = bytes,
                Some(Piece::End) => self.ended = true,
                Some(Piece::Fault(why)) => return Err(format!("it can't be read to its end: {why}")),
                None => {
                    return Err(format!(
                        "interrupted: it was given up before its end, as what nobody reads for {} s: begin anew",
                        READ_WITHIN.as_secs()
                    ));
                }
            }
        }
        Ok(self.pending.split_to(count.min(self.pending.len())))
    }
}
