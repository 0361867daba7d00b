//! Tells a VM's actor when another program has deleted the tap of its running process.
//!
//! A notification may be older than the process, so it only makes the VM a suspect. The actor then checks the tap that
//! its own process was given.

use super::GuestNetwork;
use blixard_engine_host::net::{ServiceMode, TapWatch, link_exists};
use blixard_engine_state::VmId;
use std::convert::Infallible;
use std::time::Duration;

/// The delay before a failed check is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(super) async fn watch(network: &GuestNetwork) -> Infallible {
    let ServiceMode::Bridged(options) = &network.host.services else { return std::future::pending().await };
    // A shortage of descriptors outlasts the supervisor's restarts, and must not end the daemon.
    let watch = loop {
        match TapWatch::open(&options.names) {
            Ok(watch) => break watch,
            Err(error) => blixard_util::warn!(error = %error.0, "cannot watch for deleted taps; retrying"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let mut deleted: Option<Vec<u64>> = None;
    loop {
        match deleted {
            Some(vms) => vms.into_iter().for_each(|vm| inspect(network, VmId(vm))),
            None => network.instances.all().into_iter().for_each(|(vm, _)| inspect(network, vm)),
        }
        deleted = watch.deleted().await;
    }
}

/// Makes the VM a suspect if it has a process.
pub(super) fn inspect(network: &GuestNetwork, vm: VmId) {
    let has_process = |vm: VmId| network.instances.get(vm).is_some();
    if has_process(vm) && matches!(network.host.services, ServiceMode::Bridged(_)) {
        network.tap_suspects.send_modify(|suspects| {
            suspects.retain(|other| has_process(*other));
            suspects.insert(vm);
        });
    }
}

/// Resolves when the tap of this VM's process is gone. Cancel safe.
pub(crate) async fn tap_lost(network: &GuestNetwork, vm: VmId) {
    let suspects = &network.tap_suspects;
    let mut changes = suspects.subscribe();
    loop {
        // This cannot fail: `network` holds the sender.
        let _ = changes.wait_for(|suspects| suspects.contains(&vm)).await;
        let mut lost = None;
        // Checked under the lock, so that a deletion right after the check makes it a suspect again.
        suspects.send_if_modified(|suspects| {
            lost = is_lost(network, vm);
            if lost.is_some() {
                suspects.remove(&vm);
            }
            false
        });
        match lost {
            Some(true) => return,
            Some(false) => {}
            None => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// None if the host cannot be examined now, for example for lack of descriptors.
fn is_lost(network: &GuestNetwork, vm: VmId) -> Option<bool> {
    // A process that was started under user-mode networking never had a tap.
    network.records.taps(vm.0).ok()?.iter().try_fold(false, |is_lost, tap| Some(is_lost || !link_exists(tap).ok()?))
}
