//! What the replicated state asks of one host's devices.

use blixard_engine_host::passthrough::pci::Identity;
use blixard_engine_host::passthrough::vfio::Group;
use blixard_engine_state::hostdev::{PciFunction, Selector, UsbMatch};
use blixard_engine_state::vm::device::PlugPhase;
use blixard_engine_state::{NodeId, State, VmId};
use std::collections::BTreeMap;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The IOMMU groups that some VM has in its spec.
    pub(super) held: Vec<Group>,
    /// The USB devices that no VM has in its spec.
    pub(super) spare: Vec<UsbMatch>,
    /// The USB devices of each running VM, by its number and generation.
    pub(super) attached: BTreeMap<(VmId, u64), Vec<UsbPlug>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct UsbPlug {
    pub(super) name: String,
    pub(super) slot: u8,
    pub(super) wanted: UsbMatch,
}

impl Plan {
    pub(super) fn of(state: &State, node: NodeId) -> Plan {
        let mut plan = Plan::default();
        for (name, selector) in state.hostdevs.on_node(node) {
            let is_wanted = state.is_hostdev_wanted(name);
            match selector {
                Selector::Pci(functions) if is_wanted => plan.held.push(group_of(functions)),
                Selector::Pci(_) => {}
                Selector::Usb(wanted) if is_wanted => plan.attach(state, node, name, wanted),
                Selector::Usb(wanted) => plan.spare.push(wanted.clone()),
            }
        }
        plan
    }

    fn attach(&mut self, state: &State, node: NodeId, name: &str, wanted: &UsbMatch) {
        let Some(vm) = state.hostdev_holder(name, node).and_then(|id| state.vms.get(id)) else { return };
        // While a guest is paused, QEMU keeps a descriptor that it was told to close.
        if !vm.power.is_running() {
            return;
        }
        let Some(plug) = vm.devices.plugs().iter().find(|plug| plug.hostdev() == Some(name)) else { return };
        let plugs = self.attached.entry((vm.id, vm.power.generation())).or_default();
        if plug.phase == PlugPhase::Present {
            plugs.push(UsbPlug { name: name.to_owned(), slot: plug.slot, wanted: wanted.clone() });
        }
    }
}

pub(super) fn group_of(functions: &[PciFunction]) -> Group {
    functions.iter().cloned().map(|PciFunction { address, id, serial }| Identity { address, id, serial }).collect()
}
