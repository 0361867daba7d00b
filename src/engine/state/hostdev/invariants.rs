//! Invariants of hostdevs, and of the VMs that have them.

use super::usage::hostdev_claims;
use crate::support::check::check_all;
use crate::{ActualState, State};
use std::collections::BTreeSet;

pub(crate) fn check_hostdevs(state: &State) -> Result<(), String> {
    let hostdevs = &state.hostdevs;
    for hostdev in hostdevs.iter() {
        let is_named_twice = hostdev.devices.iter().any(|(node, own)| {
            hostdevs.on_node(*node).any(|(name, other)| *name != *hostdev.name && own.overlaps(other))
        });
        let invariants = [
            (hostdevs.named(&hostdev.name) == Some(hostdev), "its name is unique"),
            (hostdev.devices.keys().all(|node| state.nodes.contains(*node)), "its nodes exist"),
            (hostdev.devices.values().all(|own| Some(own.bus()) == hostdev.bus()), "its devices are on one bus"),
            (!is_named_twice, "no other hostdev names its device"),
            (hostdev.users.iter().all(|user| state.users.named(user).is_some()), "its users exist"),
        ];
        check_all(&invariants, || format!("{hostdev:?}"))?;
    }
    let has_nodes = hostdevs.inventories.keys().all(|node| state.nodes.contains(*node));
    check_all(&[(has_nodes, "each inventory is of a node")], || "hostdevs".to_owned())?;

    let mut claimed = BTreeSet::new();
    for vm in state.vms.iter().filter(|vm| vm.power.actual != ActualState::Deleting) {
        if vm.spec.hostdevs.is_empty() && vm.hostdevs().next().is_none() {
            continue;
        }
        let in_spec = BTreeSet::from_iter(vm.spec.hostdevs.iter().map(String::as_str));
        let is_copied = vm.operations.migration().is_some() || vm.power.resume.is_some() || vm.is_saving_memory();
        let invariants = [
            (hostdev_claims(vm).all(|claim| claimed.insert(claim)), "no two VMs claim one device"),
            (
                hostdev_claims(vm).all(|(name, node)| hostdevs.selector(name, node).is_some()),
                "its node has its devices",
            ),
            (vm.hostdevs().all(|name| hostdevs.named(name).is_some()), "its hostdevs exist"),
            (BTreeSet::from_iter(vm.devices.staying_hostdevs()) == in_spec, "its plugs match hostdev="),
            (!is_copied, "the memory of a VM with a hostdev is neither saved nor migrated"),
        ];
        check_all(&invariants, || format!("{vm:?}"))?;
    }
    Ok(())
}
