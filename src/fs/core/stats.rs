//! `vms/ID/stats` and `nodes/NAME/stats`: live metrics, sampled at each read by the node that has them.

use super::server::Server;
use super::streams::{self, StreamChunk, StreamHandle, StreamPosition};
use super::table::RequestContext;
use super::tree::{Handle, OpenMode};
use crate::engine::state::VmId;
use crate::fs::forward;
use crate::text::{Refusal, kv::KeyValues};
use futures::future::BoxFuture;
use std::sync::Arc;

fn print(lines: impl IntoIterator<Item = (&'static str, String)>) -> String {
    lines.into_iter().fold(KeyValues::new(), |text, (key, value)| text.line(key, value)).print()
}

pub(crate) fn open_vm(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_vm_file(request, "stats", mode, forward::READ_TIMEOUT)? {
        return Ok(forwarded);
    }
    let (server, vm) = (request.server.clone(), VmId(request.object));
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let stats = server.host().vm_stats(vm);
        Box::pin(
            async move { Ok(StreamChunk { text: print(stats.await?).into(), upto: range.after, part: 0, end: true }) },
        )
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

/// This node's Raft health and clock offset, which its `status` also shows.
fn raft_lines(server: &Server) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let health = server.engine().health();
    let quorum = if health.quorum { "yes" } else { "no" };
    let offset = server.host().status().into_iter().find(|(key, _)| key == "clock-offset");
    let lines = [
        ("raft-role", health.role.to_string()),
        ("raft-term", health.term.to_string()),
        ("raft-lag", health.lag.to_string()),
        ("quorum", quorum.to_owned()),
    ];
    lines.into_iter().chain(offset.map(|(_, offset)| ("clock-offset", offset)))
}

pub(crate) fn open_node(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "stats", mode)? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    let stats = move || server.host().node_stats().map(|lines| print(lines.into_iter().chain(raft_lines(&server))));
    Ok(streams::text(request, mode, stats))
}
