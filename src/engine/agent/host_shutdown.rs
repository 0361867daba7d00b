//! Host shutdown: asks the guests to power off before their host does. The log still shows their VMs as running, so
//! they start again when the host returns.

use super::Agent;
use super::vm::actor::VM_RETRY_DELAY;
use crate::record::VmRecords;
use crate::stop_order::StopOrder;
use blixard_engine_hypervisor::{Hypervisor, HypervisorError, Instance, VcpuState};
use blixard_engine_state::VmId;
use futures::FutureExt;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The upper limit on every guest's `grace=` during a host shutdown, and on its wait for its dependents.
const GUEST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);
/// The time for both. `TimeoutStopSec` of blixard-guests.service must be longer.
pub const HOST_SHUTDOWN_TIMEOUT: Duration = GUEST_SHUTDOWN_TIMEOUT.saturating_mul(2);

/// Lets each guest power off after its dependents.
struct Turns {
    order: StopOrder,
    /// Each is cancelled when its guest is off.
    ended: BTreeMap<VmId, CancellationToken>,
}

impl Turns {
    fn new(order: StopOrder, guests: impl Iterator<Item = VmId>) -> Turns {
        Turns { order, ended: guests.map(|vm| (vm, CancellationToken::new())).collect() }
    }

    /// All guests begin to wait at once, so a long chain takes no longer than a short one.
    async fn take(&self, vm: VmId, power_off: impl Future<Output = ()>) {
        let dependents_ended = async {
            for dependent in self.order.dependents_of(vm) {
                if let Some(ended) = self.ended.get(&dependent) {
                    ended.cancelled().await;
                }
            }
        };
        if tokio::time::timeout(GUEST_SHUTDOWN_TIMEOUT, dependents_ended).await.is_err() {
            blixard_util::warn!(%vm, "powering the guest off although a dependent is still shutting down");
        }
        power_off.await;
        if let Some(ended) = self.ended.get(&vm) {
            ended.cancel();
        }
    }
}

impl Agent {
    /// Asks all guests to power off, in the reverse order of `after=`, and waits for each up to its `grace=`. That
    /// takes at most [`HOST_SHUTDOWN_TIMEOUT`]. Nothing is reported, so the actors must already have stopped.
    pub async fn power_off_guests(&self) {
        // The fenced VMs may then start elsewhere.
        self.power_off_in_order(|| self.0.lease.give_up()).await;
    }

    pub(super) async fn power_off_in_order(&self, after_fenced: impl FnOnce()) {
        let state = self.0.engine.state();
        let grace = |vm: VmId| Duration::from_millis(state.vms.get(vm).map_or(0, |vm| vm.spec.grace_ms));
        let is_fenced = |vm: &VmId| state.vms.get(*vm).is_some_and(|vm| vm.power.run().fenced);
        let guests = self.0.instances.all();
        blixard_util::info!(guests = guests.len(), "the host is shutting down: asking its guests to power off");
        let turns = Turns::new(StopOrder::of(&state, self.0.options.node), guests.iter().map(|(vm, _)| *vm));
        let (fenced, others): (Vec<_>, Vec<_>) = guests.into_iter().partition(|(vm, _)| is_fenced(vm));
        let power_off_all = |guests: Vec<(VmId, Arc<dyn Instance>)>| {
            let mut all = Vec::new();
            for (vm, guest) in guests {
                all.push(turns.take(vm, power_off(vm, guest, grace(vm).min(GUEST_SHUTDOWN_TIMEOUT))));
            }
            join_all(all)
        };
        let fenced = async {
            power_off_all(fenced).await;
            after_fenced();
        };
        tokio::join!(fenced, power_off_all(others));
    }
}

/// Powers off the guests of a data directory whose daemon is not running.
pub async fn power_off_recorded_guests(data_dir: &Path, hypervisor: &dyn Hypervisor) -> std::io::Result<()> {
    if !data_dir.join("vms").exists() {
        return Ok(());
    }
    let records = &VmRecords::open(data_dir)?;
    let vms = records.vms()?;
    let turns = Turns::new(StopOrder::read(data_dir), vms.iter().copied().map(VmId));
    let power_off_one = |vm: u64| async move {
        match adopt_running(records, hypervisor, vm).await {
            Ok(instance) => power_off(VmId(vm), instance, GUEST_SHUTDOWN_TIMEOUT).await,
            Err(HypervisorError::Gone) => {}
            Err(error) => {
                blixard_util::warn!(vm, %error, "cannot power the guest off; it will be killed with its host")
            }
        }
    };
    join_all(vms.into_iter().map(|vm| turns.take(VmId(vm), power_off_one(vm)))).await;
    Ok(())
}

async fn adopt_running(
    records: &VmRecords,
    hypervisor: &dyn Hypervisor,
    vm: u64,
) -> Result<Arc<dyn Instance>, HypervisorError> {
    let record = records.read(vm).map_err(|error| HypervisorError::Permanent(error.to_string()))?;
    let record = record.ok_or(HypervisorError::Gone)?;
    let instance = hypervisor.adopt(&record.machine, record.process.as_ref()).await?;
    instance.abort_migration().await?;
    match instance.vcpu_state().await? {
        VcpuState::Running => Ok(instance),
        // It may be a migration's copy of a guest that runs elsewhere. Only the log could tell.
        _ => Err(HypervisorError::Permanent("it is paused".to_owned())),
    }
}

async fn power_off(vm: VmId, instance: Arc<dyn Instance>, timeout: Duration) {
    let requesting = async {
        request_power_down(&*instance).await;
        // A guest that was still booting missed the request.
        if has_booted(&*instance).now_or_never().is_none() && has_booted(&*instance).await {
            request_power_down(&*instance).await;
        }
        // So did a guest that reboots.
        let mut resets = 0;
        loop {
            resets = instance.guest_reset(resets).await;
            if has_booted(&*instance).await {
                request_power_down(&*instance).await;
            }
        }
    };
    tokio::select! {
        exit = instance.exited() => {
            blixard_util::info!(%vm, ?exit, "the guest exited before the host shutdown");
            instance.discard().await;
        }
        () = requesting => {}
        () = tokio::time::sleep(timeout) => {
            blixard_util::warn!(%vm, "the guest did not power off in time; ending it");
            instance.discard().await;
        }
    }
}

/// Waits until either guest agent answers. False if the VM exits first.
async fn has_booted(instance: &dyn Instance) -> bool {
    tokio::select! {
        biased;
        ready = instance.guest_ready() => ready.is_ok(),
        () = instance.qemu_ga_ready() => true,
    }
}

async fn request_power_down(instance: &dyn Instance) {
    while let Err(error) = instance.power_down().await
        && error != HypervisorError::Gone
    {
        tokio::time::sleep(VM_RETRY_DELAY).await;
    }
}
