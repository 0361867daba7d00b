//! The commands and helper processes that mount something, which only Linux has. `not_linux.rs` stands in for them.

use crate::build::Build;
use crate::client::{self, ConnectArgs};
use crate::dump::Dump;
use crate::guest_access::{Cpu, Share, holder};
use crate::vms::launch::Launch;
use crate::vms::launch_shares;
use crate::vms::launch_words::NewVm;
use crate::{jobs, mount, mount_helper};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::exit_code;
use blixard_ninep::client::NodeList;
use blixard_text::Refusal;
use clap::{Parser, Subcommand};
use rustix::fs::{MemfdFlags, Mode};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const DESCRIPTOR_PATHS: [&str; 3] = ["/dev/fd", "/dev/stdin", "/proc/self/fd"];
const IDENTITY_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum LinuxCommand {
    /// Mount a node's tree on a directory, for the current user only, until SIGINT or SIGTERM
    #[command(override_usage = "blixard mount [OPTIONS] [DIAL] <DIR>")]
    Mount {
        /// The nodes, such as tls!alpha!5640 or alpha,beta (default: those of --at or the context), and the mount point
        #[arg(num_args = 1..=2, required = true, value_names = ["DIAL", "DIR"])]
        operands: Vec<String>,
    },
    /// Run a command in a VM, in this directory; without --read-only the guest can change its files
    Cpu(Cpu),
    /// Mount a directory of this machine in a guest, until SIGINT or SIGTERM
    Share(Share),
    /// Mount a VM's snapshots and backups as read-only directories, until SIGINT or SIGTERM
    Dump(Dump),
}

/// They have their own parser, so that no help or suggestion names them.
#[derive(Debug, Parser)]
#[command(name = "blixard")]
enum Helper {
    /// Relay the 9P session on stdin for mount.blixard
    Relay {
        #[command(flatten)]
        at: ConnectArgs,
        /// The uid that the identity file must belong to
        #[arg(long, value_name = "UID")]
        owner: Option<u32>,
        /// The only uid besides root's that may attach
        #[arg(long, value_name = "UID")]
        user: Option<u32>,
    },
    /// Serve the directories of the `blixard cpu` on stdin, and of those that join it
    HoldShare(ConnectArgs),
}

/// None unless this process was started as a helper.
pub(super) fn run_helper() -> Option<ExitCode> {
    if mount_helper::is_invoked() {
        return Some(mount_helper::main());
    }
    if !Helper::has_subcommand(&std::env::args_os().nth(1)?.to_string_lossy()) {
        return None;
    }
    let result = match Helper::parse() {
        Helper::HoldShare(at) => {
            holder::close_inherited_descriptors();
            client::block_on(async { holder::run(at.connect(false)).await.map_err(|error| error.to_string()) })
        }
        Helper::Relay { at, owner, user } => at
            .resolve(None)
            .and_then(|(nodes, options)| client::block_on(mount_helper::relay_stdin(&nodes, options, owner, user))),
    };
    Some(exit_code(result))
}

impl LinuxCommand {
    pub(super) fn run(&self, at: &ConnectArgs) -> ExitCode {
        match self {
            LinuxCommand::Mount { operands } => exit_code(mount_at(at, operands)),
            LinuxCommand::Dump(dump) => client::finish(run_dump(at, dump), ExitCode::FAILURE),
            LinuxCommand::Cpu(cpu) => client::finish(run_cpu(at.clone(), cpu), ExitCode::from(jobs::EXIT_NEVER_RAN)),
            LinuxCommand::Share(share) => client::finish(run_share(at.clone(), share), ExitCode::FAILURE),
        }
    }
}

