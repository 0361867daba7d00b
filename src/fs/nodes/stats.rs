//! `nodes/NAME/stats`: live metrics, sampled at each read by that node.

use crate::core::server::Server;
use crate::core::streams;
use crate::core::table::RequestContext;
use crate::forward;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Refusal, kv::KeyValues};
use std::sync::Arc;

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "stats", mode)? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    let stats = move || server.host().node_stats().map(|lines| print(lines.into_iter().chain(raft_lines(&server))));
    Ok(streams::text(request, mode, stats))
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

fn print(lines: impl IntoIterator<Item = (&'static str, String)>) -> String {
    lines.into_iter().fold(KeyValues::new(), |text, (key, value)| text.line(key, value)).print()
}
