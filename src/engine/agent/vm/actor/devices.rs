//! An actor's steps for volumes and for the devices of a running VM.

use super::{VM_RETRY_DELAY, VmActor};
use crate::vm::hot_plug::LiveVm;
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_state::vm::device::{DeviceChange, PlugPhase};
use blixard_engine_state::{Vm, VmReport};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Longer than the timeouts of a change's own steps.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);

impl VmActor {
    /// Waits for a change of the volumes, or fails the start if one of them will never be ready.
    pub(super) async fn await_volumes(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let state = self.shared.engine.state();
        let settled = state.volumes.plugged_into(vm).filter(|volume| !state.is_volume_changing(volume, Some(vm)));
        let problems = Vec::from_iter(settled.filter_map(|volume| volume.problem()));
        drop(state);
        if problems.is_empty() {
            return self.wait(vm, stop, std::future::pending()).await;
        }
        self.report(vm.power.generation(), VmReport::Failed { message: problems.join("; "), may_retry: false }).await
    }

    /// Makes a change and reports it. Without one, restores the devices that the VM should have.
    pub(super) async fn change_devices(
        &mut self,
        vm: &Vm,
        change: Option<DeviceChange>,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let Some(instance) = self.owned.as_ref().map(|owned| owned.instance.clone()) else { return Ok(()) };
        let live = LiveVm { shared: &self.shared, vm, instance: &*instance };
        let work = change.map_or_else(|| live.restore().boxed(), |change| live.change(change).boxed());
        let result = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = self.wait_until(|_| !self.should_keep_running(vm.power.generation())) => return Ok(()),
            result = timeout(CHANGE_TIMEOUT, work) => result,
        };
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let (change, error) = match (change, result) {
            (None, Ok(Ok(()))) => {
                owned.has_devices = true;
                return Ok(());
            }
            (Some(change), Ok(Ok(()))) => (change, None),
            (Some(change), Ok(Err(HypervisorError::Permanent(reason)))) => (change, Some(reason)),
            (_, error) => {
                blixard_util::warn!(vm = %self.id, ?error, "cannot change its devices yet; retrying");
                // Other steps go on meanwhile, because a merge may be the obstacle.
                owned.device_retry = Some(Box::new(Instant::now() + VM_RETRY_DELAY));
                return Ok(());
            }
        };
        owned.has_devices = false;
        self.report(vm.power.generation(), VmReport::Device { change, error }).await
    }

    /// See [`LiveVm::catch_up`].
    pub(super) async fn configure_devices(&self, vm: &Vm, has_booted: bool) {
        let Some(owned) = &self.owned else { return };
        let live = LiveVm { shared: &self.shared, vm, instance: &*owned.instance };
        tokio::select! {
            biased;
            () = self.wait_until(|_| !self.should_keep_running(owned.generation)) => {}
            () = live.catch_up(has_booted) => {}
        }
    }

    /// Resolves when the devices need another look, although the VM has not changed.
    pub(super) fn devices_disturbed<'a>(&'a self, vm: &'a Vm) -> BoxFuture<'a, ()> {
        let Some(owned) = &self.owned else { return std::future::pending().boxed() };
        match (owned.device_retry.as_deref(), owned.instance.hot_plug()) {
            (Some(due), _) => tokio::time::sleep_until(*due).boxed(),
            _ if owned.awaits_image => self.until_images_arrive(vm).boxed(),
            (None, Some(hot_plug))
                if owned.has_devices && vm.devices.plugs().iter().all(|plug| plug.phase == PlugPhase::Present) =>
            {
                // A guest that keeps ejecting a device must not keep a core busy.
                hot_plug.ejected().then(|()| tokio::time::sleep(VM_RETRY_DELAY)).boxed()
            }
            _ => std::future::pending().boxed(),
        }
    }

    fn lacks_image(&self, vm: &Vm) -> bool {
        self.shared.engine.state().is_fetching_image(vm, self.shared.options.node)
    }

    async fn until_images_arrive(&self, vm: &Vm) {
        let mut changes = self.shared.engine.coalesced_changes();
        while self.lacks_image(vm) && changes.changed().await.is_ok() {}
    }
}
