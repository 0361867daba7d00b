//! The last steps of a node that was removed from its cluster.

use super::ServeError;
use super::drivers::HostDrivers;
use blixard_cluster::member_file;
use blixard_config::Config;
use std::path::Path;

/// Decommissions this removed node: stops its VMs and jobs, and frees the data directory to join another cluster.
/// Returns the error to exit with.
pub(super) async fn decommission_node(config: &Config, data_dir: &Path) -> ServeError {
    let HostDrivers { hypervisor, host, adapters, adapters_missing, .. } = HostDrivers::detect(config, data_dir).await;
    let decommissioned =
        blixard_engine_agent::decommission(data_dir, &*hypervisor, &host, (adapters, adapters_missing)).await;
    match decommissioned.map_err(ServeError::from).and_then(|()| Ok(member_file::set_aside(data_dir)?)) {
        Ok(()) => ServeError::Removed,
        Err(error) => error,
    }
}
