//! `nodes/NAME/leaks`: the differences between a host and the state, found at each read by that node.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Longer than the slowest check: the period that confirms a difference, and three scans that time out.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(40);

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_slow_node_file(request, "leaks", mode, Some(FORWARD_TIMEOUT))? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let leaks = server.host().leaks();
        Box::pin(async move { Ok(StreamChunk { text: leaks.await?.into(), upto: range.after, part: 0, end: true }) })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}
