//! The state that an actor keeps about the VM process that it owns.

use super::or_pending;
use super::shares::ShareRemoval;
use crate::vm::decide::{LiveProcess, StopPhase, TapState, grace_ms};
use crate::vm::resume::SharedTemplate;
use blixard_engine_hypervisor::{Instance, LaunchSpec, VcpuState, VmExit};
use blixard_engine_state::{NodeId, State, VirtualHardware, Vm};
use blixard_util::task::LinkedTask;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The VM instance that an actor owns.
pub(super) struct OwnedVm {
    pub(super) generation: u64,
    pub(super) migration_epoch: u64,
    /// None if it cannot migrate.
    pub(super) hardware: Option<Box<VirtualHardware>>,
    pub(super) instance: Arc<dyn Instance>,
    pub(super) running: VcpuState,
    pub(super) stop_phase: StopPhase,
    /// When the grace period, or the wait after a kill, expires.
    pub(super) deadline: Option<Instant>,
    /// The grace period from which `deadline` was computed.
    pub(super) grace_ms: u64,
    /// The guest was up when it was asked to power off, so it received the request.
    pub(super) power_down_received: bool,
    /// How many times the guest has reset itself.
    pub(super) resets: u32,
    pub(super) killed: bool,
    /// The first kill was sent because the grace period had expired.
    pub(super) grace_expired: bool,
    /// The guest channel is broken and is no longer read.
    pub(super) guest_lost: bool,
    pub(super) tap: TapState,
    /// The task that follows cloud-init, or a container's entry point, in the current boot.
    pub(super) follower: Option<Arc<LinkedTask>>,
    /// The round of `set ssh-key=` that this task applies afterwards; 0 for none.
    pub(super) ssh_key_round: u32,
    pub(super) share_removal: Option<Box<ShareRemoval>>,
    /// It is known to have all its plugged devices and their limits.
    pub(super) has_devices: bool,
    /// No device is changed before this time, because an attempt has failed.
    pub(super) device_retry: Option<Box<Instant>>,
    /// A change of its media waits for the image.
    pub(super) awaits_image: bool,
    /// Keeps the memory that it shares available to further forks.
    pub(super) template: Option<Arc<SharedTemplate>>,
    pub(super) exit: Option<Box<VmExit>>,
}

impl OwnedVm {
    pub(super) fn new(machine: &LaunchSpec, instance: Arc<dyn Instance>, running: VcpuState) -> OwnedVm {
        let hardware =
            machine.cpu.clone().zip(machine.machine_type.clone()).map(|(cpu, machine_type)| VirtualHardware {
                accelerator: cpu.accelerator,
                machine_type,
                cpu_model: cpu.model,
                cpu_features: cpu.features,
            });
        OwnedVm {
            generation: machine.generation,
            migration_epoch: machine.migration_epoch,
            hardware: hardware.filter(|hardware| hardware.check().is_ok()).map(Box::new),
            instance,
            running,
            stop_phase: StopPhase::NotRequested,
            deadline: None,
            grace_ms: 0,
            power_down_received: false,
            resets: 0,
            killed: false,
            grace_expired: false,
            guest_lost: false,
            tap: TapState::Intact,
            follower: None,
            ssh_key_round: 0,
            share_removal: None,
            has_devices: false,
            device_retry: None,
            awaits_image: false,
            template: None,
            exit: None,
        }
    }

    pub(super) fn observe(&mut self, state: &State, vm: &Vm, node: NodeId) -> LiveProcess {
        self.update_stop_timer(grace_ms(vm, self.generation));
        // The actor's next wait must watch for the image, even if that arrives in between.
        self.awaits_image = vm.power.run().device_round.is_some() && state.is_fetching_image(vm, node);
        LiveProcess {
            generation: self.generation,
            pid: self.instance.record().pid,
            running: self.running,
            stop_phase: self.stop_phase,
            tap: self.tap,
            has_devices: self.has_devices,
            awaits_device_retry: self.device_retry.is_some(),
            awaits_image: self.awaits_image,
        }
    }

    fn update_stop_timer(&mut self, grace_ms: u64) {
        // A later stop may have shortened the grace period.
        if self.stop_phase == StopPhase::PowerDown
            && grace_ms < self.grace_ms
            && let Some(at) = &mut self.deadline
        {
            *at = at.checked_sub(Duration::from_millis(self.grace_ms - grace_ms)).unwrap_or_else(Instant::now);
            self.grace_ms = grace_ms;
        }
        if self.is_stopping() && self.deadline.is_none_or(|at| at <= Instant::now()) {
            self.stop_phase = StopPhase::Overdue;
        }
    }

    /// Resolves with the new count when the guest resets. Fails if a task that serves this VM has failed; the actor
    /// then fails too, and its next run adopts the VM with new tasks.
    pub(super) fn reset_or_failure(&self) -> BoxFuture<'static, Result<u32, String>> {
        let (instance, seen, follower) = (self.instance.clone(), self.resets, self.follower.clone());
        let remover = self.share_removal.as_ref().map(|removal| removal.task.clone());
        Box::pin(async move {
            let following = follower.as_ref().map(|task| task.failed());
            let removing = remover.as_ref().map(|task| task.failed());
            tokio::select! {
                biased;
                failure = instance.failed() => Err(failure),
                failure = or_pending(following) => Err(failure),
                failure = or_pending(removing) => Err(failure),
                resets = instance.guest_reset(seen) => Ok(resets),
            }
        })
    }

    /// Adds the reason for a kill, which the hypervisor does not know.
    pub(super) fn classify(&self, exit: VmExit) -> VmExit {
        match exit {
            VmExit::Killed | VmExit::PoweredOff if self.tap == TapState::Replacing => {
                VmExit::Crashed("shut down because another program deleted its tap device".to_owned())
            }
            VmExit::Killed if self.grace_expired => VmExit::GraceExpired { grace_ms: self.grace_ms },
            exit => exit,
        }
    }

    /// Is a stop in progress, with a deadline?
    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.stop_phase, StopPhase::PowerDown | StopPhase::Kill)
    }

    /// Was the power-off request sent while the guest was booting or rebooting?
    pub(super) fn needs_power_down_resend(&self) -> bool {
        self.stop_phase == StopPhase::PowerDown && !self.power_down_received
    }
}
