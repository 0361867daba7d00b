//! Presents a stream as a seekable file, for programs that seek on every regular file: Python's `r+` mode requires it,
//! and `head` and the shell's `read` seek back over what they have not used.
//!
//! A growing stream is read at true offsets. Any other can be rewound over the data just read, and skipped forward.
//! After a write, which resets the stream's cursor, any offset continues there.

use super::mountable::BLOCK_BYTES;
use super::sizes::MeasuredStream;
use blixard_fs_tree::{Completion, Handle, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, OnceCell};

/// The most data kept for rewinding: one read.
const WINDOW_BYTES_MAX: usize = BLOCK_BYTES as usize;

pub(super) struct SeekableStream(Arc<Shared>);

struct Shared {
    handle: Arc<dyn Handle>,
    growing: Option<Arc<MeasuredStream>>,
    /// `None` if it could not be measured. Reads in order may still work then, or report the cause.
    first_size: OnceCell<Option<u64>>,
    /// There has been a write since the last read.
    written: AtomicBool,
    window: Mutex<Window>,
}

/// The last data from the stream. It ends at the stream's cursor.
#[derive(Default)]
struct Window {
    start: u64,
    data: Vec<u8>,
}

impl SeekableStream {
    pub(super) fn new(handle: Arc<dyn Handle>, growing: Option<Arc<MeasuredStream>>) -> SeekableStream {
        SeekableStream(Arc::new(Shared {
            handle,
            growing,
            first_size: OnceCell::new(),
            written: AtomicBool::new(false),
            window: Mutex::default(),
        }))
    }
}

impl Shared {
    async fn size_of(&self, growing: &MeasuredStream) -> Option<u64> {
        if let Some(size) = growing.reported_size() {
            return Some(size);
        }
        // The reader may have the size from a stat before its open, and stop at a short read.
        *self.first_size.get_or_init(|| async { StreamRequest::Size.measure(&*self.handle).await.ok() }).await
    }

    async fn read_in_order(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut window = self.window.lock().await;
        if self.written.swap(false, Ordering::SeqCst) {
            *window = Window { start: offset, data: Vec::new() };
        }
        loop {
            let Some(skipped) = offset.checked_sub(window.start) else {
                return Err(Refusal::invalid("invalid offset: this file is a stream; open it again to reread it"));
            };
            let rest = usize::try_from(skipped).ok().and_then(|skipped| window.data.get(skipped..));
            if let Some(part) = rest.and_then(|rest| rest.chunks(count.max(1)).next()) {
                return Ok(Bytes::copy_from_slice(part));
            }
            let part = self.handle.read(StreamRequest::Next.encode(), count).resolve().await?;
            if part.is_empty() {
                return Ok(part);
            }
            if window.data.len() + part.len() > WINDOW_BYTES_MAX {
                *window = Window { start: window.start + window.data.len() as u64, data: Vec::new() };
            }
            window.data.extend_from_slice(&part);
        }
    }
}

impl Handle for SeekableStream {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let stream = self.0.clone();
        Completion::Later(Box::pin(async move {
            if let Some(growing) = &stream.growing
                && let Some(size) = stream.size_of(growing).await
            {
                return growing.read_at(offset, count, size).await;
            }
            stream.read_in_order(offset, count).await
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.0.written.store(true, Ordering::SeqCst);
        self.0.handle.write(offset, data)
    }
}
