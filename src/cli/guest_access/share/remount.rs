//! `blixard share --keep`.

use super::export::Export;
use super::mount::Mount;
use crate::guest_access::code_of;
use blixard_client::Cluster;
use blixard_client::view::{self, VmState};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::warn;
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use std::time::Duration;
use tokio::time::sleep;

/// A guest that stops waits only a few seconds for its share.
const REMOUNT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
const RESTART_ATTEMPTS_MAX: usize = 20;
const RESTART_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why the guest lacks its share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// It has not had the share yet, so a refusal is the user's mistake.
    NeverMounted,
    /// It has ended the last one itself, as it does at a shutdown.
    Guest,
    /// The last one was cut off, so the guest needs another also while it stops.
    Connection,
}

/// Also returns the mount's connection. Fails only if a later attempt could not succeed either.
pub(super) async fn remount(
    connect: impl AsyncFn() -> Result<Cluster, Failure>,
    vm: &str,
    export: &Export,
    cause: Cause,
) -> Result<(Mount, Cluster), Failure> {
    let mut backoff = REMOUNT_BACKOFF;
    let mut last_reason = String::new();
    loop {
        sleep(backoff.next_delay()).await;
        let failure = match connect().await {
            Ok(client) => match explained(&client, mount_when_ready(&client, vm, export, cause)).await {
                Ok(Some(mount)) => return Ok((mount, client)),
                Ok(None) => return Err(Failure::Vm(format!("VM {vm} was deleted, or you may no longer use it"))),
                Err(failure) => failure,
            },
            Err(failure) => failure,
        };
        if matches!(&failure, Failure::At { error, .. } if code_of(error) == Some(Code::Denied)) {
            return Err(failure);
        }
        if cause == Cause::NeverMounted && matches!(failure, Failure::ShareRefused(_)) {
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
async fn mount_when_ready(client: &Cluster, vm: &str, export: &Export, cause: Cause) -> Result<Option<Mount>, Failure> {
    if client.vm(vm).find().await?.is_none() {
        return Ok(None);
    }
    let is_cut_off = cause == Cause::Connection;
    let is_ready = |status: &view::Vm| {
        status.guest_ready && (status.state == VmState::Running || (is_cut_off && status.state == VmState::Stopping))
    };
    // Only the VM's node knows whether the old guest of a restart is still shutting down.
    let may_be_restarting = |status: &view::Vm| is_cut_off && status.state == VmState::Starting;
    for _ in 0..RESTART_ATTEMPTS_MAX {
        let status = client.vm(vm).until(|status| is_ready(status) || may_be_restarting(status)).await?;
        if is_ready(&status) {
            break;
        }
        match Mount::start(client, vm, export, None).await {
            Ok(mount) => return Ok(Some(mount)),
            Err(_is_booting_or_not_connected_yet) => sleep(RESTART_RETRY_DELAY).await,
        }
    }
    client.vm(vm).until(is_ready).await?;
    Mount::start(client, vm, export, None).await.map(Some)
}
