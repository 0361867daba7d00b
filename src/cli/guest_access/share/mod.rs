//! `blixard share`, and the parts of `blixard cpu` that serve a directory.

pub(super) mod export;
pub(super) mod git;
pub(crate) mod holder;
pub(super) mod membership;
mod mount;

use super::{catch_all_signals, code_of};
use blixard_client::failure::{Failure, explained};
use blixard_client::json::Object;
use blixard_client::output::{print_ready, warn};
use blixard_client::vm::follow;
use blixard_ninep::client::Client;
use blixard_share::protocol::MountSpec;
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use clap::Args;
use export::{Export, ShareOptions};
use mount::Mount;
use std::path::PathBuf;
use std::time::Duration;

const REMOUNT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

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
    /// Mount it again after a lost connection, a restart or a migration, until the VM is deleted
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
    pub(crate) async fn run(
        &self,
        client: &Client,
        identities: &[PathBuf],
        connect: impl AsyncFn() -> Result<Client, Failure>,
    ) -> Result<(), Failure> {
        let (name, path) = &self.destination;
        let dir = export::resolve(&self.dir)?;
        let spec = MountSpec { path: path.into(), user: self.user.clone().unwrap_or_default(), ..MountSpec::default() };
        let export = self.options.export(&dir, &dir, spec, identities)?;
        git::warn_of_deletions(&dir, std::slice::from_ref(&export))?;
        // Its name may pass to another VM.
        let vm = Object::of_vm(client, name).await?.id();
        let mut mount = Mount::start(client, &vm, &export, None).await?;
        let mut _connection;
        let mut signals = catch_all_signals()?;
        loop {
            mount.warning().into_iter().for_each(warn);
            print_ready(&format_args!("{name}:{path}"));
            let failure = tokio::select! {
                () = signals.recv() => return mount.end().await,
                failure = mount.failure() => failure,
            };
            if !self.keep {
                return Err(failure);
            }
            drop(mount);
            warn(format!("{failure}; the directory will be mounted again"));
            (mount, _connection) = tokio::select! {
                () = signals.recv() => return Ok(()),
                remounted = remount(&connect, &vm, &export) => remounted?,
            };
        }
    }
}

/// Also returns the mount's connection. Fails only if a later attempt could not succeed either.
async fn remount(
    connect: impl AsyncFn() -> Result<Client, Failure>,
    vm: &str,
    export: &Export,
) -> Result<(Mount, Client), Failure> {
    let mut backoff = REMOUNT_BACKOFF;
    let mut last_reason = String::new();
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        let failure = match connect().await {
            Ok(client) => match explained(&client, mount_when_ready(&client, vm, export)).await {
                Ok(Some(mount)) => return Ok((mount, client)),
                Ok(None) => return Err(Failure::Vm(format!("VM {vm} was deleted, or you may no longer use it"))),
                Err(failure) => failure,
            },
            Err(failure) => failure,
        };
        if matches!(&failure, Failure::At { error, .. } if code_of(error) == Some(Code::Denied)) {
            return Err(failure);
        }
        let reason = failure.to_string();
        if reason != last_reason {
            warn(format!("{reason}; trying again"));
            last_reason = reason;
        }
    }
}

/// None if the VM is gone.
async fn mount_when_ready(client: &Client, vm: &str, export: &Export) -> Result<Option<Mount>, Failure> {
    if Object::read_if_exists(client, &format!("vms/{vm}")).await?.is_none() {
        return Ok(None);
    }
    follow(client, vm, |status| status.get("state") == "running" && status.value("guest_ready") == true).await?;
    Mount::start(client, vm, export, None).await.map(Some)
}
