//! Published ports under user-mode networking, where each QEMU listens on its guest's ports itself.

use crate::engine::agent::AgentShared;
use crate::engine::host::net::{Port, Report, Topology};
use crate::engine::hypervisor::{HypervisorError, VmProcessId};
use crate::engine::state::VmId;
use std::collections::BTreeMap;

/// The ports that each QEMU process is known to forward.
#[derive(Debug, Default)]
pub(super) struct UserMode(BTreeMap<u64, (VmProcessId, Vec<Port>)>);

impl UserMode {
    /// Updates the processes whose ports differ from the topology or are unknown.
    pub(super) async fn apply(&mut self, shared: &AgentShared, topology: &Topology) -> Report {
        self.0.retain(|vm, _| topology.guests.contains_key(vm));
        let mut updates = Vec::new();
        for (vm, guest) in &topology.guests {
            let Some(instance) = shared.instances.get(VmId(*vm)) else { continue };
            let wanted = (instance.record(), guest.ports.clone());
            if self.0.get(vm) != Some(&wanted) {
                self.0.remove(vm);
                updates.push(async move { (*vm, instance.forward_ports(&wanted.1).await, wanted) });
            }
        }
        let mut report = Report::default();
        for (vm, result, wanted) in futures::future::join_all(updates).await {
            match result {
                Ok(()) | Err(HypervisorError::Gone) => drop(self.0.insert(vm, wanted)),
                Err(error) => report.port_failed(vm, &error),
            }
        }
        report
    }
}
