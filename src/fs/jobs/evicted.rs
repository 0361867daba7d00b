//! `jobs/evicted`: serves evicted jobs to workers, which have no archive.

use crate::core::evicted::fetch::respond;
use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;

const USAGE: &str = "# For workers: write seq=SEQ jobs=ID,ID and read those jobs, in an internal format.\n";

pub(super) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(EvictedJobsHandle { open: OpenContext::of(request), reply: ReplyBuffer::default() }))
}

struct EvictedJobsHandle {
    open: OpenContext,
    reply: ReplyBuffer,
}

impl Handle for EvictedJobsHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let open = self.open.clone();
        self.reply.compute(data.len(), async move { open.record_error(respond(open.server.engine(), &data).await) })
    }

    /// The jobs include their environments.
    fn is_confidential(&self) -> bool {
        true
    }
}
