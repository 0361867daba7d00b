//! `after=`: the order in which VMs start. The VM's node does the waiting.

use crate::{ActualState, HealthState, Node, State, Vm, VmId, VmSpec};
use blixard_text::Refusal;
use std::collections::BTreeSet;

/// Refuses a name and a spec with which the VM would wait for itself.
pub(super) fn check_no_cycle(state: &State, id: VmId, name: Option<&str>, spec: &VmSpec) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    for first in &spec.service.after {
        let mut pending = vec![first.as_str()];
        while let Some(next) = pending.pop() {
            if Some(next) == name {
                return Err(Refusal::invalid(format!(
                    "invalid after={first}: with it, '{next}' would wait for itself"
                )));
            }
            // The stored VM may have another name.
            if let Some(other) = state.vms.named(next).filter(|other| other.id != id && seen.insert(other.id)) {
                pending.extend(other.spec.service.after.iter().map(String::as_str));
            }
        }
    }
    Ok(())
}

impl Vm {
    /// The name of a VM that its start has to wait for.
    pub fn awaited_vm(&self, state: &State) -> Option<&str> {
        // Saved memory has a guest that has started already.
        if self.retries.is_failing_over || self.resume.is_some() {
            return None;
        }
        let mut names = self.spec.service.after.iter().map(String::as_str);
        names.find(|name| state.vms.named(name).is_some_and(|other| !other.is_serving(state)))
    }

    fn is_serving(&self, state: &State) -> bool {
        let has_live_node = self.node.and_then(|id| state.nodes.get(id)).is_some_and(Node::is_live);

        if self.actual != ActualState::Running || !has_live_node {
            return false;
        }
        match self.health() {
            Some(health) => matches!(health, HealthState::Healthy | HealthState::Degraded),
            None => self.is_ready() && matches!(self.service_state(), None | Some("running")),
        }
    }

    /// Makes its next start skip the wait.
    pub(super) fn begin_failover(&mut self) {
        // Older formats cannot store the flag, and have no `after=`.
        self.retries.is_failing_over = !self.spec.service.after.is_empty();
    }
}
