//! Why a VM with `ha=` could not leave a lost node.

use super::vm_placement::meets_constraints;
use crate::warning::Warning;
use blixard_engine_state::node::NO_HYPERVISOR;
use blixard_engine_state::{HaPolicy, Node, NodeRole, State, Vm};

/// The fewest voters that keep their quorum when one is lost.
const VOTERS_MIN: usize = 3;

pub(super) fn impossible(state: &State, vm: &Vm) -> Option<Warning> {
    let own = state.nodes.get(vm.power.node()?)?;
    // Nobody expects a failover from a cluster of one node.
    if state.nodes.iter().len() == 1 {
        return None;
    }
    let policy = vm.spec.ha;
    if own.role == NodeRole::Voter && state.nodes.voters().take(VOTERS_MIN).count() < VOTERS_MIN {
        return Some(Warning::new(
            format!("ha={policy} cannot act, because the cluster loses its quorum together with the VM's node"),
            "a failover needs three voters",
        ));
    }
    // `restore-blocked` looks for the target of the other policy.
    if policy != HaPolicy::Restart || state.nodes.iter().any(|node| node.id != own.id && suits(state, vm, node)) {
        return None;
    }
    Some(Warning::new(
        "ha=restart cannot act, because no other node suits the VM",
        "check its node=, arch=, labels= and hostdev=, and which nodes have its storage",
    ))
}

pub(super) fn runs_vms(node: &Node) -> bool {
    node.hypervisor != NO_HYPERVISOR
}

/// Ignores free memory, cordons and outages. They pass, and a placement for each VM would cost too much.
fn suits(state: &State, vm: &Vm, node: &Node) -> bool {
    let storage = vm.volume.shared_storage();
    let has_storage = storage.is_none() || vm.volume.is_on_ceph() || storage == node.platform.shared_storage.as_ref();
    let has_devices = vm.spec.hostdevs.iter().all(|name| state.hostdevs.selector(name, node.id).is_some());
    runs_vms(node) && has_storage && has_devices && meets_constraints(vm, node)
}
