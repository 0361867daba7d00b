//! Commands that create, start and stop VMs.

mod batch;
mod children;
mod clone;
mod describe;
mod fork;
pub(super) mod group;
mod keep;
pub(super) mod launch;
#[cfg(target_os = "linux")]
pub(super) mod launch_shares;
pub(super) mod launch_words;
mod list;
pub(super) mod logs;
mod manage;
mod migrate;
mod pipeline;
mod power;
mod rollback;
mod snapshot;
pub(super) mod temporary;
pub(super) mod up;
mod update;
mod update_failure;
pub(super) mod wait;

use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::text::{parse_name, parse_vm};
use blixard_command::{warnings, write};
use blixard_text::{Refusal, duration};
use clap::Subcommand;
use power::Goal;
use std::process::ExitCode;
use std::time::Duration;

use crate::objects::read::{List, Show};

/// A command about VMs.
#[derive(Debug, Clone, Subcommand)]
pub enum VmCommand {
    /// List the VMs
    #[command(alias = "ps")]
    List(List),
    /// Print a VM's status
    #[command(aliases = ["info", "inspect"])]
    Show(Show),
    /// Change attributes of VMs, such as memory=2G, disk=+5G, tags=prod or users=ann
    Set(manage::Set),
    /// Give attributes of a VM their defaults again
    #[command(arg = crate::yes::flag())]
    Unset(manage::Unset),
    /// Delete stopped VMs with their disks and snapshots; asks first on a terminal
    #[command(alias = "remove")]
    Delete(manage::Delete),
    /// Create a VM, start it, print its number and wait until its guest is ready
    #[command(override_usage = "blixard launch [OPTIONS] IMAGE [NAME] [ATTR=VALUE]... [-- ARGUMENT...]")]
    #[command(arg = crate::yes::flag())]
    Launch(Box<launch::Launch>),
    /// Start VMs and wait until they run
    #[command(arg = crate::yes::flag())]
    Start(power::Start),
    /// Shut VMs down and wait until they have stopped
    #[command(arg = crate::yes::flag())]
    Stop(power::Stop),
    /// Shut VMs down, start them again and wait until they run
    #[command(arg = crate::yes::flag())]
    Restart(power::Start),
    /// Give the VMs of containers the newest version of their images, after a snapshot, and wait for their checks
    #[command(arg = crate::yes::flag())]
    Update(update::Update),
    /// Return a container's VM to the image, settings and data from before its update, after a snapshot
    #[command(arg = crate::yes::flag())]
    Rollback(rollback::Rollback),
    /// Move a container's data to new volumes, where it outlasts updates; restarts the VM
    #[command(arg = crate::yes::flag())]
    Keep(keep::Keep),
    /// Stop VMs at once, without a shutdown of the guest
    #[command(arg = crate::yes::flag())]
    Kill(power::Targets),
    /// Stop the CPUs of VMs, which keep their memory
    #[command(arg = crate::yes::flag())]
    Pause(power::Targets),
    /// Save the memory of VMs to disk, and free it
    #[command(arg = crate::yes::flag())]
    Suspend(power::Targets),
    /// Let paused or suspended VMs run again
    #[command(arg = crate::yes::flag())]
    Resume(power::Targets),
    /// Give a VM another name
    #[command(arg = crate::yes::flag())]
    Rename {
        /// The VM's name or number
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Its new name
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// `backup create`.
    #[command(skip)]
    Backup(blixard_backup::save::Backup),
    /// `backup restore`.
    #[command(skip)]
    RestoreVm(blixard_backup::restore::RestoreVm),
    /// Take, list, revert to and remove snapshots of a VM's disk
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Copy a VM or a snapshot to a new, stopped VM, and print its number
    #[command(arg = crate::yes::flag())]
    Clone(clone::CloneArgs),
    /// Start copies of a snapshot with memory, and print their numbers
    #[command(arg = crate::yes::flag())]
    Fork(fork::Fork),
    /// Move VMs to another node without stopping them, and print that node
    #[command(arg = crate::yes::flag())]
    Migrate(migrate::Migrate),
}

impl VmCommand {
    pub(super) fn is_query(&self) -> bool {
        use snapshot::SnapshotCommand::{List, Show};
        matches!(self, VmCommand::List(_) | VmCommand::Show(_) | VmCommand::Snapshot(List { .. } | Show { .. }))
    }
}

pub(super) async fn run(client: &Cluster, verb: &VmCommand) -> Result<ExitCode, Failure> {
    match verb {
        VmCommand::List(list) => list::run(client, list).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Show(show) => show.run(client, blixard_command::kind::vms()?).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Set(set) => set.run(client).await,
        VmCommand::Unset(unset) => unset.run(client).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Delete(delete) => delete.run(client).await,
        VmCommand::Launch(arguments) => launch::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Clone(arguments) => clone::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Migrate(arguments) => migrate::run(client, arguments).await,
        VmCommand::Start(start) => power::run(client, "start", &start.targets, start.goal()).await,
        VmCommand::Restart(start) => power::run(client, "restart", &start.targets, start.goal()).await,
        VmCommand::Update(update) => update.run(client).await,
        VmCommand::Rollback(rollback) => rollback.run(client).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Keep(keep) => keep.run(client).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Stop(stop) => power::run(client, &stop.line(), &stop.targets, Goal::Stopped).await,
        VmCommand::Snapshot(command) => snapshot::run(client, command).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Backup(arguments) => blixard_backup::save::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::RestoreVm(arguments) => {
            blixard_backup::restore::run(client, arguments).await.map(|()| ExitCode::SUCCESS)
        }
        VmCommand::Pause(targets) => power::run(client, "pause", targets, Goal::Paused).await,
        VmCommand::Suspend(targets) => power::run(client, "suspend", targets, Goal::Suspended).await,
        VmCommand::Fork(arguments) => fork::run(client, arguments).await.map(|()| ExitCode::SUCCESS),
        VmCommand::Resume(targets) => power::run(client, "resume", targets, Goal::Running).await,
        VmCommand::Rename { vm, name } => {
            warnings::wait(&mut write::call_vm(client, &client.vm(vm), &format!("set name={name}")).await?).await?;
            Ok(ExitCode::SUCCESS)
        }
        VmCommand::Kill(targets) => power::run(client, "kill", targets, Goal::Stopped).await,
    }
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, Refusal> {
    duration::parse(text).map(Duration::from_millis)
}

fn print_duration(time: Duration) -> String {
    duration::print(time.as_millis().try_into().unwrap_or(u64::MAX))
}
