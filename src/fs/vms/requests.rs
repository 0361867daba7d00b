//! `vms/ID/requests`: the recent requests to a VM's names, from the gateways of all nodes.

use crate::core::streams::{StreamChunk, StreamHandle, StreamPosition};
use crate::core::table::RequestContext;
use crate::forward::PeerText;
use blixard_engine_state::VmId;
use blixard_fs_tree::{AUTH_BY_NODE, Handle, OpenMode};
use blixard_text::{Refusal, one_line};
use futures::future::{BoxFuture, join, join_all};
use std::sync::Arc;

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (server, vm) = (request.server.clone(), VmId(request.object));
    // The node that the user has asked gathers the parts.
    let is_forwarded = request.caller.authenticated_by == AUTH_BY_NODE;
    let has_names = request.state.vms.get(vm).is_some_and(|vm| !vm.spec.serving.http.is_empty());
    let mut peers = Vec::new();
    for (node, listener) in request.state.listeners() {
        if has_names && !is_forwarded && listener.port.is_some() && node.id != server.node() {
            peers.push(PeerText::new(request, node, format!("vms/{vm}/requests"), mode)?);
        }
    }
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let gathering = join(server.host().requests(vm), join_all(peers.iter().cloned().map(PeerText::read)));
        Box::pin(async move {
            let (own, others) = gathering.await;
            Ok(StreamChunk { text: merge(own, others).into(), upto: range.after, part: 0, end: true })
        })
    });
    Ok(Arc::new(StreamHandle::new(request, mode, 0, source)))
}

/// Each line starts with its time. A node that is missing gets a comment, which sorts before those.
fn merge(mut text: String, others: Vec<Result<String, Refusal>>) -> String {
    for other in others {
        text += &other.unwrap_or_else(|refusal| format!("# incomplete: {}\n", one_line(&refusal.message)));
    }
    let mut lines = Vec::from_iter(text.split_inclusive('\n'));
    lines.sort_unstable();
    lines.concat()
}
