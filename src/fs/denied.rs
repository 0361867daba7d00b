//! `vms/ID/denied` and `jobs/ID/denied`: what the gateway of a guest's node has refused it.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_state::{Guest, JobId, VmId};
use blixard_fs_tree::{Handle, OpenMode, gone};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;

pub(crate) const HELP: &str = "what it could not reach with names in egress=, how often, when and why";

pub(crate) fn open_vm(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let forwarded = forward::open_vm_file(request, "denied", mode, forward::READ_TIMEOUT)?;
    Ok(forwarded.unwrap_or_else(|| open_here(request, mode, Guest::Vm(VmId(request.object)))))
}

pub(crate) fn open_job(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let job = request.state.jobs.summary(JobId(request.object)).ok_or_else(gone)?;
    match job.node.filter(|node| *node != request.server.node()) {
        Some(node) => forward::open_job_file(request, node, "denied", mode),
        None => Ok(open_here(request, mode, Guest::Job(job.id))),
    }
}

fn open_here(request: &RequestContext<'_>, mode: OpenMode, guest: Guest) -> Arc<dyn Handle> {
    let server = request.server.clone();
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let text = server.host().denied(guest);
        Box::pin(async move { Ok(StreamChunk { text: text.await.into(), upto: range.after, part: 0, end: true }) })
    });
    Arc::new(StreamHandle::new(request, mode, 0, source))
}
