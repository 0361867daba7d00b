//! The bounded queue between an open `images/NAME/data` and the task that imports it.

use super::import::Chunk;
use super::store::{ImageStore, ImportId};
use crate::engine::state::image::{ImageSource, ImportStatus};
use crate::engine::state::{Image, ImageId};
use crate::text::Refusal;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

/// Writes that wait for the disk, of at most 1 MiB each. They let the client send while the node hashes.
const QUEUED_WRITES_MAX: usize = 8;

/// State shared by both ends of an upload.
#[derive(Debug, Default)]
struct UploadStatus {
    /// The writer closed the file. Without this, the end of the queue is an interruption.
    closed: AtomicBool,
    /// The size that was set with ftruncate(2), which is how cp(1) ends a file with a hole.
    truncated_to: AtomicU64,
    failure: OnceLock<Refusal>,
}

/// The writing end of an upload.
#[derive(Debug)]
pub struct Upload {
    queue: mpsc::Sender<Chunk>,
    status: Arc<UploadStatus>,
}

/// The reading end of an upload.
#[derive(Debug)]
pub(super) struct UploadInput {
    queue: Option<mpsc::Receiver<Chunk>>,
    status: Arc<UploadStatus>,
}

impl ImageStore {
    /// Starts the upload of an image.
    ///
    /// # Errors
    /// EBUSY: the image does not wait for one.
    pub fn start_upload(&self, image: &Image) -> Result<Upload, Refusal> {
        let name = &image.name;
        let busy = |reason: &str| Refusal::busy(format!("image '{name}' is busy: {reason}"));
        let (Some(id), Some(import)) = (ImportId::active(image), &image.import) else {
            return Err(busy(match image.failure() {
                Some(_) => "its import has failed; write its name to images/new to try again",
                None => "it is ready and cannot be changed; import the file under another name",
            }));
        };
        let mut uploads = self.uploads();
        let is_pending = import.status == ImportStatus::Pending && import.request.source == ImageSource::Upload;
        if !is_pending || uploads.contains_key(&id) {
            return Err(busy("another import is writing it"));
        }
        let ((queue, receiver), status) = (mpsc::channel(QUEUED_WRITES_MAX), Arc::<UploadStatus>::default());
        uploads.insert(id, UploadInput { queue: Some(receiver), status: status.clone() });
        self.wake.notify_one();
        Ok(Upload { queue, status })
    }

    /// Makes the upload of an image at least this long.
    pub fn truncate_upload(&self, image: ImageId, bytes: u64) {
        for (_, input) in self.uploads().iter().filter(|(id, _)| id.image == image) {
            input.status.truncated_to.fetch_max(bytes, Ordering::SeqCst);
        }
    }
}

impl Upload {
    /// Queues a write. Offsets must not go back; a gap is a hole.
    ///
    /// # Errors
    /// The import has failed or was cancelled.
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), Refusal> {
        let ended = || Refusal::busy("busy: the import was cancelled or taken over; see the image's status");
        let sent = self.queue.send(Chunk { offset, data }).await;
        sent.map_err(|_| self.status.failure.get().cloned().unwrap_or_else(ended))
    }

    /// Marks the upload as complete. It ends when this is dropped.
    pub fn close(&self) {
        self.status.closed.store(true, Ordering::SeqCst);
    }
}

impl UploadInput {
    /// The writes, in order. None after the first call.
    pub(super) fn take(&mut self) -> Option<BoxStream<'static, Result<Chunk, Refusal>>> {
        let (mut queue, status) = (self.queue.take()?, self.status.clone());
        let writes = stream::poll_fn(move |context| queue.poll_recv(context)).map(Ok);
        let end = stream::once(async move {
            if !status.closed.load(Ordering::SeqCst) {
                return Err(Refusal::again("the upload was interrupted"));
            }
            Ok(Chunk { offset: status.truncated_to.load(Ordering::SeqCst), data: Bytes::new() })
        });
        Some(writes.chain(end).boxed())
    }

    /// Sets the error of later writes. Call it before the stream is dropped.
    pub(super) fn fail(&self, refusal: &Refusal) {
        self.status.failure.get_or_init(|| refusal.clone());
    }
}
