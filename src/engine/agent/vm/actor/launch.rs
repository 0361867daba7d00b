//! An actor's steps for starting a VM.

use super::owned::OwnedVm;
use super::{VmActor, with_timeout};
use crate::network;
use crate::vm::decide::assumed_vcpu_state;
use crate::vm::resume;
use crate::vm::start::{Launched, plan, start};
use crate::vm::start_error::StartError;
use crate::vm::teardown::{SearchScope, remove_record};
use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::{HypervisorError, Instance, LaunchSpec, VcpuState, is_disk_locked};
use blixard_engine_state::{State, Vm, VmReport};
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
        let plan = match planned {
            Ok(plan) => plan,
            Err(error) => return self.handle_start_error(vm, error, stop).await,
        };
        let generation = vm.power.generation();
        let cancelled = self.wait_until(move |vm| !vm.power.is_starting_generation(generation));
        let started = match vm.power.resume() {
            Some(from) => Box::pin(resume::start(&self.shared, vm, from, template.as_deref(), plan, cancelled)).await,
            None => start(&self.shared, plan, cancelled).await,
        };
        let Launched { machine, instance } = match started {
            Ok(launched) => launched,
            Err(error) => return self.handle_start_error(vm, error, stop).await,
        };

        let pid = instance.record().pid;
        self.take_ownership(&machine, instance).await;
        if let Some(owned) = &mut self.owned {
            owned.template = template.clone();
        }
        self.clear_condition().await?;
        self.report_hardware().await?;
        self.report(generation, VmReport::Started { pid }).await
    }

    /// Cleans up after a start, and reports its failure unless the actor will try the same generation again.
    async fn handle_start_error(&mut self, vm: &Vm, error: StartError, stop: &CancellationToken) -> Result<(), String> {
        let generation = vm.power.generation();
        // A cancelled start may have left a process. Kill it, or the next step would report an exit while it runs.
        if matches!(error, StartError::Cancelled) {
            return self.clean_up_failed_start(stop).await.map(drop);
        }
        // The start is retried once the lease is held, if the VM is still placed here.
        if error.hypervisor_error() == Some(&HypervisorError::NoLease) {
            blixard_util::info!(vm = %self.id, generation, "the lease expired before the vm started");
            return self.clean_up_failed_start(stop).await.map(drop);
        }
        // A process on another node may still hold the lock of a shared disk.
        if is_disk_locked(&error) && vm.volume.is_shared() {
            blixard_util::info!(vm = %self.id, %error, "the disk is locked");
            if self.clean_up_failed_start(stop).await? {
                self.set_condition(Condition::DiskLocked).await?;
                self.wait_to_retry(stop).await;
            }
            if !self.should_keep_running(generation) {
                self.clear_condition().await?;
            }
            return Ok(());
        }

        let message = if error.hypervisor_error() == Some(&HypervisorError::Gone) {
            "the vm exited immediately after starting; check its log, then start it again".to_owned()
        } else {
            error.to_string()
        };
        blixard_util::warn!(vm = %self.id, generation, %message, "failed to start");
        // After this report a movable VM may start on another node. A VM tied to this node checks for leftovers at its
        // next start.
        if !vm.has_local_disk() && !self.clean_up_failed_start(stop).await? {
            return Ok(());
        }
        self.report(generation, VmReport::Failed { message, may_retry: error.may_retry() }).await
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
        let is_known = state.vms.get(self.id).is_some_and(|vm| vm.power.run().hardware.as_deref() == Some(&**hardware));
        if is_known || !self.should_keep_running(*generation) {
            return Ok(());
        }
        drop(state);
        self.report(*generation, VmReport::Hardware(hardware.clone().into())).await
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
