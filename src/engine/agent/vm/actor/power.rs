//! An actor's steps for a running VM: power off, kill, pause and resume.

use super::{HYPERVISOR_TIMEOUT, VM_RETRY_DELAY, VmActor, sleep_until, with_timeout};
use crate::vm::decide::{StopPhase, VcpuChange, grace_ms, vcpu_change};
use crate::vm::teardown::{SearchScope, kill_processes};
use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::{HypervisorError, VcpuState};
use blixard_engine_state::Vm;
use futures::FutureExt;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A VM that still exists this long after a kill is killed again.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

impl VmActor {
    pub(super) async fn power_down(&mut self, vm: &Vm) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let (generation, grace) = (owned.generation, grace_ms(vm, owned.generation));
        owned.grace_ms = grace;
        owned.deadline = Instant::now().checked_add(Duration::from_millis(grace));
        owned.stop_phase = StopPhase::PowerDown;
        owned.power_down_received = owned.instance.guest_ready().now_or_never().is_some()
            || owned.instance.qemu_ga_ready().now_or_never().is_some();
        let (instance, watched) = (owned.instance.clone(), owned.instance.clone());
        let (deadline, id) = (owned.deadline, self.id);
        let request = async {
            while let Err(error) = with_timeout(instance.power_down()).await
                && error != HypervisorError::Gone
            {
                blixard_util::warn!(vm = %id, %error, "power-off request failed; retrying until the grace period expires");
                tokio::time::sleep(VM_RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = request => {}
            _exit = watched.exited() => {}
            () = sleep_until(deadline) => {}
            // The grace period was shortened.
            () = self.wait_until(|vm| grace_ms(vm, generation) < grace) => {}
        }
        Ok(())
    }

    /// Kills the VM through the hypervisor, falling back to killing its processes on the host.
    pub(super) async fn kill(&mut self) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let already_killed = owned.killed;
        owned.grace_expired |= !already_killed && owned.stop_phase == StopPhase::Overdue && owned.grace_ms > 0;
        (owned.stop_phase, owned.killed) = (StopPhase::Kill, true);
        let instance = owned.instance.clone();
        let result = with_timeout(instance.kill()).await;
        if already_killed || !matches!(result, Ok(()) | Err(HypervisorError::Gone)) {
            blixard_util::error!(vm = %self.id, ?result,
                "the hypervisor cannot kill the vm; killing its processes directly");
            let record = instance.record();
            if let Err(error) = kill_processes(&self.shared, self.id.0, Some(&record), SearchScope::Known).await {
                self.set_kill_error(error).await?;
            }
        }
        if let Some(owned) = &mut self.owned {
            owned.deadline = Instant::now().checked_add(KILL_TIMEOUT);
        }
        Ok(())
    }

    /// Pauses or resumes the vCPUs to match the desired state. An unresponsive hypervisor is retried until it responds:
    /// it may be flushing the guest's disks, and may still execute an earlier command.
    pub(super) async fn set_running(&mut self, stop: &CancellationToken) -> Result<(), String> {
        loop {
            let Some(owned) = &self.owned else { return Ok(()) };
            let (instance, generation) = (owned.instance.clone(), owned.generation);
            let running = owned.running;
            let change =
                self.shared.engine.state().vms.get(self.id).and_then(|vm| vcpu_change(vm, generation, running));
            let Some(change) = change else { return Ok(()) };
            let should_run = change == VcpuChange::Resume;
            let wanted = if should_run { VcpuState::Running } else { VcpuState::Paused };
            let command = async {
                match change {
                    VcpuChange::Resume => instance.resume().await,
                    VcpuChange::Pause => instance.pause().await,
                    VcpuChange::ResumeBeforePause => {
                        instance.resume().await?;
                        instance.pause().await
                    }
                }
            };
            let result = tokio::select! {
                biased;
                // A VM that has exited is neither paused nor resumed.
                exit = instance.exited() => {
                    self.set_exited(exit);
                    return Ok(());
                }
                result = with_timeout(command) => result,
                () = self.wait_until(|vm| vcpu_change(vm, generation, running) != Some(change)) => continue,
            };
            let Err(error) = result else {
                self.owned.iter_mut().for_each(|owned| owned.running = wanted);
                if should_run && self.shared.volumes.vm(self.id).is_ok_and(|vm| vm.power.run().resumed.is_none()) {
                    Box::pin(self.set_clock(&*instance)).await;
                }
                return self.clear_condition().await;
            };
            if error == HypervisorError::Gone
                && let Ok(exit) = tokio::time::timeout(HYPERVISOR_TIMEOUT, instance.exited()).await
            {
                self.set_exited(exit);
                return Ok(());
            }
            let reason = error.to_string();
            let condition =
                if should_run { Condition::ResumeFailed { reason } } else { Condition::PauseFailed { reason } };
            self.set_condition(condition).await?;
            if self.wait_to_retry(stop).await {
                return Ok(());
            }
        }
    }
}
