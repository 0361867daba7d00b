//! `blixard snapshot create`, `list`, `show`, `revert` and `rm`.

use super::parse_duration;
use super::wait::{self, Goal};
use crate::readable::print_file;
use blixard_client::failure::Failure;
use blixard_client::json::{Object, print_array, settle};
use blixard_client::output::{print, warn};
use blixard_client::progress::{Spinner, with_spinner};
use blixard_client::vm::{disk_work, follow, parse_name, parse_vm, stalled_volume, write};
use blixard_ninep::client::Client;
use clap::{Args, Subcommand};
use std::time::Duration;

#[derive(Debug, Clone, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a VM's disk and print its name
    Create {
        #[command(flatten)]
        target: Target,
        /// Default: snap-N
        #[arg(value_parser = parse_name)]
        name: Option<String>,
        /// Also save the memory of the running VM, for reverts and forks
        #[arg(long)]
        memory: bool,
        /// Print the snapshot as a JSON object
        #[arg(long)]
        json: bool,
    },
    /// List a VM's snapshots, oldest first
    #[command(visible_alias = "ls")]
    List {
        /// A name or a number
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Print a snapshot's status
    #[command(visible_alias = "info")]
    Show {
        /// A name or a number
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// The snapshot
        #[arg(value_parser = parse_name)]
        name: String,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Give a VM's disk the contents of a snapshot; a running VM is killed and started again
    #[command(visible_alias = "restore")]
    Revert {
        #[command(flatten)]
        target: Target,
        /// The snapshot
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Remove a snapshot; the disk and the other snapshots keep their contents
    #[command(visible_alias = "delete")]
    Rm {
        #[command(flatten)]
        target: Target,
        /// The snapshot
        #[arg(value_parser = parse_name)]
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub struct Target {
    /// A name or a number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// Fail if the work is not done after this long; the request stays in effect
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Return as soon as the request has been accepted
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
}

pub(super) async fn run(client: &Client, command: &SnapshotCommand) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Create { target, name, memory, json } => {
            let name = create(client, target, name.as_deref(), *memory).await?;
            if *json { print_json(client, &target.vm, &name).await } else { print(format!("{name}\n").as_bytes()) }
        }
        SnapshotCommand::List { vm, json: false } => {
            print_file(client, &format!("vms/{}/snapshots/list", Object::of_vm(client, vm).await?.id())).await
        }
        SnapshotCommand::List { vm, json: true } => print_array(&snapshots(client, vm).await?),
        SnapshotCommand::Show { vm, name, json: false } => {
            print_file(client, &format!("vms/{vm}/snapshots/{name}/status")).await
        }
        SnapshotCommand::Show { vm, name, json: true } => print_json(client, vm, name).await,
        SnapshotCommand::Revert { target, name } => revert(client, target, name).await,
        SnapshotCommand::Rm { target, name } => remove(client, target, name).await,
    }
}

async fn print_json(client: &Client, vm: &str, name: &str) -> Result<(), Failure> {
    let found =
        snapshots(client, vm).await?.into_iter().find(|snapshot| snapshot.get("name").is_some_and(|own| own == name));
    let missing = || Failure::Vm(format!("snapshot '{name}' was not found: see 'blixard snapshot list {vm}'"));
    print(format!("{}\n", found.ok_or_else(missing)?).as_bytes())
}

/// Returns its name.
async fn create(client: &Client, target: &Target, name: Option<&str>, memory: bool) -> Result<String, Failure> {
    let verb = if memory { "snapshot memory=yes" } else { "snapshot" };
    let line = name.map_or_else(|| format!("{verb}\n"), |name| format!("{verb} name={name}\n"));
    let status = request(client, target, &line).await?;
    let vm = Object::of_vm(client, &target.vm).await?;
    let failed = status.as_ref().filter(|status| status.get("disk_job_error").starts_with("taking"));
    match (failed, name.or_else(|| vm.snapshots().into_iter().rfind(|name| name.starts_with("snap-")))) {
        (Some(status), _) => Err(job_failure(&target.vm, status)),
        (None, Some(name)) => Ok(name.to_owned()),
        (None, None) => Err(Failure::Vm(format!("the snapshot is gone; see 'blixard cat vms/{}/status'", target.vm))),
    }
}

async fn revert(client: &Client, target: &Target, name: &str) -> Result<(), Failure> {
    super::power::wake(client, &target.vm).await;
    let vm = Object::of_vm(client, &target.vm).await?;
    let had_failed = vm.get("state") == "failed";
    if vm.text("first_image").is_some() {
        warn(format!("{} keeps image={}, whichever it had at the snapshot", vm.label(), vm.get("spec/image")));
    }
    let Some(status) = request(client, target, &format!("revert name={name}\n")).await? else { return Ok(()) };
    if status.get("disk_job_error").starts_with("reverting") {
        return Err(job_failure(&target.vm, &status));
    }
    let snapshot = Object::read_lines(client, &format!("vms/{}/snapshots/{name}/status", target.vm)).await;
    if let Some(volumes) = snapshot.unwrap_or_default().text("other_volumes") {
        warn(format!("these volumes keep their data, because they were attached after the snapshot: {volumes}"));
    }
    let goal = match status.get("desired") {
        _ if had_failed => return Ok(()),
        "running" => Goal::Running,
        "paused" => Goal::Paused,
        _ => return Ok(()),
    };
    wait::until(client, &target.vm, goal, target.timeout).await.map(drop)
}

async fn remove(client: &Client, target: &Target, name: &str) -> Result<(), Failure> {
    let snapshot =
        Object::read_lines(client, &format!("vms/{}/snapshots/{name}/status", target.vm)).await.unwrap_or_default();
    let Some(status) = request(client, target, &format!("remove-snapshot name={name}\n")).await? else { return Ok(()) };
    if status.snapshots().contains(&name) {
        return Err(job_failure(&target.vm, &status));
    }
    if let Some(trouble) = stalled_volume(&status) {
        return Err(Failure::Vm(format!("the snapshot is removed, but its space is not free yet: {trouble}")));
    }
    for volume in snapshot.get("volumes").split_terminator(',') {
        check_merged(client, volume, target.timeout).await?;
    }
    Ok(())
}

/// A volume that has been detached since the snapshot merges its layer apart from the VM.
async fn check_merged(client: &Client, name: &str, limit: Option<Duration>) -> Result<(), Failure> {
    let directory = format!("volumes/{name}");
    // A confined user cannot read volumes.
    let Ok(mut volume) = Object::read(client, &directory).await else { return Ok(()) };
    if volume.get("state") == "merging" {
        let merged = with_spinner("waiting for its volumes", settle(client, &directory));
        let timed_out = Failure::Vm(format!("timed out: see 'blixard cat {directory}/status'"));
        tokio::time::timeout(limit.unwrap_or(Duration::MAX), merged).await.or(Err(timed_out))??;
        volume = Object::read_if_exists(client, &directory).await?.unwrap_or_default();
    }
    if volume.get("error").starts_with("merging") {
        let error = volume.message("error");
        return Err(Failure::Vm(format!("the snapshot is removed, but volume '{name}' keeps its layer: {error}")));
    }
    Ok(())
}

/// Writes the line to `ctl`. Unless `--no-wait` is given, waits for the VM's disk jobs and returns its status.
async fn request(client: &Client, target: &Target, line: &str) -> Result<Option<Object>, Failure> {
    let vm = &target.vm;
    write(client, vm, "ctl", line).await?;
    if target.no_wait {
        return Ok(None);
    }
    match tokio::time::timeout(target.timeout.unwrap_or(Duration::MAX), wait_for_jobs(client, vm)).await {
        Ok(status) => status.map(Some),
        Err(_elapsed) => {
            Err(Failure::Vm(format!("timed out: VM {vm} is still busy; see 'blixard cat vms/{vm}/status'")))
        }
    }
}

async fn wait_for_jobs(client: &Client, vm: &str) -> Result<Object, Failure> {
    let spinner = Spinner::new(vm);
    follow(client, vm, |status| disk_work(status).map(|job| spinner.set_label(format!("{vm}: {job}"))).is_none()).await
}

fn job_failure(vm: &str, status: &Object) -> Failure {
    Failure::Vm(format!("VM {vm}: {}", status.message("disk_job_error")))
}

async fn snapshots(client: &Client, vm: &str) -> Result<Vec<serde_json::Value>, Failure> {
    Ok(Object::of_vm(client, vm).await?.value("snapshots").as_array().cloned().unwrap_or_default())
}
