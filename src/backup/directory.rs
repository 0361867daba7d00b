//! `blixard backup-dir`: the upkeep of a backup directory. It needs no node.

use std::path::PathBuf;

use clap::Subcommand;

use super::catalog::Catalog;
use super::inventory::Inventory;
use super::retention::Retention;
use super::store::{IfLocked, MANIFESTS, Store, file_error};
use super::{offsite, prune};
use blixard_command::failure::Failure;
use blixard_command::output::print;

#[derive(Debug, Clone, Subcommand)]
pub enum DirectoryCommand {
    /// Remove the backups that no --keep option keeps, and free unused chunks; without such an option, only the latter
    Prune {
        /// A directory of backups
        dir: PathBuf,
        #[command(flatten)]
        retention: Retention,
        /// Remove backups of the plan with this key, instead of those that were made by hand
        #[arg(long, value_name = "KEY")]
        plan: Option<String>,
        /// Only print the backups that would be removed
        #[arg(long)]
        dry_run: bool,
    },
    /// Fetch backups from a plan's off-site copy; set RESTIC_PASSWORD and the service's variables
    Fetch(offsite::Fetch),
}

impl DirectoryCommand {
    pub fn run(&self) -> Result<(), Failure> {
        match self {
            DirectoryCommand::Prune { dir, retention, plan, dry_run } => {
                let manifests = dir.join(MANIFESTS);
                manifests.read_dir().map_err(file_error(&manifests))?;
                let store = Store::create(dir, IfLocked::Fail)?;
                let catalog = Catalog::read(&store, Inventory::default())?;
                let expired = prune::expired(&store, &catalog, plan.as_deref(), retention)?;
                expired.iter().try_for_each(|backup| print(format!("expired {backup}\n").as_bytes()))?;
                if *dry_run {
                    Ok(())
                } else {
                    print(format!("freed-bytes {}\n", prune::prune(&store, &expired)?).as_bytes())
                }
            }
            DirectoryCommand::Fetch(fetch) => fetch.run(),
        }
    }
}
