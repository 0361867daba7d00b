//! A host that goes down, and its machines with it: their guests are asked to power off first. To the log their VMs run on, so that they begin again
//! with the host.

use super::Agent;
use super::vm::actor::VM_RETRY_DELAY;
use crate::engine::hypervisor::{HypervisorError, Instance};
use crate::engine::state::VmId;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// So long guests may take in all, whatever their `grace=` says: a host goes down for a reason.
pub const GUEST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);

impl Agent {
    /// Asks all guests to power off, and waits until they have, for each as long as its `grace=` says and [`GUEST_SHUTDOWN_TIMEOUT`] at the most. Nothing
    /// is reported: the actors, which would, have to have ended.
    pub async fn power_off_guests(&self) {
        let state = self.0.engine.state();
        let grace = |vm: &VmId| Duration::from_millis(state.vm(*vm).map_or(0, |vm| vm.spec.grace_ms));
        let is_fenced = |vm: &VmId| state.vm(*vm).is_some_and(|vm| vm.fenced);
        let guests: Vec<_> = self.0.instances().iter().map(|(vm, instance)| (*vm, instance.clone())).collect();
        tracing::info!(guests = guests.len(), "the host goes down: its guests are asked to power off");
        let (fenced, others): (Vec<_>, Vec<_>) = guests.into_iter().partition(|(vm, _)| is_fenced(vm));
        let power_off_all = |guests: Vec<(VmId, Arc<dyn Instance>)>| {
            join_all(guests.into_iter().map(|(vm, guest)| power_off(vm, guest, grace(&vm).min(GUEST_SHUTDOWN_TIMEOUT))))
        };
        let fenced = async {
            power_off_all(fenced).await;
            // They may begin elsewhere.
            self.0.lease.give_up();
        };
        tokio::join!(fenced, power_off_all(others));
    }
}

async fn power_off(vm: VmId, instance: Arc<dyn Instance>, timeout: Duration) {
    let requesting = async {
        request_power_down(&*instance).await;
        // One that still booted has not heard it.
        if instance.guest_ready().now_or_never().is_none() && instance.guest_ready().await.is_ok() {
            request_power_down(&*instance).await;
        }
        // Nor has one that boots anew.
        let mut resets = 0;
        loop {
            resets = instance.guest_reset(resets).await;
            if instance.guest_ready().await.is_ok() {
                request_power_down(&*instance).await;
            }
        }
    };
    tokio::select! {
        exit = instance.exited() => {
            tracing::info!(%vm, ?exit, "its guest has gone before its host");
            instance.discard().await;
        }
        () = requesting => {}
        () = tokio::time::sleep(timeout) => tracing::warn!(%vm, "its guest does not power off in time, and ends with its host"),
    }
}

async fn request_power_down(instance: &dyn Instance) {
    while let Err(error) = instance.power_down().await
        && error != HypervisorError::Gone
    {
        tokio::time::sleep(VM_RETRY_DELAY).await;
    }
}
