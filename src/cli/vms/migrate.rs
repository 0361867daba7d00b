//! `blixard migrate`: the verbs `migrate` and `migrate-cancel`, and the wait for the outcome.

use super::{Status, parse_name, parse_vm, write};
use crate::failure::{Failure, at};
use crate::output::print;
use crate::progress::Spinner;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::size;
use clap::Args;
use std::time::Duration;

/// Progress has no events, so a terminal's display is refreshed at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Args)]
pub struct Migrate {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// The node to move it to; default: the scheduler chooses
    #[arg(value_name = "NODE", value_parser = parse_name)]
    target: Option<String>,
    /// Send at most this many bytes per second, such as 100M
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    bandwidth: Option<u64>,
    /// Return as soon as the request has been accepted
    #[arg(long)]
    no_wait: bool,
    /// Cancel the VM's migration; it keeps running on its node
    #[arg(long, conflicts_with_all = ["target", "bandwidth", "no_wait"])]
    cancel: bool,
}

pub(super) async fn run(client: &Client, arguments: &Migrate) -> Result<(), Failure> {
    let Migrate { vm, target, bandwidth, no_wait, cancel } = arguments;
    if *cancel {
        return write(client, vm, "ctl", "migrate-cancel\n").await;
    }
    let node = target.as_ref().map(|node| format!(" node={node}")).unwrap_or_default();
    let bandwidth = bandwidth.map(|bytes| format!(" bandwidth={}", size::print(bytes))).unwrap_or_default();
    write(client, vm, "ctl", &format!("migrate{node}{bandwidth}\n")).await?;
    if *no_wait {
        return Ok(());
    }
    let status = tokio::select! {
        status = final_status(client, vm) => status?,
        Err(failure) = show_progress(client, vm) => return Err(failure),
    };
    // A VM that was on the target already keeps the error of an earlier migration.
    let error = if target.as_deref() == Some(status.get("node")) { "" } else { status.get("migration-error") };
    match (error, status.get("state"), status.get("node")) {
        ("", _, node) => print(format!("{node}\n").as_bytes()),
        (error, "running", node) => Err(Failure::Vm(format!("VM {vm} was not migrated and stays on {node}: {error}"))),
        (error, state, _) => Err(Failure::Vm(format!("VM {vm} was not migrated and is in state '{state}': {error}"))),
    }
}

/// Waits for the end of the migration. `wait` would go on blocking if that end is a crash or the loss of the node.
async fn final_status(client: &Client, vm: &str) -> Result<Status, Failure> {
    let path = format!("vms/{vm}/events");
    let events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    loop {
        let status = Status::read(client, vm).await?;
        if status.get("migration").is_empty() {
            return Ok(status);
        }
        if events.read(0).await.map_err(at(&path))?.is_empty() {
            return Err(Failure::Vm(format!("VM {vm} was deleted")));
        }
    }
}

/// Runs until it is dropped, unless there is no terminal.
async fn show_progress(client: &Client, vm: &str) -> Result<(), Failure> {
    let spinner = Spinner::new(&format!("{vm}: migrating"));
    while !spinner.is_hidden() {
        if let Some(progress) = describe(&Status::read(client, vm).await?) {
            spinner.set_label(format!("{vm}: {progress}"));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    Ok(())
}

fn describe(status: &Status) -> Option<String> {
    let [target, sent, left, throttle] =
        ["migration-to", "migration-sent", "migration-remaining", "migration-throttle"].map(|key| status.get(key));
    let slowed = if throttle.is_empty() { String::new() } else { format!(", guest slowed by {throttle}") };
    match status.get("migration") {
        "" => None,
        "preparing" => Some(format!("preparing {target}")),
        phase => Some(format!("copying {phase} to {target}: {sent} sent, {left} left{slowed}")),
    }
}
