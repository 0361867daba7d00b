//! The bounded queue between an open `images/NAME/data` and the task that imports it.

use super::source::Chunk;
use blixard_engine::local::upload::{self, UploadFailure, UploadReceiver, UploadSender};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Writes that wait for the disk, of at most 1 MiB each. They let the client send while the node hashes.
const QUEUED_WRITES_MAX: usize = 8;

/// State shared with the stream of writes.
#[derive(Debug, Default)]
struct UploadStatus {
    /// The size that was set with ftruncate(2), which is how cp(1) ends a file with a hole.
    truncated_to: AtomicU64,
}

/// The writing end of an upload.
#[derive(Debug)]
pub struct Upload {
    queue: UploadSender<Chunk>,
    status: Arc<UploadStatus>,
}

/// The reading end of an upload.
#[derive(Debug)]
pub(super) struct UploadInput {
    queue: Option<UploadReceiver<Chunk>>,
    failure: UploadFailure,
    status: Arc<UploadStatus>,
}

pub(super) fn channel() -> (Upload, UploadInput) {
    let cancelled = Refusal::busy("busy: the import was cancelled or taken over; see the image's status");
    let ((queue, receiver), status) = (upload::channel(QUEUED_WRITES_MAX, cancelled), Arc::<UploadStatus>::default());
    let input = UploadInput { failure: receiver.failure(), queue: Some(receiver), status: status.clone() };
    (Upload { queue, status }, input)
}

impl Upload {
    /// Queues a write. Offsets must not go back; a gap is a hole.
    ///
    /// # Errors
    /// The import has failed or was cancelled.
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), Refusal> {
        self.queue.write(Chunk { offset, data, verdict: None }).await
    }

    /// Checks the writes so far.
    ///
    /// # Errors
    /// The import has failed, or the file's size or headers show that it would fail if the upload ended here.
    pub async fn check(&self) -> Result<(), Refusal> {
        let offset = self.status.truncated_to.load(Ordering::SeqCst);
        self.queue.check(|verdict| Chunk { offset, data: Bytes::new(), verdict: Some(verdict) }).await
    }

    /// Marks the upload as complete. It ends when this is dropped.
    pub fn finish(&self) {
        self.queue.finish();
    }
}

impl UploadInput {
    /// The writes, in order. None after the first call.
    pub(super) fn take(&mut self) -> Option<BoxStream<'static, Result<Chunk, Refusal>>> {
        let (queue, status) = (self.queue.take()?, self.status.clone());
        let writes =
            stream::try_unfold(queue, |mut queue| async move { Ok(queue.next().await?.map(|chunk| (chunk, queue))) });
        let end = stream::once(async move {
            Ok(Chunk { offset: status.truncated_to.load(Ordering::SeqCst), data: Bytes::new(), verdict: None })
        });
        Some(writes.chain(end).boxed())
    }

    /// Sets the error of later writes. Call it before the stream is dropped.
    pub(super) fn fail(&self, refusal: &Refusal) {
        self.failure.set(refusal.clone());
    }

    /// Makes the upload at least this long.
    pub(super) fn extend_to(&self, bytes: u64) {
        self.status.truncated_to.fetch_max(bytes, Ordering::SeqCst);
    }
}
