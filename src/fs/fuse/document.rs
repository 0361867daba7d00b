//! Reports an incomplete document, such as user data, a disk or an OpenTofu state, at close(2) and fsync(2).
//!
//! The tree accepts every write that more data could still make valid. If the data ends there, only the close can tell
//! the writer. The tree answers an empty write with the outcome.

use blixard_api::document::CONFIRM_OFFSET;
use blixard_fs_tree::{Completion, Handle};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct Document {
    pub(super) handle: Arc<dyn Handle>,
    /// A write has succeeded since the last confirmation. A shell closes copies of a descriptor before any write.
    is_unconfirmed: AtomicBool,
}

impl Document {
    pub(super) fn new(handle: Arc<dyn Handle>) -> Document {
        Document { handle, is_unconfirmed: AtomicBool::new(false) }
    }

    pub(super) fn write(self: &Arc<Self>, offset: u64, data: Bytes) -> Completion<usize> {
        let (document, writing) = (self.clone(), self.handle.write(offset, data));
        Completion::Later(Box::pin(async move {
            let written = writing.resolve().await;
            document.is_unconfirmed.store(written.is_ok(), Ordering::SeqCst);
            written
        }))
    }

    /// Fails if the tree has accepted data that it will not save.
    pub(super) fn confirm(&self) -> Completion<usize> {
        match self.is_unconfirmed.swap(false, Ordering::SeqCst) {
            true => self.handle.write(CONFIRM_OFFSET, Bytes::new()),
            false => Completion::Now(Ok(0)),
        }
    }
}
