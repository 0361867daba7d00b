//! Affinity and anti-affinity groups, and where a VM counts as their member.

use crate::{NodeId, State, Vm};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An affinity or anti-affinity group, identified by owner and name. Groups are per owner, or one user could keep
/// another's VMs from starting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum AffinityGroup {
    /// `affinity=`.
    Together(Arc<str>, String),
    /// `anti-affinity=`.
    Apart(Arc<str>, String),
}

impl AffinityGroup {
    pub(crate) fn together(vm: &Vm) -> Option<AffinityGroup> {
        Some(AffinityGroup::Together(vm.owner.clone(), vm.spec.constraints.affinity.clone()?))
    }

    pub(crate) fn apart(vm: &Vm) -> Option<AffinityGroup> {
        Some(AffinityGroup::Apart(vm.owner.clone(), vm.spec.constraints.anti_affinity.clone()?))
    }

    /// The groups that a VM belongs to.
    pub(super) fn of(vm: &Vm) -> impl Iterator<Item = AffinityGroup> {
        AffinityGroup::together(vm).into_iter().chain(AffinityGroup::apart(vm))
    }
}

/// True if another VM with its `anti-affinity=` runs on the node that this one runs on or is tied to.
pub fn breaks_anti_affinity(vm: &Vm, state: &State) -> bool {
    let Some((group, node)) = AffinityGroup::apart(vm).zip(vm.power.node) else { return false };
    let is_there = vm.power.is_active() || vm.pinned_node(state) == Some(node);
    is_there && state.vms.other_members_on(&group, node, vm) > 0
}

/// The nodes on which the VM counts as a member of its groups: where it may have a process, and where it has a
/// reservation.
pub(super) fn group_nodes(vm: &Vm) -> impl Iterator<Item = NodeId> {
    let here = vm.power.node.filter(|_| vm.power.run.allocated_bytes > 0);
    let recovery = vm.operations.recovery().filter(|recovery| recovery.reserved.memory_bytes > 0);
    let recovering = recovery.map(|recovery| recovery.target);
    here.into_iter().chain(vm.operations.reserved()).chain(vm.operations.migration_target()).chain(recovering)
}

/// Each of its groups, with each node on which it counts as a member.
pub(crate) fn memberships(vm: &Vm) -> impl Iterator<Item = (AffinityGroup, NodeId)> {
    group_nodes(vm).flat_map(|node| AffinityGroup::of(vm).map(move |group| (group, node)))
}
