//! The verb `extend-lease`. Only the node itself can take a lease, because its fences count from the request.

use crate::core::table::RequestContext;
use crate::core::verbs::{Attributes, LocalAction};
use crate::forward;
use blixard_fs_tree::OpenMode;
use blixard_text::{Refusal, duration};
use std::time::Duration;
use tokio::time::timeout;

/// As long as the package waits for a restart.
const DEFAULT_LENGTH_MS: u64 = 120_000;
/// The longest `lease.length`. A failover waits for the whole lease, and nothing can shorten it.
const LENGTH_MAX_MS: u64 = 600_000;
/// Enough for a renewal that is under way, and then the longer one.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn extend(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<LocalAction, Refusal> {
    let length_ms = attributes.parsed("for", parse_length)?.unwrap_or(DEFAULT_LENGTH_MS);
    let length = duration::print(length_ms);
    let remote_ctl = forward::open_node_file(request, "ctl", OpenMode { write: true, ..OpenMode::default() })?;
    let (server, user) = (request.server.clone(), request.caller.user.clone());
    let extension = async move {
        if let Some(ctl) = remote_ctl {
            return ctl.write(0, format!("extend-lease for={length}\n").into()).resolve().await.map(drop);
        }
        // The audit trail leaves renewals out.
        blixard_util::info!(%user, %length, "extending this node's lease");
        server.host().extend_lease(length_ms).await
    };
    let timed_out = |_elapsed| Refusal::timed_out("timed out: the lease may not have been extended; try again");
    Ok(Box::pin(async move { timeout(EXTEND_TIMEOUT, extension).await.map_err(timed_out)? }))
}

fn parse_length(text: &str) -> Result<u64, Refusal> {
    let length_ms = duration::parse(text)?;
    if length_ms > LENGTH_MAX_MS {
        let max = duration::print(LENGTH_MAX_MS);
        return Err(Refusal::invalid(format!(
            "invalid duration {text}: it must be at most {max}; drain the node before a longer outage"
        )));
    }
    Ok(length_ms)
}
