//! The filter for hostdevs: a node must have a device for each of a VM's, and no other VM may claim it.

use super::filter_reason::FilterReason;
use crate::{NodeId, State, Vm};
use blixard_text::{Refusal, message};

/// Why the VM's next process cannot get its devices on the node.
pub(super) fn hostdev_shortage<'v>(state: &State, node: NodeId, vm: &'v Vm) -> Option<FilterReason<'v>> {
    // The stand-in by which a stopped VM's disk is placed has no plugs for them, so they need only exist.
    if let Some(name) = vm.spec.hostdevs.iter().find(|name| state.hostdevs.selector(name, node).is_none()) {
        return Some(FilterReason::NoHostdev(name));
    }
    vm.devices.staying_hostdevs().find_map(|name| unavailability(state, vm, name, node))
}

fn unavailability<'n>(state: &State, vm: &Vm, name: &'n str, node: NodeId) -> Option<FilterReason<'n>> {
    if state.hostdevs.selector(name, node).is_none() {
        return Some(FilterReason::NoHostdev(name));
    }
    let other = state.hostdev_claimant(name, node).filter(|claimant| claimant.id != vm.id)?;
    Some(FilterReason::HostdevHeld { name, by: other.id })
}

/// Checks that a VM can get a further hostdev on the node where it is (ENOSPC).
pub(crate) fn check_available(state: &State, vm: &Vm, name: &str, node: NodeId) -> Result<(), Refusal> {
    let Some(reason) = unavailability(state, vm, name, node) else { return Ok(()) };
    Err(Refusal::no_space(message!("no capacity: ", reason.describe(&state.nodes.existing(node)?.name))))
}
