//! `blixard share`, and the parts of `blixard cpu` that serve a directory.

pub(super) mod export;
pub(super) mod git;
pub(crate) mod holder;
pub(super) mod membership;
mod mount;
mod remount;

use super::catch_all_signals;
use blixard_client::Cluster;
use blixard_client::view::VmState;
use blixard_command::failure::Failure;
use blixard_command::output::{print_ready, warn};
use blixard_share::protocol::{MountSpec, Version};
use blixard_text::Code;
use blixard_util::host_shutdown::host_is_shutting_down;
use clap::Args;
use export::{Export, ShareOptions};
use mount::Mount;
use remount::{Cause, remount};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// Any parent may be replaced along with the directory, so no single watch would report it.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// systemd kills a process 90 seconds after it has sent SIGTERM.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(80);

#[derive(Debug, Clone, Args)]
pub struct Share {
    /// A directory of this machine
    dir: PathBuf,
    /// Where the guest mounts it
    #[arg(value_name = "VM:DIRECTORY", value_parser = parse_destination)]
    destination: (String, String),
    /// The user of the guest to whom the files appear to belong; default: root
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Mount it again after a lost connection, a restart, a migration, or when the directory is replaced
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    options: ShareOptions,
}

fn parse_destination(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':') {
        Some((vm, path)) if path.starts_with('/') => Ok((vm.to_owned(), path.to_owned())),
        _ => Err("expected VM:/DIRECTORY, as in web:/var/www"),
    }
}

impl Share {
    /// `is_local` says that the client's node runs on this machine.
    pub(crate) async fn run(
        &self,
        client: &Cluster,
        is_local: bool,
        identities: &[PathBuf],
        connect: impl AsyncFn() -> Result<Cluster, Failure>,
    ) -> Result<(), Failure> {
        let (name, path) = &self.destination;
        let dir = export::resolve(&self.dir)?;
        let mut spec =
            MountSpec { path: path.into(), user: self.user.clone().unwrap_or_default(), ..MountSpec::default() };
        spec.extras.is_kept = self.keep;
        let mut export = self.options.export(&dir, &dir, spec, identities)?;
        git::guard_against_deletions(&dir, std::slice::from_mut(&mut export))?;
        // Its name may pass to another VM.
        let view = client.vm(name).view().await?;
        let vm = view.id.to_string();
        // A guest that is shutting down for a restart would refuse the share.
        let must_wait = self.keep && matches!(view.state, VmState::Starting | VmState::Stopping);
        let first = if must_wait { None } else { Some(Mount::start(client, &vm, &export, None).await) };
        let is_busy = |first: &Result<Mount, Failure>| first.as_ref().is_err_and(|why| why.is_refused_with(Code::Busy));
        let mut _connection;
        let mut mount = match first {
            Some(started) if !(self.keep && is_busy(&started)) => started?,
            _ => {
                warn(format!("VM {name} is not ready; waiting for its guest"));
                let mount;
                (mount, _connection) = remount(&connect, &vm, &export, Version::Two, Cause::Guest).await?;
                mount
            }
        };
        let mut signals = catch_all_signals()?;
        loop {
            mount.warnings().into_iter().for_each(warn);
            print_ready(&format_args!("{name}:{path}"));
            let replaced = self.until_replaced(&export, mount.inode);
            let mut incomplete = mount.incomplete.clone();
            let failure = tokio::select! {
                () = signals.recv() => None,
                failure = mount.failure() => Some(failure),
                failure = replaced => Some(failure),
                never = incomplete.warn_of_each() => match never {},
            };
            let Some(failure) = failure else {
                let outcome = self.end(mount, is_local).await;
                incomplete.take_new().into_iter().for_each(warn);
                return outcome;
            };
            incomplete.take_new().into_iter().for_each(warn);
            if !self.keep {
                return Err(failure);
            }
            let version = mount.version;
            let cause = if matches!(failure, Failure::GuestAccess(_)) { Cause::Guest } else { Cause::Connection };
            drop(mount);
            warn(format!("{failure}; mounting the directory again"));
            (mount, _connection) = tokio::select! {
                () = signals.recv() => return Err(self.not_unmounted(view.container)),
                remounted = remount(&connect, &vm, &export, version, cause) => remounted?,
            };
            mount.assume_new_unless_resumed();
        }
    }

    async fn end(&self, mut mount: Mount, is_local: bool) -> Result<(), Failure> {
        if !host_is_shutting_down().await {
            return mount.end().await;
        }
        // This machine's node is stopping the guests, whose services still need their files.
        if is_local && timeout(SHUTDOWN_WAIT, mount.failure()).await.is_ok() {
            return Ok(());
        }
        if !self.keep {
            return mount.end().await;
        }
        // The user has not given the share up, so services must wait for it after their next boot.
        mount.disconnect();
        Ok(())
    }

    fn not_unmounted(&self, is_container: bool) -> Failure {
        let (name, path) = &self.destination;
        let agent = if is_container { "blixard-guest" } else { "/run/blixard-guest/blixard-guest" };
        Failure::GuestAccess(format!(
            "the guest has not heard of the share's end, so {path} stays unusable, and services wait for it after a \
             boot; to give it up, run 'blixard exec -u root {name} -- {agent} forget-share {path}'"
        ))
    }

    /// With `--keep`, resolves when another directory has the path, as after a clean build. Otherwise it only warns.
    async fn until_replaced(&self, export: &Export, served: (u64, u64)) -> Failure {
        while export.inode().unwrap_or(served) == served {
            tokio::time::sleep(PATH_CHECK_INTERVAL).await;
        }
        let message = format!("{} has been replaced", self.dir.display());
        if self.keep {
            return Failure::GuestAccess(message);
        }
        warn(format!("{message}, and the guest still has the old directory; --keep would mount the new one"));
        std::future::pending().await
    }
}
