//! The warning that a job may be placed on a node that only simulates it.

use blixard_client::json::Object;
use blixard_client::output;
use blixard_ninep::client::Client;

/// Warns if the cluster has simulated nodes.
pub(super) async fn warn(client: &Client) {
    // A confined user may not read the cluster's status. The job's own status has the warning too.
    let status = Object::read(client, "").await.unwrap_or_default();
    if let Some(nodes) = status.text("simulated_nodes") {
        output::warn(format!(
            "jobs on {nodes} are simulated (--hypervisor simulated): the command is not run, and the result is made up"
        ));
    }
}
