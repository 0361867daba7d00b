//! An actor's steps for starting a VM.

use super::owned::OwnedVm;
use super::{VmActor, with_timeout};
use crate::network;
use crate::vm::decide::assumed_vcpu_state;
use crate::vm::resume;
use crate::vm::start::{plan, start};
use crate::vm::teardown::{SearchScope, remove_record};
use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::{HypervisorError, Instance, LaunchSpec, VcpuState, is_disk_locked};
use blixard_engine_state::{ActualState, State, Vm, VmReport};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl VmActor {
    pub(super) async fn start(
        &mut self,
        state: Arc<State>,
        vm: &Vm,
        lease_epoch: u64,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        blixard_util::debug!(vm = %self.id, step = "commit of the start", "done");
        let planned = plan(&self.shared, &state, vm, lease_epoch);
        drop(state);
        let template = vm.power.template().and(vm.power.fork_source()).map(|source| self.shared.templates.of(source));
        let started = match planned {
            Ok(plan) => {
                let generation = vm.power.generation;
                let cancelled = self.wait_until(move |vm| {
                    vm.power.generation != generation || vm.power.actual != ActualState::Starting
                });
                match &vm.power.resume {
                    Some(from) => {
                        Box::pin(resume::start(&self.shared, vm, from, template.as_deref(), plan, cancelled)).await
                    }
                    None => start(&self.shared, plan, cancelled).await,
                }
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(Some((machine, instance))) => {
                let pid = instance.record().pid;
                self.take_ownership(&machine, instance).await;
                self.owned.iter_mut().for_each(|owned| owned.template = template.clone());
                self.clear_condition().await?;
                self.report_hardware().await?;
                self.report(vm.power.generation, VmReport::Started { pid }).await
            }
            // The cancelled start may have left a process. Kill it, or the next step would report an exit while it
            // still runs.
            Ok(None) => self.clean_up_failed_start(stop).await.map(drop),
            Err(HypervisorError::NoLease) => {
                // The start is retried once the lease is held, if the VM is still placed here.
                blixard_util::info!(vm = %self.id, generation = vm.power.generation, "the lease expired before the vm started");
                self.clean_up_failed_start(stop).await.map(drop)
            }
            Err(error) if is_disk_locked(&error) && vm.volume.shared_storage.is_some() => {
                blixard_util::info!(vm = %self.id, %error, "the disk is locked");
                if self.clean_up_failed_start(stop).await? {
                    self.set_condition(Condition::DiskLocked).await?;
                    self.wait_to_retry(stop).await;
                }
                if !self.should_keep_running(vm.power.generation) {
                    self.clear_condition().await?;
                }
                Ok(())
            }
            Err(error) => {
                let may_retry = !matches!(error, HypervisorError::Permanent(_));
                let message = match error {
                    HypervisorError::Gone => {
                        "the vm exited immediately after starting; check its log, then start it again".to_owned()
                    }
                    other => other.to_string(),
                };
                blixard_util::warn!(vm = %self.id, generation = vm.power.generation, %message, "failed to start");
                // After this report a movable VM may start on another node. A VM tied to this node checks for leftovers
                // at its next start.
                if !vm.has_local_disk() && !self.clean_up_failed_start(stop).await? {
                    return Ok(());
                }
                self.report(vm.power.generation, VmReport::Failed { message, may_retry }).await
            }
        }
    }

    pub(super) async fn take_ownership(&mut self, machine: &LaunchSpec, instance: Arc<dyn Instance>) {
        self.shared.instances.insert(self.id, instance.clone());
        network::instance_added(&self.shared.network, self.id);
        let running = self.vcpu_state(&*instance).await;
        self.owned = Some(OwnedVm::new(machine, instance, running));
    }

    /// Reports the hardware of the current process, unless the state has it.
    pub(super) async fn report_hardware(&self) -> Result<(), String> {
        let Some(OwnedVm { generation, hardware: Some(hardware), .. }) = &self.owned else { return Ok(()) };
        let state = self.shared.engine.state();
        let mut hardware = (**hardware).clone();
        if !state.rules().has_extended_platforms() {
            hardware.cpu_features = Default::default();
        }
        let is_known = state.vms.get(self.id).is_some_and(|vm| vm.power.run.hardware.as_deref() == Some(&hardware));
        if is_known || !state.rules().has_platforms() || !self.should_keep_running(*generation) {
            return Ok(());
        }
        drop(state);
        self.report(*generation, VmReport::Hardware(hardware.into())).await
    }

    pub(super) async fn vcpu_state(&self, instance: &dyn Instance) -> VcpuState {
        let vm = self.shared.engine.state().vms.get(self.id).cloned();
        assumed_vcpu_state(vm.as_deref(), with_timeout(instance.vcpu_state()).await)
    }

    /// Kills any process left by a failed start and removes the record. Returns false if cancelled first.
    async fn clean_up_failed_start(&self, stop: &CancellationToken) -> Result<bool, String> {
        let ended = self.ensure_terminated(None, SearchScope::Everywhere, stop).await?;
        if ended {
            remove_record(&self.shared, self.id.0);
        }
        Ok(ended)
    }
}
