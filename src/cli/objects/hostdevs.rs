//! `node hostdevs`, and what a drain says about VMs that have a hostdev.

use super::read::find;
use blixard_client::{Call, Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::output::warn;
use blixard_command::text::cat;
use clap::Args;
use std::time::Duration;
use tokio::time::timeout;

/// The warnings are in the first reply. There are none if the VM has stopped meanwhile, and the drain may then take
/// hours.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Args)]
pub(super) struct Inventory {
    /// The node's name
    #[arg(value_name = "NAME")]
    node: String,
}

impl Inventory {
    pub(super) async fn run(&self, client: &Cluster, nodes: &Kind) -> Result<(), Failure> {
        let directory = find(client, nodes, &self.node).await?.directory;
        cat(client, &[format!("{directory}/hostdevs")]).await
    }
}

pub(super) async fn is_any_held_on(client: &Cluster, node: &str) -> bool {
    // An older node has no such directory.
    let hostdevs: Vec<view::Hostdev> = client.list("hostdevs").await.unwrap_or_default();
    hostdevs.iter().flat_map(|hostdev| &hostdev.devices).any(|device| device.node == node && device.vm.is_some())
}

pub(super) async fn announce_drain(call: &mut Call) {
    if let Ok(Ok(warnings)) = timeout(WARNINGS_TIMEOUT, call.first_warnings()).await {
        warnings.iter().for_each(warn);
    }
}
