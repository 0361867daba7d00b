//! `/nodes/NAME/work`: the replication feed for workers, which have no log of their own.
//!
//! It streams one record per line, in order, starting at `from=SEQ`. If those records have been compacted, the snapshot
//! comes first. Only nodes and admins may read it: it holds nothing that the tree does not, but exposes all of it at
//! once.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use blixard_engine::Engine;
use blixard_engine_log::feed::{FeedResponse, SnapshotReader, encode_records};
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// The maximum number of records formatted per chunk.
const RECORDS_MAX: usize = 256;

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let feed = Arc::new(LogFeedSource { engine: request.server.engine().clone(), snapshot: Mutex::default() });
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let feed = feed.clone();
        Box::pin(async move { feed.next_chunk(range).await })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, request.state.seq(), source).resumable()))
}

struct LogFeedSource {
    engine: Engine,
    /// The snapshot being sent.
    snapshot: Mutex<Option<Arc<SnapshotReader>>>,
}

impl LogFeedSource {
    fn snapshot(&self) -> MutexGuard<'_, Option<Arc<SnapshotReader>>> {
        self.snapshot.lock()
    }

    async fn next_chunk(&self, range: StreamPosition) -> Result<StreamChunk, Refusal> {
        if range.part > 0 {
            // None: the stream was rewound meanwhile, so this chunk has no reader.
            let reader =
                self.snapshot().clone().ok_or_else(|| Refusal::again("interrupted: the stream was repositioned"))?;
            return self.snapshot_chunk(&reader, range).await;
        }
        self.snapshot().take();
        if self.engine.state().seq() <= range.after {
            return Ok(StreamChunk { text: Default::default(), upto: range.after, part: 0, end: false });
        }
        match self.engine.log_after(range.after, RECORDS_MAX).await? {
            FeedResponse::Records(records) => {
                let upto = records.last().map_or(range.after, |last| last.seq);
                Ok(StreamChunk { text: encode_records(&records).into(), upto, part: 0, end: false })
            }
            FeedResponse::Snapshot(reader) => {
                let reader = Arc::new(reader);
                *self.snapshot() = Some(reader.clone());
                self.snapshot_chunk(&reader, range).await
            }
        }
    }

    async fn snapshot_chunk(&self, reader: &SnapshotReader, range: StreamPosition) -> Result<StreamChunk, Refusal> {
        let (text, next) = reader.text(range.part).await?;
        let (upto, part) = match next {
            Some(next) => (range.after, next),
            None => (reader.seq(), 0),
        };
        Ok(StreamChunk { text: text.into(), upto, part, end: false })
    }
}
