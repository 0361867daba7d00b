//! `images/NAME/data`: the file of an imported image. It is written once, in order, and the close ends the upload.
//!
//! It is seekable, because cp(1) seeks over the holes of a sparse file and other nodes resume a fetch at an offset.

use super::image;
use crate::core::commit::{self, End, Progress, Sink, WriteError};
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::server::Server;
use crate::core::table::{BlobFile, RequestContext};
use crate::forward;
use blixard_engine_services::images::{ImageStore, Upload};
use blixard_engine_state::{Image, ImageId};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;

pub(super) static DATA: BlobFile = BlobFile { open, size, truncate: Some(truncate) };

/// The largest read, which is also the largest 9P message.
const READ_BYTES_MAX: u64 = 1 << 20;

fn store(server: &Server) -> Result<&Arc<ImageStore>, Refusal> {
    server.image_store().ok_or_else(|| Refusal::new(Code::Unsupported, "this node has no image store"))
}

/// Only a ready, imported image has contents.
fn readable_bytes(image: &Image) -> u64 {
    if image.disk.is_some() && !image.nodes.is_empty() { image.size_bytes } else { 0 }
}

fn size(request: &RequestContext<'_>) -> u64 {
    image(request).map_or(0, readable_bytes)
}

fn truncate(request: &RequestContext<'_>, bytes: u64) {
    if let Some(store) = request.server.image_store() {
        store.truncate_upload(ImageId(request.object), bytes);
    }
}

fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (image, open) = (image(request)?, OpenContext::of(request));
    let size_bytes = readable_bytes(image);
    if mode.write {
        // The mode bits allow the open. Any error is deferred to the write, where every client reports it.
        let upload = match image.import {
            Some(_) => store(request.server).and_then(|store| store.start_upload(image)),
            None => Err(Refusal::invalid("invalid write: this is a kernel image; import a disk under another name")),
        };
        return Ok(commit::open(open, ImageSink(upload), commit::write_only));
    }
    if size_bytes > 0 && !image.nodes.contains(&request.server.node()) {
        return forward::open_image(request, image, mode);
    }
    Ok(Arc::new(ImageReadHandle { open, sha256: image.sha256.as_str().into(), size_bytes }))
}

struct ImageReadHandle {
    open: OpenContext,
    sha256: Arc<str>,
    size_bytes: u64,
}

impl Handle for ImageReadHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let left = self.size_bytes.saturating_sub(offset).min(READ_BYTES_MAX);
        let count = count.min(usize::try_from(left).unwrap_or(0));
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        let (open, sha256) = (self.open.clone(), self.sha256.clone());
        Completion::Later(Box::pin(async move {
            open.record_error(store(&open.server)?.read(&sha256, offset, count).await)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}

/// The import checks the offsets and the size.
struct ImageSink(Result<Upload, Refusal>);

impl Sink for ImageSink {
    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        self.0.as_ref().map_err(Refusal::clone)?.write(offset, data).await?;
        Ok(Progress::Accepted)
    }

    async fn confirm(&mut self) -> Result<(), Refusal> {
        self.0.as_ref().map_err(Refusal::clone)?.check().await
    }

    fn cancelled(&self) -> Option<Refusal> {
        None
    }

    fn close(&mut self, end: End) -> Result<(), Refusal> {
        if let (Ok(upload), End::Closed { .. }) = (&self.0, end) {
            upload.finish();
        }
        Ok(())
    }
}
