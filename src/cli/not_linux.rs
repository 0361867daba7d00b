//! Stands in for `linux.rs` on other systems. They lack the FUSE mount, and the system calls that confine a guest to a
//! shared directory.

use crate::build::Build;
use crate::client::ConnectArgs;
use crate::vms::launch::Launch;
use crate::vms::launch_words::NewVm;
use blixard_command::failure::Failure;
use blixard_command::output::exit_code;
use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
pub(super) enum LinuxCommand {
    /// Mount a node's tree on a directory; only on Linux
    Mount(AnyArguments),
    /// Run a command in a VM, in this directory; only on Linux
    Cpu(AnyArguments),
    /// Mount a directory of this machine in a guest; only on Linux
    Share(AnyArguments),
    /// Mount a VM's snapshots and backups as read-only directories; only on Linux
    Dump(AnyArguments),
}

#[derive(Debug, Args)]
pub(super) struct AnyArguments {
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    _words: Vec<OsString>,
}

pub(super) fn run_helper() -> Option<ExitCode> {
    None
}

pub(super) async fn launch_with_shares(_at: &ConnectArgs, _launch: &Launch, _new: &NewVm) -> Result<ExitCode, Failure> {
    Err(Failure::InvalidArguments("-v ./DIR works only on Linux; use a volume and 'blixard cp -r'"))
}

pub(super) async fn build(_at: &ConnectArgs, _build: &Build) -> Result<ExitCode, Failure> {
    Err(Failure::InvalidArguments("'image build' works only on Linux; use 'docker save' and 'blixard image import'"))
}

impl LinuxCommand {
    pub(super) fn run(&self, _at: &ConnectArgs) -> ExitCode {
        let message = match self {
            LinuxCommand::Mount(_) => "'mount' works only on Linux; use 'blixard ls', 'cat' and 'write'",
            LinuxCommand::Dump(_) => "'dump' works only on Linux; use 'blixard cp' and 'blixard changes'",
            LinuxCommand::Cpu(_) => "'cpu' works only on Linux; use 'blixard cp -r' and 'blixard exec'",
            LinuxCommand::Share(_) => "'share' works only on Linux; use 'blixard cp -r'",
        };
        exit_code(Err(message.to_owned()))
    }
}
