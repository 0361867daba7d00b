//! `blixard snapshot create`, `list`, `show`, `revert` and `rm`.

use super::parse_duration;
use super::wait::{self, Deadline};
use crate::objects::layout::Layout;
use crate::readable::print_file;
use blixard_client::internal::line;
use blixard_client::view::{SnapshotState, VmState};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::{is_interactive, offer, print, print_array, warn};
use blixard_command::text::{parse_name, parse_vm};
use blixard_command::write;
use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;

#[derive(Debug, Clone, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a VM's disk and print its name
    #[command(arg = crate::yes::flag())]
    Create {
        #[command(flatten)]
        target: Target,
        /// Default: snap-N
        #[arg(value_parser = parse_name)]
        name: Option<String>,
        /// Also save the memory of the running VM, for reverts and forks
        #[arg(long)]
        memory: bool,
        /// A description of up to 200 characters, which every user can read; also note=TEXT
        #[arg(long, value_name = "TEXT", alias = "comment", alias = "description", allow_hyphen_values = true)]
        note: Option<String>,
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
        #[command(flatten)]
        layout: Layout,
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
    #[command(arg = crate::yes::flag())]
    Revert {
        #[command(flatten)]
        target: Target,
        /// The snapshot
        #[arg(value_parser = parse_name)]
        name: String,
        /// Also go back to the container image that the snapshot was taken with; a terminal offers this
        #[arg(long)]
        with_image: bool,
    },
    /// Remove a snapshot; the disk and the other snapshots keep their contents
    #[command(visible_alias = "delete")]
    #[command(arg = crate::yes::flag())]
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

pub(super) async fn run(client: &Cluster, command: &SnapshotCommand) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Create { target, name, memory, note, json } => {
            let name = create(client, target, &snapshot_line(name.as_deref(), *memory, note.as_deref())).await?;
            if *json { print_json(client, &target.vm, &name).await } else { print(format!("{name}\n").as_bytes()) }
        }
        SnapshotCommand::List { vm, json: false, layout } => {
            let list = client.read(&format!("vms/{}/snapshots/list", client.vm(vm).view().await?.id)).await?;
            layout.print_file(&String::from_utf8_lossy(&list))
        }
        SnapshotCommand::List { vm, json: true, .. } => print_array(&snapshots(client, vm).await?),
        SnapshotCommand::Show { vm, name, json: false } => {
            print_file(client, &format!("vms/{vm}/snapshots/{name}/status")).await
        }
        SnapshotCommand::Show { vm, name, json: true } => print_json(client, vm, name).await,
        SnapshotCommand::Revert { target, name, with_image } => revert(client, target, name, *with_image).await,
        SnapshotCommand::Rm { target, name } => target.send(client, &format!("remove-snapshot name={name}")).await,
    }
}

async fn print_json(client: &Cluster, vm: &str, name: &str) -> Result<(), Failure> {
    let is_named = |json: &Value| view::Snapshot::deserialize(json).is_ok_and(|snapshot| snapshot.name == name);
    let found = snapshots(client, vm).await?.into_iter().find(is_named);
    let missing = || Failure::Vm(format!("snapshot '{name}' was not found: see 'blixard snapshot list {vm}'"));
    print(format!("{}\n", found.ok_or_else(missing)?).as_bytes())
}

fn snapshot_line(name: Option<&str>, memory: bool, note: Option<&str>) -> String {
    let mut attrs = Vec::new();
    if memory {
        attrs.push("memory=yes".to_owned());
    }
    attrs.extend(name.map(|name| format!("name={name}")));
    attrs.extend(note.map(|note| format!("note={note}")));
    line("snapshot", &attrs)
}

/// Returns the snapshot's name.
async fn create(client: &Cluster, target: &Target, line: &str) -> Result<String, Failure> {
    let vm = client.vm(&target.vm);
    let mut call = write::call_vm(client, &vm, line).await?;
    if !target.no_wait {
        wait::outcome(&vm, &mut call, Deadline::after(target.timeout)).await?;
    }
    let name = wait::created(&mut call).await?;
    if let Ok(status) = vm.view().await
        && has_missed_freeze(&status, &name)
        && !is_simulated(client, &status).await
    {
        warn(format!(
            "the guest's agent could not freeze its file systems, so snapshot '{name}' is like a disk after a power \
             cut; the log of the VM's node has the cause"
        ));
    }
    Ok(name)
}

/// A snapshot with memory needs no freeze, and one of a guest without an agent never has one.
fn has_missed_freeze(vm: &view::Vm, snapshot: &str) -> bool {
    let Some(snapshot) = vm.snapshot(snapshot) else { return false };
    let has_agent = vm.state == VmState::Running && (vm.guest_ready || vm.guest_agent.is_some());
    has_agent && snapshot.state == SnapshotState::Ready && snapshot.memory.is_none() && !snapshot.frozen
}

/// A simulated guest is ready, but has no file systems.
async fn is_simulated(client: &Cluster, vm: &view::Vm) -> bool {
    let node = client.view::<view::Node>(&format!("nodes/{}", vm.node.as_deref().unwrap_or_default())).await;
    node.is_ok_and(|node| node.hypervisor == "simulated")
}

async fn revert(client: &Cluster, target: &Target, name: &str, with_image: bool) -> Result<(), Failure> {
    let status = client.vm(&target.vm).view().await?;
    let image = if with_image || offer_image(&status, name)? { " with-image=yes" } else { "" };
    target.send(client, &format!("revert name={name}{image}")).await?;
    let path = format!("vms/{}/snapshots/{name}/status", status.id);
    let volumes = client.read_fields::<view::SnapshotVolumes>(&path).await.unwrap_or_default().other_volumes.join(",");
    if !volumes.is_empty() {
        warn(format!("these volumes keep their data, because they were attached after the snapshot: {volumes}"));
    }
    Ok(())
}

/// True if the user wants the snapshot's image too. A script gets the node's warning.
fn offer_image(vm: &view::Vm, snapshot: &str) -> Result<bool, Failure> {
    let Some(snapshot) = vm.snapshot(snapshot) else { return Ok(false) };
    let current = vm.spec.image();
    match &snapshot.image {
        Some(saved) if saved != current && is_interactive() => offer(&format!(
            "The snapshot was taken with image={saved}, and the VM has '{current}'.\nRevert the image too?"
        )),
        None if vm.first_image.is_some() => {
            warn(format!("{} keeps image={current}, whichever it had at the snapshot", vm.label()));
            Ok(false)
        }
        _ => Ok(false),
    }
}

impl Target {
    async fn send(&self, client: &Cluster, line: &str) -> Result<(), Failure> {
        let vm = client.vm(&self.vm);
        if self.no_wait {
            return write::submit_to_vm(client, &vm, line).await;
        }
        wait::outcome(&vm, &mut write::call_vm(client, &vm, line).await?, Deadline::after(self.timeout)).await
    }
}

/// As the node has written them, because a view would drop the keys of later releases.
async fn snapshots(client: &Cluster, vm: &str) -> Result<Vec<Value>, Failure> {
    #[derive(Deserialize)]
    struct WithSnapshots {
        #[serde(default)]
        snapshots: Vec<Value>,
    }
    let found: Option<WithSnapshots> = client.find(&format!("vms/{vm}")).await?;
    Ok(found.ok_or_else(|| Failure::no_vm(vm))?.snapshots)
}
