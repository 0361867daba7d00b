//! Derives from the replicated state where the cluster's nodes and running VMs are, for overlay pools.

use blixard_engine_host::net::{Endpoint, Overlay, Segment};
use blixard_engine_state::vm::device::VmNic;
use blixard_engine_state::{NodeId, ObjectKind, State, Vm};
use blixard_ipam::{Attachment, Pool};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Follows the nodes and the pools. Returns true if anything changed.
pub(super) fn update_layout(overlay: &mut Overlay, node: NodeId, known: &State, state: &State) -> bool {
    overlay.node = node.0;
    if [ObjectKind::Node, ObjectKind::Pool].into_iter().all(|kind| known.directory(kind) == state.directory(kind)) {
        return false;
    }
    let pools = state.ipam.pools().filter(|pool| pool.attachment() == Attachment::Overlay);
    let segment = |pool: &Pool| Segment { vni: pool.vni(), node_addresses: pool.node_addresses().collect() };
    let segments: BTreeMap<u64, Segment> = pools.map(|pool| (pool.id(), segment(pool))).collect();
    let hosts = hosts(node, state.nodes.iter().map(|node| (node.id, node.address.as_str())));
    let changed = overlay.hosts != hosts || overlay.segments != segments;
    (overlay.hosts, overlay.segments) = (hosts, segments);
    changed
}

/// Follows one VM, which is None if it was deleted. Returns true if a tunnel is affected.
///
/// The VMs of all pools are tracked, because a pool can become an overlay while they run.
pub(super) fn update_vm(overlay: &mut Overlay, state: &State, id: u64, vm: Option<&Vm>) -> bool {
    let old = BTreeMap::from_iter(overlay.endpoints.iter().filter_map(|(pool, vms)| Some((*pool, *vms.get(&id)?))));
    let new = vm.and_then(|vm| endpoints(state, vm)).unwrap_or_default();
    if old == new {
        return false;
    }
    for vms in overlay.endpoints.values_mut() {
        vms.remove(&id);
    }
    for (pool, endpoint) in &new {
        overlay.endpoints.entry(*pool).or_default().insert(id, *endpoint);
    }
    overlay.endpoints.retain(|_, vms| !vms.is_empty());
    old.keys().chain(new.keys()).any(|pool| overlay.spans(*pool))
}

/// An active VM's card in each of its pools.
fn endpoints(state: &State, vm: &Vm) -> Option<BTreeMap<u64, Endpoint>> {
    let node = vm.power.active_node()?.0;
    let endpoint = |nic: VmNic| Endpoint { node, mac: nic.mac.octets(), address: nic.ip };
    vm.nics().map(|(_, nic)| Some((state.ipam.pool(&nic.spec.pool)?.id(), endpoint(nic)))).collect()
}

/// True if the two nodes are on different machines, as far as their addresses show.
pub(super) fn are_apart(state: &State, one: NodeId, other: NodeId) -> bool {
    let nodes = [one, other].into_iter().filter_map(|id| state.nodes.get(id));
    !hosts(one, nodes.map(|node| (node.id, node.address.as_str()))).is_empty()
}

/// The hosts in the nodes' `HOST!PORT`, without the other nodes of this machine. None at all if only `own` remains.
fn hosts<'a>(own: NodeId, addresses: impl Iterator<Item = (NodeId, &'a str)>) -> BTreeMap<u64, String> {
    let mut hosts: BTreeMap<u64, String> =
        addresses.filter_map(|(node, address)| Some((node.0, address.split_once('!')?.0.to_owned()))).collect();
    let own_host = hosts.get(&own.0).cloned();
    let is_loopback = |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    hosts.retain(|_, host| !is_loopback(host) && own_host.as_deref() != Some(host.as_str()));
    if !hosts.is_empty() {
        hosts.extend(own_host.map(|host| (own.0, host)));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_on_other_machines_make_an_overlay() {
        let of = |addresses: &[&str]| -> Vec<String> {
            hosts(NodeId(1), (1..).map(NodeId).zip(addresses.iter().copied())).into_values().collect()
        };
        assert!(of(&[""]).is_empty() && of(&["alpha!5640"]).is_empty());
        assert!(of(&["alpha!5640", "alpha!5641", "127.0.0.1!5642", "localhost!5643", ""]).is_empty());
        assert_eq!(of(&["alpha!5640", "2001:db8::2!5640", "::1!5640"]), ["alpha", "2001:db8::2"]);
    }
}
