//! The warning that a job may be placed on a node that only simulates it.

use blixard_client::{Cluster, view};
use blixard_command::output;

/// Warns if the cluster has simulated nodes.
pub(super) async fn warn(client: &Cluster) {
    // A confined user may not read the cluster's status. The job's own status has the warning too.
    let status: view::ClusterStatus = client.view("").await.unwrap_or_default();
    if let Some(nodes) = status.simulated_nodes {
        output::warn(format!(
            "jobs on {nodes} are simulated (--hypervisor simulated): the command is not run, and the result is made up"
        ));
    }
}
