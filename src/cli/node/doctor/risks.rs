//! Counts the cluster's risks. They are no fault of this host, so they never fail the command.

use blixard_client::Cluster;
use blixard_engine_host::net::checks::{Check, Finding};

const CHECK: Check = Check("risks");

/// None if the caller may not read them.
pub(super) async fn check(client: &Cluster) -> Option<Finding> {
    let count = client.risks().await.ok()?.iter().filter(|risk| !risk.accepted).count();
    let remedy = "run 'blixard risks', and mend or accept each";
    Some(match count {
        0 => CHECK.ok("none"),
        1 => CHECK.warning("the cluster has 1 risk", remedy),
        _ => CHECK.warning(format!("the cluster has {count} risks"), remedy),
    })
}
