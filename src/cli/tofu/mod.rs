//! `blixard tofu list|diff`.

mod diff;

use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::print;
use blixard_command::text::cat;
use blixard_text::{Code, name};
use clap::Subcommand;
use diff::Inventory;

/// The subcommands of `blixard tofu`.
#[derive(Debug, Clone, Subcommand)]
pub enum TofuCommand {
    /// List the workspaces, or the stored versions of one
    #[command(visible_alias = "ls")]
    List {
        /// The workspace whose versions to list
        name: Option<String>,
        /// Print the workspaces as a JSON array
        #[arg(long, conflicts_with = "name")]
        json: bool,
    },
    /// List the resources and outputs that differ between two versions of a state, without their values
    Diff {
        /// The workspace
        name: String,
        /// The serial to compare from, as 'blixard tofu list NAME' shows it
        #[arg(value_parser = parse_serial)]
        from: String,
        /// The serial to compare to
        #[arg(value_parser = parse_serial)]
        to: String,
    },
}

fn parse_serial(text: &str) -> Result<String, &'static str> {
    let is_serial = text.splitn(2, '.').all(|number| number.parse::<u64>().is_ok());
    is_serial.then(|| text.to_owned()).ok_or("give a serial such as 7, or SERIAL.VERSION for one that was used twice")
}

pub(super) async fn run(client: &Cluster, command: &TofuCommand) -> Result<(), Failure> {
    match command {
        TofuCommand::List { name: None, json } => {
            cat(client, &[if *json { "tofu/json" } else { "tofu/list" }.to_owned()]).await
        }
        TofuCommand::List { name: Some(name), .. } => {
            crate::readable::print_file(client, &format!("{}/list", history(name)?)).await
        }
        TofuCommand::Diff { name, from, to } => {
            // The newest version may have been written through another node. Without a quorum, older ones still work.
            let _synced = client.ninep().read_all("sync").await;
            let (from, to) = (inventory(client, name, from).await?, inventory(client, name, to).await?);
            print(from.changes_to(&to).as_bytes())
        }
    }
}

fn history(name: &str) -> Result<String, Failure> {
    name::check(name).map(|()| format!("tofu/{name}/history")).map_err(|refusal| Failure::Tofu(refusal.message))
}

async fn inventory(client: &Cluster, name: &str, serial: &str) -> Result<Inventory, Failure> {
    let path = format!("{}/{serial}/state", history(name)?);
    let failure = |reason: &str| Failure::Tofu(format!("serial {serial} of workspace '{name}' {reason}"));
    let document =
        client.ninep().read_all(&path).await.map_err(|error| match error.is_refused_with(Code::NotFound) {
            true => failure(&format!("was not found: see 'blixard tofu list {name}'")),
            false => at(&path)(error),
        })?;
    Inventory::of(&document).map_err(|reason| failure(&reason))
}
