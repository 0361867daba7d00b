//! `blixard backup-dir`: the upkeep of a backup directory. It needs no node.

use std::path::PathBuf;

use clap::Subcommand;

use super::restic::Restic;
use super::retention::Retention;
use super::store::{IfLocked, MANIFESTS, Store, file_error};
use super::{offsite, prune};
use blixard_client::failure::Failure;
use blixard_client::output::print;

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
    Fetch {
        /// The plan's offsite=
        repository: String,
        /// The directory to add them to, which is created if needed
        dir: PathBuf,
        /// One backup, or a VM's name for its newest; default: all, with the cluster's
        #[arg(long, value_name = "WHICH")]
        backup: Option<String>,
        /// The copy, from 'restic snapshots'; default: the newest complete one
        #[arg(long, value_name = "ID")]
        snapshot: Option<String>,
    },
}

impl DirectoryCommand {
    pub fn run(&self) -> Result<(), Failure> {
        match self {
            DirectoryCommand::Prune { dir, retention, plan, dry_run } => {
                let manifests = dir.join(MANIFESTS);
                manifests.read_dir().map_err(file_error(&manifests))?;
                let store = Store::create(dir, IfLocked::Fail)?;
                let expired = prune::expired(&store, plan.as_deref(), *retention)?;
                expired.iter().try_for_each(|backup| print(format!("expired {backup}\n").as_bytes()))?;
                if *dry_run {
                    Ok(())
                } else {
                    print(format!("freed-bytes {}\n", prune::prune(&store, &expired)?).as_bytes())
                }
            }
            DirectoryCommand::Fetch { repository, dir, backup, snapshot } => {
                if std::env::vars_os().all(|(name, _)| !name.to_string_lossy().starts_with("RESTIC_PASSWORD")) {
                    return Err(Failure::InvalidArguments("set RESTIC_PASSWORD or RESTIC_PASSWORD_FILE"));
                }
                let restic =
                    Restic { dir: ".".into(), variables: vec![("RESTIC_REPOSITORY".to_owned(), repository.clone())] };
                let store = Store::create(dir, IfLocked::Fail)?;
                let fetched = offsite::fetch(&restic, &store, snapshot.as_deref(), backup.as_deref())?;
                fetched.iter().try_for_each(|path| print(format!("{}\n", dir.join(path).display()).as_bytes()))
            }
        }
    }
}
