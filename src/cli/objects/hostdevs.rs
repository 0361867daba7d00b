//! `node hostdevs`.

use super::read::find;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::text::cat;
use clap::Args;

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
