//! Shows in a VM's `error` that its firmware has found no system to boot.

use super::VmActor;
use blixard_engine_hypervisor::BootWarning;
use blixard_engine_state::Vm;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;

/// Each change is an entry in the cluster's log, and a guest can print the firmware's messages as often as it likes.
const SHOWN_TIME_MIN: Duration = Duration::from_secs(2);

impl VmActor {
    /// Resolves with the error to set, which is empty once the warning no longer holds.
    pub(super) fn next_boot_warning(&self, vm: &Vm) -> BoxFuture<'static, &'static str> {
        let is_booting = vm.power.is_running() && !vm.power.run().has_any_agent();
        // A condition is more urgent, and its step would keep setting it again.
        let may_warn = vm.boot.has_firmware() && is_booting && vm.power.condition().is_none();
        let owned = self.owned.as_ref().filter(|owned| may_warn && owned.generation == vm.power.generation());
        let Some(owned) = owned else { return std::future::pending().boxed() };
        let instance = owned.instance.clone();
        let shown = BootWarning::ALL.into_iter().find(|warning| vm.power.error() == Some(warning.message()));
        Box::pin(async move {
            if shown.is_some() {
                tokio::time::sleep(SHOWN_TIME_MIN).await;
            }
            instance.boot_warning(shown).await.map_or("", BootWarning::message)
        })
    }
}
