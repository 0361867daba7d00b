//! `after=`: the order in which VMs start. The VM's node does the waiting.

use super::service::service_state;
use crate::{AccessTarget, ActualState, HealthState, Node, Permission, State, Vm, VmDraft, VmId, VmSpec};
use blixard_text::Refusal;
use std::collections::BTreeSet;

impl State {
    /// The VM that a name in `after=` stands for, in a VM of this owner. A VM that the owner may not use counts as
    /// missing, so that `after=` can neither wake nor reveal it.
    pub fn predecessor(&self, owner: &str, name: &str) -> Option<&Vm> {
        let other = self.vms.named(name)?;
        let target = AccessTarget::Vm(other.id);
        // One owner's VMs keep their order after that user is deleted, disabled or made a viewer.
        let is_own = *other.owner == *owner && self.users.is_within_confinement(owner, target);
        (is_own || self.may(owner, target, Permission::Use)).then_some(other.as_ref())
    }
}

/// Refuses a name and a spec with which the VM would wait for itself.
pub(super) fn check_no_cycle(
    state: &State,
    id: VmId,
    owner: &str,
    name: Option<&str>,
    spec: &VmSpec,
) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    for first in &spec.service.after {
        let mut pending = vec![(owner, first.as_str())];
        while let Some((named_by, next)) = pending.pop() {
            if Some(next) == name {
                return Err(Refusal::invalid(format!(
                    "invalid after={first}: with it, '{next}' would wait for itself"
                )));
            }
            let found = if state.rules().checks_start_order_by_owner() {
                state.predecessor(named_by, next)
            } else {
                state.vms.named(next).map(AsRef::as_ref)
            };
            // The stored VM may have another name.
            if let Some(other) = found.filter(|other| other.id != id && seen.insert(other.id)) {
                pending.extend(other.spec.service.after.iter().map(|after| (&*other.owner, after.as_str())));
            }
        }
    }
    Ok(())
}

impl Vm {
    /// The name of a VM that its start has to wait for.
    pub fn awaited_vm(&self, state: &State) -> Option<&str> {
        // Saved memory has a guest that has started already.
        if self.power.retries.is_failing_over || self.power.resume.is_some() {
            return None;
        }
        let mut names = self.spec.service.after.iter().map(String::as_str);
        names.find(|name| state.predecessor(&self.owner, name).is_some_and(|other| !is_serving(other, state)))
    }

    /// True if a VM that its start has to wait for, directly or through others, is being recovered. That can take
    /// longer than a start waits otherwise.
    pub fn awaits_recovery_of_others(&self, state: &State) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![self];
        while let Some(vm) = pending.pop() {
            for other in vm.spec.service.after.iter().filter_map(|name| state.predecessor(&vm.owner, name)) {
                if other.recovery.awaits_recovery() {
                    return true;
                }
                if other.power.actual == ActualState::Starting && seen.insert(other.id) {
                    pending.push(other);
                }
            }
        }
        false
    }
}

impl VmDraft {
    /// Makes its next start skip the wait.
    pub(super) fn begin_failover(&mut self) {
        // Older formats cannot store the flag, and have no `after=`.
        self.power.retries.is_failing_over = !self.spec.service.after.is_empty();
    }
}

fn is_serving(vm: &Vm, state: &State) -> bool {
    let has_live_node = vm.power.node.and_then(|id| state.nodes.get(id)).is_some_and(Node::is_live);

    if vm.power.actual != ActualState::Running || !has_live_node {
        return false;
    }
    match vm.health() {
        Some(health) => matches!(health, HealthState::Healthy | HealthState::Degraded),
        None => vm.is_ready() && matches!(service_state(vm), None | Some("running")),
    }
}
