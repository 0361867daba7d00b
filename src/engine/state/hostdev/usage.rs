//! Which VMs want, claim and hold a hostdev, and who may give it to one.

use super::Hostdev;
use crate::vm::device::{Plug, PlugPhase};
use crate::{AccessTarget, ActualState, NodeId, Permission, Power, State, Vm, VmDevices, VmId};

impl Vm {
    /// The hostdevs of its plugs, including those that are being removed. A VM that is being deleted wants none.
    pub fn hostdevs(&self) -> impl Iterator<Item = &str> {
        self.devices.plugs.iter().filter_map(Plug::hostdev).filter(|_| self.power.actual != ActualState::Deleting)
    }
}

impl VmDevices {
    /// The hostdevs that its next process gets.
    pub(crate) fn staying_hostdevs(&self) -> impl Iterator<Item = &str> {
        self.plugs.iter().filter(|plug| !matches!(plug.phase, PlugPhase::Removing { .. })).filter_map(Plug::hostdev)
    }
}

impl Power {
    /// The node on which it has a process, or waits for a retry. A crash must not cost a VM its devices.
    pub(crate) fn occupied_node(&self) -> Option<NodeId> {
        self.node.filter(|_| self.is_active() || self.retries.due_ms.is_some())
    }
}

/// The devices that no other VM may get.
pub(crate) fn hostdev_claims(vm: &Vm) -> impl Iterator<Item = (&str, NodeId)> {
    vm.hostdevs().flat_map(move |name| {
        let nodes = vm.power.occupied_node().into_iter().chain(vm.operations.reserved());
        nodes.map(move |node| (name, node))
    })
}

/// Why its memory can be neither saved nor migrated, as a clause.
pub(crate) fn hostdev_obstacle(vm: &Vm) -> Option<String> {
    let name = vm.hostdevs().next()?;
    Some(format!("it has hostdev {name}, and the state of a host's device cannot be copied"))
}

impl State {
    /// True if some VM has the hostdev in its spec or as a plug.
    pub fn is_hostdev_wanted(&self, name: &str) -> bool {
        self.vms.wanting(name).next().is_some()
    }

    /// The VM that may have a process with the hostdev's device on this node.
    pub fn hostdev_holder(&self, name: &str, node: NodeId) -> Option<VmId> {
        self.vms.wanting(name).find(|vm| vm.power.is_active() && vm.power.node == Some(node)).map(|vm| vm.id)
    }

    /// Like [`State::hostdev_holder`], and also a VM that is about to start there.
    pub fn hostdev_claimant(&self, name: &str, node: NodeId) -> Option<&Vm> {
        self.vms.wanting(name).find(|vm| hostdev_claims(vm).any(|claim| claim == (name, node)))
    }

    pub(crate) fn may_give(&self, user: &str, hostdev: &Hostdev) -> bool {
        hostdev.users.iter().any(|named| named == user) || self.may(user, AccessTarget::Cluster, Permission::Administer)
    }

    /// The warning for a VM whose owner could not have given it this hostdev.
    pub(crate) fn unlisted_owner(&self, vm: &Vm, name: &str) -> Option<String> {
        if self.may_give(&vm.owner, self.hostdevs.named(name)?) {
            return None;
        }
        let (label, owner) = (vm.label(), &vm.owner);
        Some(format!(
            "{label} keeps hostdev {name}, whose users= does not name its owner '{owner}'; 'set hostdev-={name}' takes \
             it from the VM"
        ))
    }
}
