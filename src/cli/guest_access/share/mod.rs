//! `blixard share`, and the parts of `blixard cpu` that serve a directory.

pub(crate) mod export;
pub(super) mod git;
pub(crate) mod holder;
pub(crate) mod membership;
mod mount;
pub(crate) mod public;
mod remount;

use super::catch_all_signals;
use blixard_client::Cluster;
use blixard_client::internal::{Reading, line};
use blixard_client::view::{self, ServiceState};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_share::protocol::MountSpec;
use blixard_text::Code;
use blixard_util::host_shutdown::host_is_shutting_down;
use clap::Args;
use export::ShareOptions;
use mount::Mount;
use public::PublicShare;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// An interrupted command must end even if the cluster has no quorum.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);
/// systemd kills a process 90 seconds after it has sent SIGTERM.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(80);

#[derive(Debug, Clone, Args)]
pub struct Share {
    /// A directory of this machine
    dir: PathBuf,
    /// Where the guest mounts it
    #[arg(value_name = "VM:DIRECTORY", value_parser = parse_destination)]
    destination: (String, String),
    /// The user of the guest to whom the files appear to belong, or @service for that of a container's service;
    /// default: root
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
        let mut spec =
            MountSpec { path: path.into(), user: self.user.clone().unwrap_or_default(), ..MountSpec::default() };
        spec.extras.is_kept = self.keep;
        let share = PublicShare::new(&self.dir, spec, &self.options, identities)?;
        let vm = client.vm(name).view().await?;
        let mut signals = catch_all_signals()?;
        let is_recorded = self.keep && self.record(client, &vm).await?;
        let forget = async || if is_recorded { self.forget(&vm, &connect).await } else { Ok(()) };
        let first = tokio::select! {
            () = signals.recv() => Err(Failure::Interrupted),
            mounted = share.mount_first(client, &vm, &connect) => mounted,
        };
        let first = match first {
            Ok(mounted) => mounted,
            Err(failure) if !is_recorded => return Err(failure),
            // Nothing waits for a share that a running service has never had.
            Err(failure) if self.is_new_to_running_service(&vm) => return forget().await.and(Err(failure)),
            // Without the record, the service would start with no files, and later save over the user's.
            Err(failure) => return Err(self.still_awaited(&failure.to_string())),
        };
        let Some(mut mounted) = share.serve(first, &vm, &connect, signals.recv()).await? else {
            return Err(self.still_awaited("the guest has not heard of the share's end"));
        };
        let outcome = if host_is_shutting_down().await {
            self.end_at_shutdown(mounted.mount, is_local).await
        } else {
            mounted.mount.end().await.and(forget().await)
        };
        mounted.incomplete.take_new().into_iter().for_each(warn);
        outcome
    }

    fn is_new_to_running_service(&self, vm: &view::Vm) -> bool {
        let was_awaited = vm.awaited_shares.iter().any(|path| Path::new(path) == Path::new(&self.destination.1));
        let has_started = vm.guest_ready && vm.service.as_ref().is_none_or(|service| *service == ServiceState::Running);
        has_started && !was_awaited
    }

    /// Makes the VM's service wait for the share. False if the cluster could not record it.
    async fn record(&self, client: &Cluster, vm: &view::Vm) -> Result<bool, Failure> {
        let verb = line("await-share", &[format!("path={}", self.destination.1)]);
        let Err(error) = client.vm(vm.id.to_string()).call_with(&verb, Reading::UntilCommit).await else {
            return Ok(true);
        };
        if matches!(error.code(), Some(Code::Denied | Code::NotFound)) {
            return Err(error.into());
        }
        // The share itself needs no quorum.
        warn(format!("the service waits for this share only after its first mount: {}", Failure::from(error)));
        Ok(false)
    }

    async fn forget(&self, vm: &view::Vm, connect: impl AsyncFn() -> Result<Cluster, Failure>) -> Result<(), Failure> {
        let verb = line("forget-share", &[format!("path={}", self.destination.1)]);
        let send = async {
            let vm = connect().await?.vm(vm.id.to_string());
            vm.call_with(&verb, Reading::UntilCommit).await.map_err(Failure::from)
        };
        match timeout(FORGET_TIMEOUT, send).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(self.still_awaited("the cluster has not heard of the share's end")),
        }
    }

    async fn end_at_shutdown(&self, mut mount: Mount, is_local: bool) -> Result<(), Failure> {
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

    fn still_awaited(&self, cause: &str) -> Failure {
        let (name, path) = &self.destination;
        Failure::GuestAccess(format!(
            "{cause}; the services of {name} go on waiting for {path}; to give it up, run 'blixard vm forget-share \
             {name} {path}'"
        ))
    }
}
