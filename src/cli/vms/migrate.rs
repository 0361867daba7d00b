//! `blixard migrate`: the verbs `migrate` and `migrate-cancel`, and the wait for the outcome.

use blixard_client::failure::{Failure, explained};
use blixard_client::json::Object;
use blixard_client::output::print;
use blixard_client::progress::Spinner;
use blixard_client::vm::{follow, parse_name, parse_vm, stalled_volume, write};
use blixard_ninep::client::Client;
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

pub(super) async fn run(client: &Client, arguments: &Migrate) -> Result<ExitCode, Failure> {
    let (target, further) = match (&arguments.to, arguments.others.as_slice()) {
        (Some(node), further) => (Some(node), further),
        (None, node @ ([] | [_])) => (node.first(), [].as_slice()),
        (None, _) => return Err(Failure::InvalidArguments("to move several VMs, name their node with --to")),
    };
    let vms = Vec::from_iter([&arguments.vm].into_iter().chain(further));
    Ok(for_each(&vms, async |vm| explained(client, migrate(client, vm, target.map(String::as_str), arguments)).await)
        .await)
}

async fn migrate(client: &Client, vm: &str, target: Option<&str>, arguments: &Migrate) -> Result<(), Failure> {
    let Migrate { bandwidth, no_wait, cancel, .. } = arguments;
    if *cancel {
        return write(client, vm, "ctl", "migrate-cancel\n").await;
    }
    let node = target.map(|node| format!(" node={node}")).unwrap_or_default();
    let bandwidth = bandwidth.map(|bytes| format!(" bandwidth={}", size::print(bytes))).unwrap_or_default();
    let before = Object::of_vm(client, vm).await?;
    write(client, vm, "ctl", &format!("migrate{node}{bandwidth}\n")).await?;
    if *no_wait {
        return Ok(());
    }
    let status = tokio::select! {
        status = follow(client, vm, is_over) => status?,
        Err(failure) = show_progress(client, vm) => return Err(failure),
    };
    if let Some(trouble) = status.text("disk_trouble").map(blixard_text::one_line) {
        return Err(Failure::Vm(format!(
            "VM {vm} has not moved yet: {trouble}; its node retries until you run 'blixard migrate {vm} --cancel'"
        )));
    }
    if let Some(trouble) = stalled_volume(&status).map(blixard_text::one_line) {
        let back = before.get("node");
        return Err(Failure::Vm(format!(
            "VM {vm} lacks a volume: {trouble}; 'blixard migrate {vm} {back}' moves it back"
        )));
    }
    let error = match status.text("migration_error") {
        // A VM that was on the target already keeps the error of an earlier migration.
        _ if target == Some(status.get("node")) => "",
        None if status.get("node") == before.get("node") => "the move was cancelled, or the VM was started",
        error => error.unwrap_or_default(),
    };
    match (&*blixard_text::one_line(error), status.get("state"), status.get("node")) {
        ("", _, node) => print(format!("{node}\n").as_bytes()),
        (error, "running", node) => Err(Failure::Vm(format!("VM {vm} was not migrated and stays on {node}: {error}"))),
        (error, state, _) => Err(Failure::Vm(format!("VM {vm} was not migrated and is in state '{state}': {error}"))),
    }
}

/// True once the VM and its volumes have arrived, or the move has failed or is stalled.
fn is_over(vm: &Object) -> bool {
    let is_moving = vm.text("migration").or(vm.text("disk_from")).or(vm.text("devices")).is_some();
    !is_moving || vm.text("disk_trouble").or(stalled_volume(vm)).is_some()
}

/// Runs until it is dropped, unless there is no terminal.
async fn show_progress(client: &Client, vm: &str) -> Result<(), Failure> {
    let spinner = Spinner::new(&format!("{vm}: migrating"));
    while !spinner.is_hidden() {
        if let Some(progress) = describe(&Object::of_vm(client, vm).await?) {
            spinner.set_label(format!("{vm}: {progress}"));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    Ok(())
}

fn describe(status: &Object) -> Option<String> {
    let target = status.get("migration_to");
    let [sent, left] =
        ["migration_sent", "migration_remaining"].map(|key| size::readable(status.number(key).unwrap_or(0)));
    let slowed = status.number("migration_throttle").map(|by| format!(", guest slowed by {by}%")).unwrap_or_default();
    match status.get("migration") {
        "" => None,
        "preparing" => Some(format!("preparing {target}")),
        phase => Some(format!("copying {phase} to {target}: {sent} sent, {left} left{slowed}")),
    }
}
