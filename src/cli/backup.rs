//! `blixard backup`: the commands for the backups of VMs and volumes.

use crate::client::{self, ClientCommand, ConnectArgs};
use crate::objects::layout::{Layout, parse_table};
use crate::vms::VmCommand;
use blixard_backup::directory::DirectoryCommand;
use blixard_backup::restore::{RestoreVm, list_directory, verify_directory};
use blixard_backup::save::Backup;
use blixard_client::{Cluster, view};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::{print_array, print_error};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::path::PathBuf;
use std::process::ExitCode;

const COLUMNS: [&str; 3] = ["backup", "disk", "spec"];
const COLUMNS_WITH_PLAN: [&str; 4] = ["backup", "plan", "disk", "spec"];

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// Save a running or stopped VM to a directory; only data that the directory lacks is transferred
    Create(Backup),
    /// List the backups of all plans, or those in a directory
    #[command(visible_alias = "ls")]
    List(List),
    /// Restore a VM or its missing disk from a backup, and print its number
    #[command(arg = crate::yes::flag())]
    Restore(RestoreVm),
    /// Check every chunk of the backups in a directory; this needs no node
    Verify {
        /// A directory of backups
        dir: PathBuf,
        /// Only this backup, or the newest data of this VM or volume_NAME
        #[arg(long, value_name = "WHICH")]
        backup: Option<String>,
    },
    #[command(flatten)]
    Directory(DirectoryCommand),
}

#[derive(Debug, Args)]
pub(super) struct List {
    /// A directory of backups, which needs no node
    dir: Option<PathBuf>,
    /// DIR is the name of a backup plan
    #[arg(long, requires = "dir")]
    plan: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    layout: Layout,
}

impl BackupCommand {
    /// `fetch` needs a node's code, so the caller runs the commands of a directory.
    pub(super) fn run(self, at: &ConnectArgs, run_in_directory: impl FnOnce(DirectoryCommand) -> ExitCode) -> ExitCode {
        let for_vm = |command| client::run(at, &ClientCommand::Vm(command));
        match self {
            BackupCommand::Create(arguments) => for_vm(VmCommand::Backup(arguments)),
            BackupCommand::Restore(arguments) => for_vm(VmCommand::RestoreVm(arguments)),
            BackupCommand::List(list) => client::finish(list.run(at), ExitCode::FAILURE),
            BackupCommand::Verify { dir, backup } => {
                let verified = verify_directory(&dir, backup.as_deref()).map(|()| ExitCode::SUCCESS);
                client::finish(async { verified }, ExitCode::FAILURE)
            }
            BackupCommand::Directory(command) => run_in_directory(command),
        }
    }
}

impl List {
    async fn run(&self, at: &ConnectArgs) -> Result<ExitCode, Failure> {
        if let Some(dir) = self.dir.as_ref().filter(|_| !self.plan) {
            return self.print(&COLUMNS, parse_table(&list_directory(dir)?).1).map(|()| ExitCode::SUCCESS);
        }
        let client = at.connect(false).await?;
        client::fail_if_stale(&client, self.list_plans(&client)).await
    }

    async fn list_plans(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let plans = match &self.dir {
            Some(plan) => vec![plan.display().to_string()],
            None => Vec::from_iter(client.list::<view::Plan>("backups").await?.into_iter().map(|plan| plan.name)),
        };
        if plans.is_empty() {
            print_error("this cluster has no backup plan; 'blixard backup list DIR' lists a directory of backups");
        }
        let mut rows = Vec::new();
        let mut exit_code = ExitCode::SUCCESS;
        for plan in plans {
            match explained(client, async { Ok(client.read(&format!("backups/{plan}/list")).await?) }).await {
                Ok(table) => {
                    for mut row in parse_table(&String::from_utf8_lossy(&table)).1 {
                        row.insert(1, plan.clone());
                        rows.push(row);
                    }
                }
                // A plan whose node is down must not hide the others.
                Err(failure) => {
                    print_error(failure);
                    exit_code = ExitCode::FAILURE;
                }
            }
        }
        self.print(&COLUMNS_WITH_PLAN, rows).map(|()| exit_code)
    }

    fn print(&self, columns: &[&str], rows: Vec<Vec<String>>) -> Result<(), Failure> {
        if !self.json {
            return self.layout.print(columns, columns.len(), rows);
        }
        let value = |cell: String| if cell == "-" { Value::Null } else { cell.into() };
        let object = |row: Vec<String>| Value::from_iter(columns.iter().copied().zip(row.into_iter().map(value)));
        print_array(&Vec::from_iter(rows.into_iter().map(object)))
    }
}
