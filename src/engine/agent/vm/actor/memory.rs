//! An actor's steps after a guest's memory was saved or loaded.

use super::migration::abort;
use super::{VmActor, with_timeout};
use blixard_engine_hypervisor::{Instance, VmExit};
use blixard_engine_state::{ActualState, DesiredState, Resume, ResumeCause, Vm, VmReport};
use blixard_guest::script;
use futures::FutureExt;
use std::time::Duration;

/// Many forks may be starting on a busy host.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(120);

impl VmActor {
    /// Lets the guest go on without waiting for a quorum, unless it is being suspended.
    pub(super) async fn end_save(&mut self, stays_paused: bool) -> Result<(), String> {
        let Some(instance) = self.owned.as_ref().map(|owned| owned.instance.clone()) else { return Ok(()) };
        abort(&*instance).await?;
        if !stays_paused && with_timeout(instance.resume()).await.is_ok() {
            self.set_clock(&*instance).await;
        }
        let running = self.vcpu_state(&*instance).await;
        self.owned.iter_mut().for_each(|owned| owned.running = running);
        Ok(())
    }

    /// Gives a loaded guest the time and new random numbers, and a fork its identity. Then reports it as ready.
    pub(super) async fn refresh_guest(
        &mut self,
        vm: &Vm,
        resumed: &Resume,
        instance: &dyn Instance,
    ) -> Result<(), String> {
        let running = (vm.power.generation(), DesiredState::Running, ActualState::Running);
        let is_interrupted = |vm: &Vm| (vm.power.generation(), vm.power.desired(), vm.power.actual()) != running;
        let refreshed = tokio::select! {
            biased;
            () = self.wait_until(is_interrupted) => return Ok(()),
            refreshed = tokio::time::timeout(REFRESH_TIMEOUT, self.refresh(vm, resumed, instance)) => refreshed,
        };
        let refreshed = match refreshed {
            Ok(refreshed) => refreshed,
            Err(_elapsed) => Err(explain_timeout(instance).into()),
        };
        match (refreshed, resumed.cause) {
            (Ok(()), _) => {
                self.configure_devices(vm, false).await;
                self.report(vm.power.generation(), VmReport::GuestReady).await
            }
            (Err(error), ResumeCause::Fork(_)) => {
                self.set_exited(VmExit::Unbootable(format!("the fork cannot get its own identity: {error}")));
                Ok(())
            }
            // It was ready when it was saved, and its health checks wait for this report.
            (Err(error), _) => {
                self.report(vm.power.generation(), VmReport::GuestReady).await?;
                let message = format!("its clock or its random numbers may be stale after the resume: {error}");
                self.report(vm.power.generation(), VmReport::Trouble { message }).await
            }
        }
    }

    async fn refresh(
        &self,
        vm: &Vm,
        resumed: &Resume,
        instance: &dyn Instance,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        instance.guest_ready().await?;
        blixard_util::debug!(vm = %self.id, step = "guest agent's answer", "done");
        if instance.host_pid().is_none() {
            // A simulated guest has no agent.
            return Ok(());
        }
        let guest = instance.guest().await?;
        let reseeded = guest.reseed().await;
        guest.write_ctl(&format!("clock {}", self.shared.engine.clock().skew()?.wall_ms)).await?;
        reseeded.map_err(|error| format!("{error}; its guest agent may be too old"))?;
        blixard_util::debug!(vm = %self.id, step = "random numbers and clock", "done");
        if matches!(resumed.cause, ResumeCause::Fork(_)) {
            let host = vm.name.as_deref().map_or_else(|| format!("vm-{}", vm.id), str::to_owned);
            let argv = ["/bin/sh", "-c", include_str!("../change-identity.sh"), "sh", &host];
            let managed_cards = script::output(&guest, &argv, &self.nic_changes(vm, resumed), REFRESH_TIMEOUT).await?;
            instance.set_tap_links(true).await?;
            blixard_util::debug!(vm = %self.id, step = "identity", "done");
            if !managed_cards.is_empty() {
                let argv = ["/bin/sh", "-c", include_str!("../connect-cards.sh")];
                script::run(&guest, &argv, &managed_cards, REFRESH_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    /// The input of `change-identity.sh`.
    fn nic_changes(&self, vm: &Vm, resumed: &Resume) -> String {
        let state = self.shared.engine.state();
        let lines = vm.nics().zip(&resumed.memory.nics).filter_map(|((slot, new), old)| {
            let pool = state.ipam.pool(&new.spec.pool)?;
            let gateway = pool.gateway().filter(|_| slot == 0).map(|gateway| gateway.to_string()).unwrap_or_default();
            Some(format!("{} {} {} {} {} {gateway}\n", old.mac, new.mac, old.ip, new.ip, pool.network().prefix()))
        });
        lines.collect()
    }
}

/// Tells a dead agent from a guest that hangs in one of the later steps.
fn explain_timeout(instance: &dyn Instance) -> String {
    let is_agent_connected = instance.guest_ready().now_or_never() == Some(Ok(()));
    if is_agent_connected {
        format!("its guest agent is connected, but the guest has not finished within {}s", REFRESH_TIMEOUT.as_secs())
    } else {
        "its guest agent does not answer".to_owned()
    }
}
