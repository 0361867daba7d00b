//! What is made as it is read: a thread writes, and no more than a few pieces wait to be read.

use bytes::{Bytes, BytesMut};
use std::io::{self, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// The size of a piece, in bytes: what a read over 9P or FUSE takes at most.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;
/// How many pieces wait to be read.
const QUEUED_CHUNKS_MAX: usize = 4;
/// What nobody has read a piece of for so long is given up: its thread is for others.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A piece on its way to its reader; the last one says so, since a channel that has ended may have ended too early.
enum StreamMessage {
    Bytes(Bytes),
    End,
    Failed(String),
}

/// Who reads it.
#[derive(Debug)]
pub struct ChunkReader {
    chunks: mpsc::Receiver<StreamMessage>,
    pending: Bytes,
    ended: bool,
}

/// Sends what is written to it in pieces.
pub(crate) struct ChunkWriter {
    buffer: BytesMut,
    sender: mpsc::Sender<StreamMessage>,
    runtime: Handle,
}

impl ChunkWriter {
    fn send(&self, chunk: StreamMessage) -> io::Result<()> {
        // A thread of the runtime's for what blocks: nothing else waits for it.
        self.runtime
            .block_on(self.sender.send_timeout(chunk, IDLE_TIMEOUT))
            .map_err(|_closed_or_timed_out| io::Error::from(io::ErrorKind::BrokenPipe))
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(bytes.get(..count).unwrap_or(bytes));
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        let chunk = self.buffer.split().freeze();
        if chunk.is_empty() { Ok(()) } else { self.send(StreamMessage::Bytes(chunk)) }
    }
}

impl ChunkReader {
    /// Begins to write, on a thread of the runtime's that is for what blocks; it ends with the reader, and the permit with it.
    pub(crate) fn spawn(
        permit: OwnedSemaphorePermit,
        write: impl FnOnce(&mut ChunkWriter) -> io::Result<()> + Send + 'static,
    ) -> ChunkReader {
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut out = ChunkWriter { buffer: BytesMut::with_capacity(CHUNK_BYTES), sender, runtime };
            let last = match write(&mut out).and_then(|()| out.flush()) {
                Ok(()) => StreamMessage::End,
                Err(error) => StreamMessage::Failed(error.to_string()),
            };
            if out.send(last).is_err() {
                tracing::debug!("what was made as it was read was not read to its end");
            }
        });
        ChunkReader { chunks, pending: Bytes::new(), ended: false }
    }

    /// Up to `count` bytes more; none at its end. Dropping the future loses nothing.
    ///
    /// # Errors
    /// It ended before its end: nobody had read for too long, or it could not be written.
    pub async fn read(&mut self, count: usize) -> Result<Bytes, String> {
        while self.pending.is_empty() && !self.ended {
            match self.chunks.recv().await {
                Some(StreamMessage::Bytes(bytes)) => self.pending = bytes,
                Some(StreamMessage::End) => self.ended = true,
                Some(StreamMessage::Failed(reason)) => return Err(format!("it can't be read to its end: {reason}")),
                None => {
                    return Err(format!(
                        "interrupted: it was given up before its end, as what nobody reads for {} s: begin anew",
                        IDLE_TIMEOUT.as_secs()
                    ));
                }
            }
        }
        Ok(self.pending.split_to(count.min(self.pending.len())))
    }
}
