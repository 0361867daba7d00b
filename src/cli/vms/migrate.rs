//! `blixard migrate`: the verbs `migrate` and `migrate-cancel`, and the wait for the outcome.

use blixard_client::view::{self, MigrationPhase, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::print;
use blixard_command::progress::Spinner;
use blixard_command::text::{parse_name, parse_vm};
use blixard_command::warnings;
use blixard_command::write::{self, Write};
use blixard_text::size;
use clap::Args;
use std::process::ExitCode;
use std::time::Duration;

use crate::objects::write::for_each;

/// Progress has no events, so a terminal's display is refreshed at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Args)]
pub struct Migrate {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// The node to move it to, or with --to further VMs; default: the scheduler chooses
    #[arg(value_name = "NODE | VM", value_parser = parse_vm)]
    others: Vec<String>,
    /// The node to move them to, one after another
    #[arg(long, alias = "node", value_name = "NODE", value_parser = parse_name)]
    to: Option<String>,
    /// Send at most this many bytes per second, such as 100M
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    bandwidth: Option<u64>,
    /// Return as soon as the request has been accepted
    #[arg(long)]
    no_wait: bool,
    /// Cancel the VM's migration; it stays on its node
    #[arg(long, conflicts_with_all = ["others", "to", "bandwidth", "no_wait"])]
    cancel: bool,
}

pub(super) async fn run(client: &Cluster, arguments: &Migrate) -> Result<ExitCode, Failure> {
    let (target, further) = match (&arguments.to, arguments.others.as_slice()) {
        (Some(node), further) => (Some(node), further),
        (None, node @ ([] | [_])) => (node.first(), [].as_slice()),
        (None, _) => return Err(Failure::InvalidArguments("to move several VMs, name their node with --to")),
    };
    let vms = Vec::from_iter([&arguments.vm].into_iter().chain(further));
    let line = arguments.line(target.map(String::as_str));
    write::confirm_all(client, vms.iter().map(|vm| Write::to_vm(&client.vm(vm), &line)), None).await?;
    Ok(for_each(&vms, async |vm| explained(client, migrate(client, &client.vm(vm), &line, arguments)).await).await)
}

impl Migrate {
    /// The line for `call`.
    fn line(&self, target: Option<&str>) -> String {
        if self.cancel {
            return "migrate-cancel".to_owned();
        }
        let node = target.map(|node| format!(" node={node}")).unwrap_or_default();
        let bandwidth = self.bandwidth.map(|bytes| format!(" bandwidth={}", size::print(bytes))).unwrap_or_default();
        format!("migrate{node}{bandwidth}")
    }
}

async fn migrate(client: &Cluster, vm: &Vm, line: &str, arguments: &Migrate) -> Result<(), Failure> {
    if arguments.cancel {
        return Ok(warnings::wait(&mut write::call_vm(client, vm, line).await?).await?);
    }
    let source = vm.view().await?.node.unwrap_or_default();
    if arguments.no_wait {
        return write::submit_to_vm(client, vm, line).await;
    }
    let mut call = write::call_vm(client, vm, line).await?;
    let outcome = tokio::select! {
        outcome = warnings::wait(&mut call) => outcome,
        Err(failure) = show_progress(vm) => return Err(failure),
    };
    let status = vm.view().await?;
    match outcome {
        Ok(()) => print(format!("{}\n", status.node.unwrap_or_default()).as_bytes()),
        Err(error) => Err(explain(vm.name(), &status, &source, error)),
    }
}

fn explain(vm: &str, status: &view::Vm, source: &str, error: Error) -> Failure {
    let has_left = status.node.as_deref() != Some(source);
    Failure::Vm(match error {
        Error::Unknown { .. } if status.disk_trouble.is_some() => {
            format!(
                "VM {vm} has not moved yet: {error}; its node retries until you run 'blixard migrate {vm} --cancel'"
            )
        }
        Error::Unknown { .. } if has_left && status.devices.is_some() => {
            format!("VM {vm} lacks a volume: {error}; 'blixard migrate {vm} {source}' moves it back")
        }
        Error::Failed { .. } if !has_left && status.state == VmState::Running => {
            format!("{error}; the VM stays on {source}")
        }
        Error::Failed { .. } => format!("{error}; the VM is in state '{}'", status.state),
        other => return other.into(),
    })
}

/// Runs until it is dropped, unless there is no terminal.
async fn show_progress(vm: &Vm) -> Result<(), Failure> {
    let spinner = Spinner::new(&format!("{}: migrating", vm.name()));
    while !spinner.is_hidden() {
        if let Some(progress) = describe(&vm.view().await?) {
            spinner.set_label(format!("{}: {progress}", vm.name()));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    Ok(())
}

fn describe(status: &view::Vm) -> Option<String> {
    let target = status.migration_to.as_deref().unwrap_or_default();
    let [sent, left] =
        [status.migration_sent, status.migration_remaining].map(|bytes| size::readable(bytes.unwrap_or(0)));
    let slowed = status.migration_throttle.map(|by| format!(", guest slowed by {by}%")).unwrap_or_default();
    match status.migration.as_ref()? {
        MigrationPhase::Preparing => Some(format!("preparing {target}")),
        phase => Some(format!("copying {phase} to {target}: {sent} sent, {left} left{slowed}")),
    }
}
