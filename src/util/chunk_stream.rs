//! Streams generated data to a reader. A blocking thread writes it into a bounded channel of chunks.

use crate::task::TaskKind;
use bytes::{Bytes, BytesMut};
use std::io::{self, Write};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

static WRITER: TaskKind = TaskKind::new("stream-writer");

/// The chunk size: the largest read over 9P or FUSE.
pub const CHUNK_BYTES: usize = 64 * 1024;
/// How many chunks may wait to be read.
const QUEUED_CHUNKS_MAX: usize = 4;
/// A stream that is not read for this long is abandoned, to free its thread.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A message to the reader. The end is explicit, because a closed channel may mean that the stream was cut short.
enum StreamMessage {
    Bytes(Bytes),
    End,
    Failed(String),
}

/// The reading end of a stream.
#[derive(Debug)]
pub struct ChunkReader {
    chunks: mpsc::Receiver<StreamMessage>,
    pending: Bytes,
    ended: bool,
    length: Option<u64>,
}

/// The writing end. It splits the data into chunks.
pub struct ChunkWriter {
    buffer: BytesMut,
    sender: mpsc::Sender<StreamMessage>,
    runtime: Handle,
}

impl ChunkWriter {
    fn send(&self, chunk: StreamMessage) -> io::Result<()> {
        // Blocking is safe here: this runs on the runtime's blocking pool.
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
    /// Runs `write` on the runtime's blocking pool. Dropping the reader stops it, which releases `permit`.
    pub fn spawn(
        permit: OwnedSemaphorePermit,
        write: impl FnOnce(&mut ChunkWriter) -> io::Result<()> + Send + 'static,
    ) -> ChunkReader {
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut out = ChunkWriter { buffer: BytesMut::with_capacity(CHUNK_BYTES), sender, runtime };
            let writing = WRITER.track_blocking(|| write(&mut out).and_then(|()| out.flush()));
            let last = match writing() {
                Ok(Ok(())) => StreamMessage::End,
                Ok(Err(error)) => StreamMessage::Failed(error.to_string()),
                Err(panic) => StreamMessage::Failed(panic),
            };
            if out.send(last).is_err() {
                crate::debug!("a stream was not read to its end");
            }
        });
        ChunkReader { chunks, pending: Bytes::new(), ended: false, length: None }
    }

    /// Declares the total length of the data.
    pub fn with_length(self, length: u64) -> ChunkReader {
        ChunkReader { length: Some(length), ..self }
    }

    /// The total length of the data, if it is known in advance.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// Reads up to `count` bytes. Returns no bytes at the end. Cancel safe.
    ///
    /// # Errors
    /// The stream was cut short, because the reader was idle for too long or the writer failed.
    pub async fn read(&mut self, count: usize) -> Result<Bytes, String> {
        while self.pending.is_empty() && !self.ended {
            match self.chunks.recv().await {
                Some(StreamMessage::Bytes(bytes)) => self.pending = bytes,
                Some(StreamMessage::End) => self.ended = true,
                Some(StreamMessage::Failed(reason)) => {
                    return Err(format!("cannot generate the rest of the data: {reason}"));
                }
                None => {
                    return Err(format!(
                        "interrupted: the stream was abandoned, which happens after {} s without a read: start again",
                        IDLE_TIMEOUT.as_secs()
                    ));
                }
            }
        }
        Ok(self.pending.split_to(count.min(self.pending.len())))
    }
}
