//! The desired state of one tunnel: its settings, and its forwarding and neighbour entries. Pure.

use super::underlay::Underlay;
use crate::net::names::node_mac;
use crate::net::topology::{Endpoint, Endpoints, Topology};
use imbl::ordmap::DiffItem;
use ipnetwork::IpNetwork;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const ETHERNET_MTU: u16 = 1500;

/// An entry in one of the kernel's tables. They are added in this order, so that no entry leads to a missing one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    /// The tunnel copies broadcasts and frames for unknown MACs to this node.
    Flood(IpAddr),
    /// The tunnel sends frames for this MAC to this node.
    Remote([u8; 6], IpAddr),
    /// The bridge sends frames for this MAC to the tunnel.
    Port([u8; 6]),
    /// The MAC of an address, for the host itself and for the bridge's answers to ARP and neighbour solicitations.
    Neighbour(IpAddr, [u8; 6]),
}

/// The entries to remove, and those to add afterwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    pub(super) removed: Vec<Entry>,
    pub(super) added: Vec<Entry>,
}

impl Changes {
    pub(super) fn between(old: &BTreeSet<Entry>, new: &BTreeSet<Entry>) -> Changes {
        Changes { removed: old.difference(new).copied().collect(), added: new.difference(old).copied().collect() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }
}

/// Everything about a tunnel that does not depend on VMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tunnel {
    pub(super) pool: u64,
    pub(super) network: IpNetwork,
    pub(super) gateway: Option<IpAddr>,
    pub(super) vni: u32,
    pub(super) mtu: u16,
    pub(super) mac: [u8; 6],
    /// This node's address in the underlay.
    pub(super) local: IpAddr,
    /// This node's address in the pool.
    pub(super) node_address: Option<IpAddr>,
    /// Whether the bridge answers ARP and neighbour solicitations for remote guests. It then also withholds gratuitous
    /// ARP, which guests need to pass an address between them.
    pub(super) answers_for_peers: bool,
    /// The other nodes' addresses in the underlay and in the pool, by node id.
    peers: BTreeMap<u64, (IpAddr, Option<IpAddr>)>,
}

impl Tunnel {
    /// None unless the pool is an overlay.
    pub(super) fn new(topology: &Topology, id: u64, underlay: &Underlay) -> Option<Tunnel> {
        let (pool, segment) = (topology.pools.get(&id)?, topology.overlay.segments.get(&id)?);
        let address_of = |node: u64| segment.node_addresses.get(&node).copied();
        Some(Tunnel {
            pool: id,
            network: pool.network,
            gateway: pool.gateway,
            vni: segment.vni,
            mtu: pool.mtu.unwrap_or(ETHERNET_MTU),
            mac: node_mac(topology.overlay.node),
            local: underlay.local,
            node_address: address_of(topology.overlay.node),
            answers_for_peers: pool.anti_spoofing,
            peers: underlay.peers.iter().map(|(node, remote)| (*node, (*remote, address_of(*node)))).collect(),
        })
    }

    /// All entries, for the other nodes and their VMs.
    pub(super) fn entries(&self, vms: &Endpoints) -> BTreeSet<Entry> {
        let mut entries: BTreeSet<Entry> = vms.values().flat_map(|vm| self.entries_of(vm)).collect();
        for (&node, &(remote, address)) in &self.peers {
            entries.insert(Entry::Flood(remote));
            let endpoint = address.map(|address| Endpoint { node, mac: node_mac(node), address });
            entries.extend(endpoint.iter().flat_map(|endpoint| self.entries_of(endpoint)));
        }
        entries
    }

    /// The cost is proportional to the number of VMs that differ.
    pub(super) fn changes(&self, before: &Endpoints, now: &Endpoints) -> Changes {
        let (mut old_entries, mut new_entries) = (BTreeSet::new(), BTreeSet::new());
        for difference in before.diff(now) {
            let (old, new) = match difference {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
            };
            old_entries.extend(old.into_iter().flat_map(|vm| self.entries_of(vm)));
            new_entries.extend(new.into_iter().flat_map(|vm| self.entries_of(vm)));
        }
        Changes::between(&old_entries, &new_entries)
    }

    /// An endpoint on this node has none.
    fn entries_of(&self, &Endpoint { node, mac, address }: &Endpoint) -> Vec<Entry> {
        let Some(&(remote, _)) = self.peers.get(&node) else { return Vec::new() };
        vec![Entry::Remote(mac, remote), Entry::Port(mac), Entry::Neighbour(address, mac)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 7];

    fn host(node: u8) -> IpAddr {
        [192, 0, 2, node].into()
    }

    /// The tunnel of node 1 in a cluster of three.
    fn tunnel() -> Tunnel {
        Tunnel {
            pool: 1,
            network: "10.42.0.0/16".parse().unwrap(),
            gateway: None,
            vni: 1,
            mtu: 1450,
            mac: node_mac(1),
            local: host(1),
            node_address: None,
            answers_for_peers: true,
            peers: [(2, (host(2), Some([10, 42, 255, 2].into()))), (3, (host(3), None))].into(),
        }
    }

    fn vm_on(node: u64) -> Endpoints {
        Endpoints::unit(7, Endpoint { node, mac: MAC, address: [10, 42, 0, 7].into() })
    }

    #[test]
    fn other_nodes_have_entries_and_local_vms_have_none() {
        assert_eq!(
            Vec::from_iter(tunnel().entries(&vm_on(1))),
            [
                Entry::Flood(host(2)),
                Entry::Flood(host(3)),
                Entry::Remote(node_mac(2), host(2)),
                Entry::Port(node_mac(2)),
                Entry::Neighbour([10, 42, 255, 2].into(), node_mac(2)),
            ]
        );
    }

    #[test]
    fn a_move_between_other_nodes_changes_one_entry() {
        let (removed, added) = (vec![Entry::Remote(MAC, host(2))], vec![Entry::Remote(MAC, host(3))]);
        assert_eq!(tunnel().changes(&vm_on(2), &vm_on(3)), Changes { removed, added });
    }

    #[test]
    fn changes_lead_from_one_full_set_to_the_next() {
        let (tunnel, states) = (tunnel(), [Endpoints::new(), vm_on(1), vm_on(2), vm_on(3)]);
        for (before, now) in states.iter().flat_map(|before| states.iter().map(move |now| (before, now))) {
            assert_eq!(tunnel.changes(before, now), Changes::between(&tunnel.entries(before), &tunnel.entries(now)));
        }
    }
}
