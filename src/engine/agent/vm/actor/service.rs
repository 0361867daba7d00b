//! An actor's steps for a service: keeping the order of `after=`, and following a container's entry point.

use super::VmActor;
use crate::vm::decide::grace_ms;
use crate::vm::service::ServiceFollower;
use blixard_engine::condition::Condition;
use blixard_engine::until;
use blixard_engine_state::vm::stopping_dependent;
use blixard_engine_state::{Vm, VmReport};
use blixard_util::task::TaskKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

static SERVICE: TaskKind = TaskKind::new("service");

/// A VM then starts anyway: a service that retries is better than one that is off. It also stops anyway, so that no
/// dependent can keep it running.
const AFTER_TIMEOUT: Duration = Duration::from_secs(300);
/// A command that restarts a stack reaches the dependents first. One that shuts down sooner than this must not boot
/// before the VMs of its `after=` have got their verbs.
const RESTART_TIME_MIN: Duration = Duration::from_secs(1);

impl VmActor {
    /// Starts following the guest's current boot, unless already doing so.
    pub(super) fn follow_service(&mut self, vm: &Vm) {
        let Some(owned) = self.owned.as_mut().filter(|owned| owned.generation == vm.power.generation()) else { return };
        if vm.power.is_guest_ready() && vm.power.run().service.is_some() && owned.follower.is_none() {
            let (shared, instance) = (self.shared.clone(), owned.instance.clone());
            let follower = ServiceFollower { shared, instance, vm: vm.id, generation: vm.power.generation() };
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
        let vm = state.vms.get(self.id).filter(|vm| vm.power.is_starting_generation(generation))?;
        vm.awaited_vm(&state).map(str::to_owned)
    }

    /// Lets the VMs of `after=` go on with their own stops.
    pub(super) async fn report_earlier_exit(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let now = self.shared.engine.time().unwrap_or(vm.changed);
        let elapsed = Duration::from_millis(now.millis().saturating_sub(vm.changed.millis()));
        self.report(vm.power.generation(), VmReport::EarlierProcessExited).await?;
        stop.run_until_cancelled(sleep(RESTART_TIME_MIN.saturating_sub(elapsed))).await;
        Ok(())
    }

    /// Waits until no dependent is stopping or the time is up, and then asks the guest to power off. A kill, or the
    /// exit of the process, ends the wait too.
    pub(super) async fn await_dependents(&mut self, stop: &CancellationToken) -> Result<(), String> {
        let Some(owned) = &self.owned else { return Ok(()) };
        let (instance, generation) = (owned.instance.clone(), owned.generation);
        let deadline = Instant::now() + AFTER_TIMEOUT;
        let mut exit = None;
        while let Some(name) = self.awaited_dependent(generation) {
            self.set_condition(Condition::AwaitingDependent { name: name.clone() }).await?;
            let has_changed = || self.awaited_dependent(generation).as_ref() != Some(&name);
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                exited = instance.exited() => {
                    exit = Some(exited);
                    break;
                }
                () = sleep_until(deadline) => {
                    blixard_util::warn!(vm = %self.id, name, "stopping although a dependent is still shutting down");
                    break;
                }
                () = until(&self.shared.engine, has_changed) => {}
            }
        }
        self.clear_condition().await?;
        if let Some(exit) = exit {
            self.set_exited(exit);
            return Ok(());
        }
        // A new decision could begin the wait again.
        let Some(vm) = self.vm_with_grace(generation) else { return Ok(()) };
        self.power_down(&vm).await
    }

    fn awaited_dependent(&self, generation: u64) -> Option<String> {
        let vm = self.vm_with_grace(generation)?;
        stopping_dependent(&self.shared.engine.state(), &vm)
    }

    /// The VM, unless the process of this generation must be killed at once.
    fn vm_with_grace(&self, generation: u64) -> Option<Arc<Vm>> {
        let vm = self.shared.engine.state().vms.get(self.id).cloned()?;
        let has_grace = vm.power.is_on(self.shared.options.node) && grace_ms(&vm, generation) > 0;
        has_grace.then_some(vm)
    }
}
