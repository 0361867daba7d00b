//! Derives from the replicated state where the cluster's nodes and running VMs are, for overlay pools.

use blixard_engine_host::net::{Endpoint, Overlay, Segment};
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
    let old = overlay.endpoints.iter().find_map(|(pool, vms)| Some((*pool, *vms.get(&id)?)));
    let new = vm.and_then(|vm| endpoint(state, vm));
    if old == new {
        return false;
    }
    if let Some(vms) = old.and_then(|(pool, _)| overlay.endpoints.get_mut(&pool)) {
        vms.remove(&id);
    }
    if let Some((pool, endpoint)) = new {
        overlay.endpoints.entry(pool).or_default().insert(id, endpoint);
    }
    overlay.endpoints.retain(|_, vms| !vms.is_empty());
    old.into_iter().chain(new).any(|(pool, _)| overlay.spans(pool))
}

/// An active VM's pool and place.
fn endpoint(state: &State, vm: &Vm) -> Option<(u64, Endpoint)> {
    let (node, address) = vm.node.zip(vm.ip).filter(|_| vm.is_active())?;
    Some((state.ipam.pool(vm.spec.pool())?.id(), Endpoint { node: node.0, mac: vm.mac().octets(), address }))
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
