//! The actor's interaction with the guest agent: readiness, resets and setting the clock.

use super::owned::OwnedVm;
use super::{VmActor, sleep_until, with_timeout};
use crate::vm::decide::grace_ms;
use crate::vm::guest_clock;
use blixard_engine_hypervisor::{HypervisorError, Instance, VcpuState};
use blixard_engine_state::{Vm, VmReport};
use std::pin::Pin;
use std::time::Duration;

const MOUNT_TIMEOUT: Duration = Duration::from_secs(15);

/// The agent that has answered.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Answer {
    Own,
    QemuGa,
}

/// Waits for an answer that the actor has yet to act on. After qemu-guest-agent's, it still waits for Blixard's own.
pub(super) fn next_answer(
    owned: &OwnedVm,
    vm: &Vm,
) -> Option<Pin<Box<impl Future<Output = Result<Answer, HypervisorError>> + use<>>>> {
    let is_resumed = vm.power.run().resumed.is_some();
    let is_unreported = owned.generation == vm.power.generation()
        && !vm.power.is_guest_ready()
        && vm.power.run().pid.is_some()
        && (!is_resumed || owned.running == VcpuState::Running && vm.power.is_running());
    let needs_resend = owned.needs_power_down_resend();
    if owned.guest_lost || !(is_unreported || needs_resend) {
        return None;
    }
    let awaits_qemu_ga = !is_resumed && (needs_resend || !vm.power.run().has_qemu_ga);
    let instance = owned.instance.clone();
    Some(Box::pin(async move {
        if is_resumed && !needs_resend {
            // The agent may have died before the save, so `refresh_guest` waits for it, with a deadline.
            return Ok(Answer::Own);
        }
        tokio::select! {
            biased;
            ready = instance.guest_ready() => ready.map(|()| Answer::Own),
            () = instance.qemu_ga_ready(), if awaits_qemu_ga => Ok(Answer::QemuGa),
        }
    }))
}

impl VmActor {
    /// Handles a guest reboot, which loses any pending power-off request.
    pub(super) async fn on_guest_reset(&mut self, vm: &Vm, resets: u32) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        (owned.resets, owned.power_down_received, owned.follower) = (resets, false, None);
        match owned.generation {
            generation if generation == vm.power.generation() => self.report(generation, VmReport::GuestReset).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn on_guest_ready(
        &mut self,
        vm: &Vm,
        ready: Result<Answer, HypervisorError>,
    ) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let Ok(answer) = ready else {
            // Either the VM is exiting or the guest broke its channel. In both cases, stop reading it.
            owned.guest_lost = true;
            return Ok(());
        };
        let (generation, instance) = (owned.generation, owned.instance.clone());
        let (deadline, grace) = (owned.deadline, owned.grace_ms);
        let needs_resend = owned.needs_power_down_resend();
        owned.power_down_received |= needs_resend;
        if answer == Answer::QemuGa {
            if !needs_resend {
                self.set_clock(&*instance).await;
            }
        } else if let Some(resumed) = &vm.power.run().resumed {
            if !needs_resend {
                return self.refresh_guest(vm, resumed, &*instance).await;
            }
        } else {
            self.configure_devices(vm, true).await;
            if !needs_resend && instance.host_pid().is_some() {
                // A kernel reads only whole seconds at its boot, so make would find shared files in the future.
                self.set_clock(&*instance).await;
            }
            if vm.spec.has_tree() && !needs_resend && instance.host_pid().is_some() {
                // An entry point must find the mount. The task that serves it tries again, and reports a failure.
                let mount = async { blixard_guest::tree::mount(&*instance.guest().await.ok()?).await.ok() };
                let _retried = tokio::time::timeout(MOUNT_TIMEOUT, mount).await;
            }
        }
        let report = if answer == Answer::Own { VmReport::GuestReady } else { VmReport::QemuGaReady };
        self.report(generation, report).await?;
        if !needs_resend {
            return Ok(());
        }
        // A guest that was still booting missed the power-off request, so send it again.
        let resent = tokio::select! {
            resent = with_timeout(instance.power_down()) => resent,
            () = sleep_until(deadline) => Ok(()),
            () = self.wait_until(|vm| grace_ms(vm, generation) < grace) => Ok(()),
        };
        if let Err(error) = resent {
            blixard_util::debug!(vm = %self.id, %error, "cannot resend the power-off request; the grace period continues");
        }
        Ok(())
    }

    pub(super) async fn set_clock(&self, instance: &dyn Instance) {
        guest_clock::set(&self.shared.engine, self.id, instance).await;
    }
}
