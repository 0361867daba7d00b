//! Reports an incomplete text at close(2) and fsync(2).
//!
//! The tree holds a chunk of `jobs/routes` that ends inside a line until the rest arrives, and drops it if none does.
//! The write has succeeded by then, so only the close can tell the writer.

use blixard_fs_tree::{Completion, Handle, ends_mid_line};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct ChunkedText {
    pub(super) handle: Arc<dyn Handle>,
    is_incomplete: AtomicBool,
}

impl ChunkedText {
    pub(super) fn new(handle: Arc<dyn Handle>) -> ChunkedText {
        ChunkedText { handle, is_incomplete: AtomicBool::new(false) }
    }

    /// Whether the tree holds a chunk that it has not saved.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::SeqCst)
    }

    pub(super) fn write(self: &Arc<Self>, offset: u64, data: Bytes) -> Completion<usize> {
        let (text, is_held) = (self.clone(), ends_mid_line(&data));
        let writing = self.handle.write(offset, data);
        Completion::Later(Box::pin(async move {
            let written = writing.resolve().await;
            text.is_incomplete.store(is_held && written.is_ok(), Ordering::SeqCst);
            written
        }))
    }
}
