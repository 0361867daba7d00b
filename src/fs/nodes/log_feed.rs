//! `/nodes/NAME/work`: the log as it goes on, for a worker, which has none of its own. A record a line, in order, from wherever `from=SEQ`
//! says; where the records before have been cut, the snapshot first. For nodes and admins: there is nothing in it that is not in the tree, but
//! everything at once.

use crate::engine::Engine;
use crate::engine::log::feed::{FeedResponse, SnapshotReader, encode_records};
use crate::fs::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::{Handle, OpenMode};
use crate::text::Refusal;
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Records that are made into text at once.
const RECORDS_MAX: usize = 256;

/// Opens it.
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
    /// The one that is being told.
    snapshot: Mutex<Option<Arc<SnapshotReader>>>,
}

impl LogFeedSource {
    fn snapshot(&self) -> MutexGuard<'_, Option<Arc<SnapshotReader>>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn next_chunk(&self, range: StreamPosition) -> Result<StreamChunk, Refusal> {
        if range.part > 0 {
            // None: the stream was set back meanwhile, and nobody reads this any more.
            let reader = self.snapshot().clone().ok_or_else(|| Refusal::again("interrupted: it goes on elsewhere"))?;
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
