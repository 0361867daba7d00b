//! `blixard cpu`: `exec` in this directory, as in Plan 9's cpu(1).

use super::exec::{self, ExecOptions};
use super::session::attribute;
use super::share::{ShareOptions, while_mounted};
use super::{catch_all_signals, exit_code_for};
use crate::vms::temporary::{Source, TemporaryVm};
use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_ninep::client::Client;
use blixard_share::protocol::MountSpec;
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, Clone, Args)]
#[command(override_usage = "blixard cpu [OPTIONS] VM [-- COMMAND...]\n       \
    blixard cpu [OPTIONS] <--image IMAGE | --fork VM/SNAPSHOT> [ATTR=VALUE]... [-- COMMAND...]")]
pub struct Cpu {
    /// Run in a new VM of this image, which is deleted when the command ends
    #[arg(long, conflicts_with = "fork")]
    image: Option<String>,
    /// Likewise, in a fork of a snapshot with memory
    #[arg(long, value_name = "VM/SNAPSHOT")]
    fork: Option<String>,
    #[command(flatten)]
    share: ShareOptions,
    #[command(flatten)]
    exec: ExecOptions,
    /// The VM's name or number, or attributes of the new VM such as memory=2G
    #[arg(id = "vm", value_name = "VM | ATTR=VALUE", required_unless_present_any = ["image", "fork"])]
    operands: Vec<String>,
    /// The program and its arguments; default: a login shell
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

const NO_SEPARATOR: Failure =
    Failure::InvalidArguments("put -- before the command, as in 'blixard cpu dev -- make test'");

impl Cpu {
    pub(crate) async fn run(&self, client: &Client, identities: Vec<PathBuf>) -> Result<ExitCode, Failure> {
        let dir = std::env::current_dir().map_err(|error| Failure::LocalFile { path: ".".into(), error })?;
        let cwd = dir.to_str().ok_or(Failure::InvalidArguments("the path of this directory is not UTF-8"))?;
        let user = self.exec.user.clone().unwrap_or_default();
        let mount = MountSpec { path: cwd.into(), is_private: true, user, ..MountSpec::default() };
        let server = self.share.server(&dir, mount, identities)?;
        let run_in = async |vm: &str| {
            let run = async |share: &str| {
                let place = [attribute("share", share), attribute("cwd", cwd)];
                exec::run(client, vm, &self.exec, &self.command, &place).await
            };
            while_mounted(client, vm, server, run).await
        };
        let source = match (&self.image, &self.fork, self.operands.as_slice()) {
            (None, None, [vm]) => return run_in(&Object::of_vm(client, vm).await?.id()).await,
            (.., attrs) if !attrs.iter().all(|word| word.contains('=')) => return Err(NO_SEPARATOR),
            (Some(image), ..) => Source::Image(image),
            (None, Some(snapshot), _) => Source::Fork(snapshot),
            (None, None, _) => return Err(Failure::InvalidArguments("attributes need --image or --fork")),
        };
        let mut signals = catch_all_signals()?;
        let vm = TemporaryVm::create(client, source, &self.operands).await?;
        let work = async {
            tokio::select! {
                started = vm.start() => started?,
                signal = signals.next() => return Ok(exit_code_for(signal)),
            }
            run_in(&vm.id).await
        };
        vm.keep_during(work).await
    }
}
