//! An actor's steps for a service: waiting for the VMs of `after=`, and following a container's entry point.

use super::VmActor;
use crate::vm::service::ServiceFollower;
use blixard_engine::condition::Condition;
use blixard_engine::until;
use blixard_engine_state::{ActualState, Vm};
use blixard_util::task::TaskKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

static SERVICE: TaskKind = TaskKind::new("service");

/// A VM then starts anyway: a service that retries is better than one that is off.
const AFTER_TIMEOUT: Duration = Duration::from_secs(300);

impl VmActor {
    /// Starts following the guest's current boot, unless already doing so.
    pub(super) fn follow_service(&mut self, vm: &Vm) {
        let Some(owned) = self.owned.as_mut().filter(|owned| owned.generation == vm.power.generation) else { return };
        if vm.power.run.guest_ready && vm.power.run.service.is_some() && owned.follower.is_none() {
            let (shared, instance) = (self.shared.clone(), owned.instance.clone());
            let follower = ServiceFollower { shared, instance, vm: vm.id, generation: vm.power.generation };
            owned.follower = Some(Arc::new(SERVICE.link(follower.run())));
        }
    }

    /// Waits until the VMs of `after=` serve, the start is cancelled, or the time is up.
    pub(super) async fn await_predecessors(&mut self, generation: u64, stop: &CancellationToken) -> Result<(), String> {
        let mut deadline = Instant::now() + AFTER_TIMEOUT;
        while let Some(name) = self.awaited_vm(generation) {
            self.set_condition(Condition::AwaitingVm { name: name.clone() }).await?;
            let awaits_recovery = self.awaits_recovery();
            let has_changed =
                || self.awaited_vm(generation).as_ref() != Some(&name) || self.awaits_recovery() != awaits_recovery;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = until(&self.shared.engine, has_changed) => {}
                () = sleep_until(deadline), if !awaits_recovery => {
                    blixard_util::warn!(vm = %self.id, name, "starting although the vm of after= is not ready");
                    self.overdue_generation = generation;
                    break;
                }
            }
            if awaits_recovery {
                // A restore takes as long as its disks need, so the time counts from its end.
                deadline = Instant::now() + AFTER_TIMEOUT;
            }
        }
        self.clear_condition().await
    }

    fn awaits_recovery(&self) -> bool {
        let state = self.shared.engine.state();
        state.vms.get(self.id).is_some_and(|vm| vm.awaits_recovery_of_others(&state))
    }

    fn awaited_vm(&self, generation: u64) -> Option<String> {
        let state = self.shared.engine.state();
        let vm = state
            .vms
            .get(self.id)
            .filter(|vm| vm.power.generation == generation && vm.power.actual == ActualState::Starting)?;
        vm.awaited_vm(&state).map(str::to_owned)
    }
}
