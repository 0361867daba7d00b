//! Checks that the running node can commit.

use blixard_client::{Cluster, view};
use blixard_engine_host::net::checks::{Check, Finding};

/// None with a quorum.
pub(super) async fn check(client: &Cluster) -> Option<Finding> {
    let status: view::ClusterStatus = client.read_fields("status").await.ok()?;
    if status.quorum {
        return None;
    }
    let reason = status.health_reason.unwrap_or_else(|| "this node has no quorum".to_owned());
    Some(Check("quorum").failure(reason, "check that the voters run, and reach each other at their addresses"))
}
