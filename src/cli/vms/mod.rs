//! Commands that create, start and stop VMs.

mod backup;
mod clone;
mod launch;
mod migrate;
mod power;
mod snapshot;
mod wait;

use super::failure::{Failure, at, explain, read_error_log};
use blixard_ninep::client::{Client, ClientError};
use blixard_ninep::linux::open;
use blixard_text::{Code, Refusal, duration, name};
use clap::Subcommand;
use std::process::ExitCode;
use std::time::Duration;

/// A command about VMs.
#[derive(Debug, Clone, Subcommand)]
pub enum VmCommand {
    /// Create a VM, start it, print its number and wait until its guest is ready
    Launch(launch::Launch),
    /// Start VMs and wait until they run
    Start(power::Start),
    /// Shut VMs down and wait until they have stopped
    Stop(power::Stop),
    /// Shut VMs down, start them again and wait until they run
    Restart(power::Start),
    /// Stop VMs at once, without a shutdown of the guest
    Kill(power::Targets),
    /// Save a running or stopped VM to a directory; only data that the directory lacks is transferred
    Backup(backup::save::Backup),
    /// Restore a VM or its missing disk from a directory of backups and print its number, or list or verify the backups
    RestoreVm(backup::restore::RestoreVm),
    /// Take, list, revert to and remove snapshots of a VM's disk
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Create a stopped VM from a snapshot, wait until its disk is copied, and print its number
    Clone(clone::CloneArgs),
    /// Move a running VM to another node without stopping it, and print that node
    Migrate(migrate::Migrate),
}

pub(super) async fn run(client: &Client, verb: &VmCommand) -> Result<ExitCode, Failure> {
    match verb {
        VmCommand::Launch(arguments) => launch::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Clone(arguments) => clone::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Migrate(arguments) => migrate::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Start(start) => power::run(client, "start", &start.targets, start.goal()).await,
        VmCommand::Restart(start) => power::run(client, "restart", &start.targets, start.goal()).await,
        VmCommand::Stop(stop) => power::run(client, &stop.line(), &stop.targets, wait::Goal::Stopped).await,
        VmCommand::Snapshot(command) => snapshot::run(client, command).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Backup(arguments) => backup::save::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::RestoreVm(arguments) => backup::restore::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Kill(targets) => power::run(client, "kill", targets, wait::Goal::Stopped).await,
    }
}

fn parse_duration(text: &str) -> Result<Duration, Refusal> {
    duration::parse(text).map(Duration::from_millis)
}

fn print_duration(time: Duration) -> String {
    duration::print(time.as_millis().try_into().unwrap_or(u64::MAX))
}

fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

/// A VM's name or number.
fn parse_vm(text: &str) -> Result<String, Refusal> {
    if text.parse::<u64>().is_err() {
        name::check(text)?;
    }
    Ok(text.to_owned())
}

/// Writes to a file of a VM and closes it. A failure has the server's message.
pub(super) async fn write(client: &Client, vm: &str, file: &str, text: &str) -> Result<(), Failure> {
    let (path, errors_before) = (format!("vms/{vm}/{file}"), read_error_log(client).await);
    let written = match client.open(&path, open::WRITE_ONLY).await {
        Ok(file) => file.write(0, text.as_bytes()).await,
        Err(ClientError::Refused { errno }) if errno == Code::NotFound.errno() => {
            return Err(Failure::Vm(format!("VM '{vm}' was not found; 'blixard status' lists the VMs")));
        }
        Err(error) => Err(error),
    };
    match written {
        Ok(()) => Ok(()),
        Err(error) => Err(at(&path)(explain(client, error, errors_before).await)),
    }
}

/// The contents of a VM's `status` file.
struct Status(String);

impl Status {
    async fn read(client: &Client, vm: &str) -> Result<Status, Failure> {
        let path = format!("vms/{vm}/status");
        Ok(Status(String::from_utf8_lossy(&client.read_all(&path).await.map_err(at(&path))?).into_owned()))
    }

    /// Empty if the key is absent.
    fn get(&self, key: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).unwrap_or_default().trim()
    }
}
