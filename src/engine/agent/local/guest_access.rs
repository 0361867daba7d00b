//! [`GuestAccess`] for the VMs that this agent runs.

use crate::Agent;
use crate::follow::until;
use blixard_engine::GuestAccess;
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_state::{Vm, VmId};
use blixard_guest::client::GuestClient;
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::sync::Arc;

impl GuestAccess for Agent {
    fn guest(&self, vm: VmId) -> BoxFuture<'static, Result<Arc<GuestClient>, Refusal>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let is_resuming = |vm: &Arc<Vm>| vm.is_resuming();
            until(&shared.engine, || !shared.engine.state().vms.get(vm).is_some_and(is_resuming)).await;
            // A restarted daemon serves the tree before it has adopted its running VMs.
            let instance = shared.instances.wait_for(vm).await;
            instance.guest().await.map_err(|error| match error {
                HypervisorError::Gone => Refusal::busy(format!("busy: VM {vm} has stopped")),
                other => Refusal::fault(other.to_string()),
            })
        })
    }
}