fn mount_at(at: &ConnectArgs, operands: &[String]) -> Result<(), String> {
    if let [source, target] = operands
        && is_meant_as_share(source, target)
    {
        return Err("'mount' shows the cluster's file tree on this machine; 'blixard share DIR VM:/PATH' mounts a \
                    directory in a VM, for as long as that command runs"
            .to_owned());
    }
    let (nodes, dir) = match operands {
        [dir] => (None, dir),
        [dial, dir, ..] => (Some(dial.parse().map_err(|refusal: Refusal| refusal.message)?), dir),
        [] => return Err("a mount point is required".to_owned()),
    };
    let (nodes, options) = at.resolve(nodes)?;
    mount::mount(nodes, options, Path::new(dir)).map_err(|error| error.to_string())
}

/// As in Multipass's `mount ./project dev:/project`. Neither could be a node and its mount point.
fn is_meant_as_share(source: &str, target: &str) -> bool {
    if source.parse::<NodeList>().is_err() {
        return source.starts_with('.') || Path::new(source).is_dir();
    }
    // A directory's name may be a valid host name too.
    Path::new(source).is_dir() && !Path::new(target).is_dir()
}

async fn run_dump(at: &ConnectArgs, dump: &Dump) -> Result<ExitCode, Failure> {
    let client = at.connect(true).await?;
    explained(&client, dump.run(&client)).await?;
    Ok(ExitCode::SUCCESS)
}

async fn run_cpu(mut at: ConnectArgs, cpu: &Cpu) -> Result<ExitCode, Failure> {
    let _identity = keep_identity_readable(&mut at)?;
    let client = at.connect(false).await?;
    explained(&client, cpu.run(&client, &identity_files(&at), &at.as_arguments()?)).await
}

async fn run_share(mut at: ConnectArgs, share: &Share) -> Result<ExitCode, Failure> {
    let _identity = keep_identity_readable(&mut at)?;
    let client = at.connect(false).await?;
    let is_local = !at.resolve(None).map_err(Failure::Context)?.0.uses_tls();
    explained(&client, share.run(&client, is_local, &identity_files(&at), async || at.connect(false).await)).await?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn launch_with_shares(at: &ConnectArgs, launch: &Launch, new: &NewVm) -> Result<ExitCode, Failure> {
    let mut at = at.clone();
    let _identity = keep_identity_readable(&mut at)?;
    let client = at.connect(false).await?;
    let connect = async || at.connect(false).await;
    explained(&client, launch_shares::run(&client, launch, new, &identity_files(&at), connect)).await?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn build(at: &ConnectArgs, build: &Build) -> Result<ExitCode, Failure> {
    let mut at = at.clone();
    let _identity = keep_identity_readable(&mut at)?;
    let client = at.connect(false).await?;
    explained(&client, build.run(&client, &identity_files(&at), &at.as_arguments()?)).await
}

/// An identity such as `/dev/fd/3` or `<(pass show blixard)` gets a path that other processes and later
/// connections can read, for as long as the returned file is open.
fn keep_identity_readable(at: &mut ConnectArgs) -> Result<Option<File>, Failure> {
    let is_descriptor = |path: &&mut PathBuf| DESCRIPTOR_PATHS.iter().any(|dir| path.starts_with(dir));
    let Some(path) = at.identity.as_mut().filter(is_descriptor) else { return Ok(None) };
    let file = open_rereadable(path).map_err(|error| Failure::LocalFile { path: path.clone(), error })?;
    *path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into();
    Ok(Some(file))
}

/// The files and directories that hold the user's identities, for any cluster.
fn identity_files(at: &ConnectArgs) -> Vec<PathBuf> {
    crate::context::identity_files().into_iter().chain(at.identity.clone()).collect()
}

/// Opens a regular file, and copies anything else into memory.
fn open_rereadable(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    if file.metadata()?.is_file() {
        return Ok(file);
    }
    let mut copy = File::from(rustix::fs::memfd_create("identity", MemfdFlags::CLOEXEC)?);
    rustix::fs::fchmod(&copy, Mode::RUSR)?;
    io::copy(&mut file.take(IDENTITY_BYTES_MAX), &mut copy)?;
    Ok(copy)
}
