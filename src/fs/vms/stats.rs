//! `vms/ID/stats`: live metrics, sampled at each read by the VM's node.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_state::VmId;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Refusal, kv::KeyValues};
use futures::future::BoxFuture;
use std::sync::Arc;

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_vm_file(request, "stats", mode, forward::READ_TIMEOUT)? {
        return Ok(forwarded);
    }
    let (server, vm) = (request.server.clone(), VmId(request.object));
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let stats = server.host().vm_stats(vm);
        Box::pin(async move {
            let text = stats.await?.into_iter().fold(KeyValues::new(), |text, (key, value)| text.line(key, value));
            Ok(StreamChunk { text: text.print().into(), upto: range.after, part: 0, end: true })
        })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}
