//! [`GuestAccess`] for the VMs that this agent runs.

use crate::Agent;
use crate::vm::service::environment;
use blixard_engine::local::Awake;
use blixard_engine::{GuestAccess, until};
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_state::vm::service_state;
use blixard_engine_state::{Guest, Vm, VmId};
use blixard_guest::client::GuestClient;
use blixard_guest::qemu_ga::QemuGa;
use blixard_text::{Message, Refusal, message};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// It is shorter than the deadline for the start of a command.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);

impl GuestAccess for Agent {
    fn denied(&self, guest: Guest) -> BoxFuture<'static, String> {
        let shared = self.0.clone();
        Box::pin(async move {
            // A job that ends meanwhile saves its list before the gateway forgets it.
            let live = shared.gateway.denied(guest).await;
            match guest {
                Guest::Job(job) => shared.jobs.saved_denied(job).await.unwrap_or(live),
                Guest::Vm(_) => live,
            }
        })
    }

    fn requests(&self, vm: VmId) -> BoxFuture<'static, String> {
        let gateway = self.0.gateway.clone();
        Box::pin(async move { gateway.requests(vm).await })
    }

    fn keep_awake(&self, vm: VmId) -> BoxFuture<'_, Result<Awake, Refusal>> {
        Box::pin(crate::sleep::keep_awake(&self.0, vm))
    }

    fn guest(&self, vm: VmId) -> BoxFuture<'static, Result<Arc<GuestClient>, Refusal>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let is_resuming = |vm: &Arc<Vm>| vm.power.is_resuming();
            until(&shared.engine, || !shared.engine.state().vms.get(vm).is_some_and(is_resuming)).await;
            // A restarted daemon serves the tree before it has adopted its running VMs.
            let instance = shared.instances.wait_for(vm).await;
            instance.guest().await.map_err(|error| match error {
                HypervisorError::Gone => Refusal::busy(message!("VM ", vm, " has stopped")),
                other => Refusal::fault(other.to_string()),
            })
        })
    }

    fn qemu_ga(&self, vm: VmId) -> BoxFuture<'static, QemuGa> {
        let shared = self.0.clone();
        Box::pin(async move { shared.instances.wait_for(vm).await.qemu_ga().await })
    }

    fn prepare_exec(&self, id: VmId) -> BoxFuture<'_, Result<Vec<(String, String)>, Refusal>> {
        let current = move || self.0.engine.state().vms.get(id).cloned();
        Box::pin(async move {
            if let Some(vm) = current().filter(|vm| vm.power.run().has_qemu_ga) {
                return environment::for_qemu_ga(&self.0, &vm).await;
            }
            // A command would otherwise write to the first disk, where a volume is about to be mounted.
            let is_preparing = || {
                current().is_some_and(|vm| {
                    vm.power.is_preparing_root() || service_state(&vm).is_some() && !vm.power.is_guest_ready()
                })
            };
            timeout(PREPARE_TIMEOUT, until(&self.0.engine, || !is_preparing())).await.map_err(|_| {
                Refusal::busy(message!(
                    "VM ",
                    id,
                    " is preparing its image or volumes; ",
                    Message::read(format!("vms/{id}/ready")),
                    " waits for that"
                ))
            })?;
            if current().is_some_and(|vm| vm.spec.has_tree()) {
                // `set tree=` may have just returned. The VM's status has any failure.
                let _reported = blixard_guest::tree::mount(&*self.guest(id).await?).await;
            }
            match current() {
                Some(vm) if !vm.boot.is_container() => {
                    environment::for_exec(&self.0, &vm, &*self.guest(id).await?).await
                }
                // Its agent has them from the supervisor.
                _ => Ok(Vec::new()),
            }
        })
    }
}
