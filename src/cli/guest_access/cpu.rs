//! `blixard cpu`: `exec` in this directory, as in Plan 9's cpu(1).

use super::exec::{self, ExecOptions};
use super::share::export::{self, Export, ShareOptions};
use super::share::git;
use super::share::membership::Membership;
use super::{catch_all_signals, exit_code_for};
use crate::vms::temporary::{Source, TemporaryVm};
use blixard_client::Cluster;
use blixard_client::internal::attribute;
use blixard_command::failure::Failure;
use blixard_command::output::print_error;
use blixard_share::protocol::MountSpec;
use clap::Args;
use rustix::fs::Mode;
use std::path::{Path, PathBuf};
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
    /// Share the whole git repository, with its git directories; the command still starts here
    #[arg(long, conflicts_with = "root")]
    repo: bool,
    /// Share this parent of the current directory; the command still starts here
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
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
    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn run(
        &self,
        client: &Cluster,
        identities: &[PathBuf],
        program: &[String],
    ) -> Result<ExitCode, Failure> {
        let dir = std::env::current_dir().map_err(|error| Failure::LocalFile { path: ".".into(), error })?;
        let cwd = dir.to_str().ok_or(Failure::InvalidArguments("the path of this directory is not UTF-8"))?;
        let mut exports = self.exports(&dir, identities)?;
        git::guard_against_deletions(&dir, &mut exports)?;
        let run_in = async |vm: &str| {
            let vm = client.vm(vm).view().await?;
            let share = Membership::join(client, program, &vm, &exports).await?;
            let umask = format!("umask={:03o}", umask().bits());
            let place = [attribute("share", &share.session), attribute("cwd", cwd), umask];
            share.keep_during(exec::run(client, &vm.id.to_string(), &self.exec, &self.command, &place)).await
        };
        let source = match (&self.image, &self.fork, self.operands.as_slice()) {
            (None, None, [vm]) => return run_in(vm).await,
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

    fn exports(&self, current: &Path, identities: &[PathBuf]) -> Result<Vec<Export>, Failure> {
        let mut exports = Vec::new();
        for dir in self.directories(current)? {
            let user = self.exec.user.clone().unwrap_or_default();
            let mount = MountSpec { path: dir.clone().into(), is_private: true, user, ..MountSpec::default() };
            exports.push(self.share.export(&dir, current, mount, identities)?);
        }
        Ok(exports)
    }

    fn directories(&self, current: &Path) -> Result<Vec<PathBuf>, Failure> {
        if self.repo {
            return git::directories_to_share(current).map_err(|error| export::refusal(current, error));
        }
        if let Some(given) = &self.root {
            let root = export::resolve(given)?;
            if !current.starts_with(&root) {
                return Err(export::refusal(given, "--root must be the current directory, or a parent such as .."));
            }
            return Ok(vec![root]);
        }
        if git::is_cut_off(current) {
            print_error("note: only this directory is shared; for git to work, add --repo (--root . omits this note)");
        }
        Ok(vec![current.to_owned()])
    }
}

/// umask(2) cannot read the mask without setting it.
fn umask() -> Mode {
    let mask = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(mask);
    mask
}
