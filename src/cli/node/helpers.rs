//! The helper processes of a node. They have their own parser, so that no help or suggestion names them.

use crate::settings::load_config;
use blixard_cli::block_on;
use blixard_cli::node_args::NodeFlags;
use blixard_command::output::{exit_code, print};
use blixard_engine::storage::archive;
use blixard_engine_adapters::process::shim;
use blixard_engine_adapters::vm::runner;
use blixard_engine_host::{fence, passthrough};
use clap::{Args, Parser, Subcommand};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Debug, Parser)]
#[command(name = "blixard")]
enum Helper {
    /// Supervise a VM's process and kill it when the node's lease expires
    Fence(FenceArgs),
    /// Power off the guests of a node whose daemon is not running
    PowerOffGuests(NodeFlags),
    /// Bind the PCI devices of VMs to vfio-pci, early in the host's boot
    HoldDevices,
    /// Fork a shim for each job that the node requests on stdin
    Shim {
        /// The paths that commands may read, each followed by the same without links
        read_only_paths: Vec<PathBuf>,
    },
    /// Relay the connections that the node hands over on stdin
    Gateway {
        /// The user to run as
        uid: u32,
        /// The certificate authorities to trust
        roots: PathBuf,
    },
    /// Run the query of the history that the node sends on stdin
    RunQuery,
    /// Do the job of a backup plan that the node sends on stdin
    RunBackup,
    /// Turn the container image in /input into the disk /output
    ConvertContainer { bytes_max: u64, tag: Option<String> },
    /// Run a job in its own VM: boot the VM and run the command in it
    Machine {
        /// Use the existing channel of a running VM instead of booting one
        #[arg(long)]
        visit: bool,
        /// Write a template of the VM to the standard output instead of running a job
        #[arg(long)]
        save: bool,
        /// Run a reader of snapshots and backups instead of a job
        #[arg(long)]
        reader: bool,
        /// The hypervisor's command line
        #[arg(last = true, required_unless_present = "visit")]
        command: Vec<OsString>,
    },
}

/// The arguments of `blixard fence`.
#[derive(Debug, Args)]
struct FenceArgs {
    /// The file that holds the deadline
    #[arg(long, value_name = "FILE")]
    deadline: PathBuf,
    /// The lease epoch in which the VM is started
    #[arg(long = "tenure", value_name = "NUMBER")]
    lease_epoch: u64,
    /// The FIFO on which the VM's status is reported
    #[arg(long = "tell", value_name = "FIFO")]
    status_fifo: PathBuf,
    /// A cgroup to join, together with the VM
    #[arg(long, value_name = "DIR")]
    cgroup: Vec<PathBuf>,
    /// The hypervisor's command line
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl From<FenceArgs> for fence::FenceOptions {
    fn from(FenceArgs { deadline, lease_epoch, status_fifo, cgroup, command }: FenceArgs) -> fence::FenceOptions {
        fence::FenceOptions { deadline, lease_epoch, status_fifo, cgroups: cgroup, command }
    }
}

/// None unless this process was started as a helper.
pub(super) fn run_if_requested() -> Option<ExitCode> {
    if !Helper::has_subcommand(&std::env::args_os().nth(1)?.to_string_lossy()) {
        return None;
    }
    Some(run(Helper::parse()))
}

fn run(helper: Helper) -> ExitCode {
    match helper {
        Helper::Fence(arguments) => fence::run(&arguments.into()),
        Helper::Shim { read_only_paths } => shim::run(&read_only_paths),
        Helper::Gateway { uid, roots } => {
            exit_code(blixard_gateway::process::main(uid, &roots).map_err(|error| error.to_string()))
        }
        Helper::RunBackup => {
            exit_code(block_on(async { blixard_backup_plans::main().await.map_err(|failure| failure.to_string()) }))
        }
        Helper::ConvertContainer { bytes_max, tag } => {
            let converted = blixard_oci::convert(Path::new("/input"), "/output", tag.as_deref(), bytes_max);
            exit_code(
                converted
                    .map_err(|error| error.to_string())
                    .and_then(|json| print(json.as_bytes()).map_err(|error| error.to_string())),
            )
        }
        Helper::HoldDevices => {
            exit_code(block_on(async { passthrough::hold_at_boot().await.map_err(|error| error.to_string()) }))
        }
        Helper::RunQuery => archive::query_main(),
        Helper::Machine { command, save: true, reader, .. } => {
            runner::run(&command, runner::Purpose::Template { is_for_readers: reader })
        }
        Helper::Machine { command, reader: true, .. } => runner::run(&command, runner::Purpose::Reader),
        Helper::Machine { command, .. } => runner::run(&command, runner::Purpose::Job),
        Helper::PowerOffGuests(flags) => exit_code(
            load_config(flags)
                .and_then(|config| blixard_serve::power_off_guests(&config).map_err(|error| error.to_string())),
        ),
    }
}
