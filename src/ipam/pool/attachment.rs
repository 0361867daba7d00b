//! How a pool's guests are connected: per host, across the cluster, or to an existing bridge. A pool that spans the
//! cluster also gives each node an address.

use super::Pool;
use crate::IpamError;
use blixard_util::clock::HybridTime;
use std::net::IpAddr;

/// The MTU of a guest that is given none.
pub const ETHERNET_MTU: u16 = 1_500;
/// The outer IP, UDP and VXLAN headers and the inner Ethernet header.
const VXLAN_OVERHEAD_IPV4_BYTES: u16 = 50;
const VXLAN_OVERHEAD_IPV6_BYTES: u16 = 70;
/// A VXLAN network identifier has 24 bits.
const VNI_MASK: u64 = 0xff_ffff;

/// The link that a pool's guests share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attachment<'a> {
    /// A separate bridge on each host.
    Local,
    /// A bridge on each host, joined by VXLAN.
    Overlay,
    /// The existing bridge of this name on each host.
    Bridge(&'a str),
}

/// The nodes of the cluster, as far as pools depend on them.
#[derive(Debug, Clone, Default)]
pub struct Underlay {
    /// The ids of the nodes, in ascending order.
    pub nodes: Vec<u64>,
    /// Whether any node is reached over IPv6.
    pub has_ipv6: bool,
}

impl Pool {
    pub fn attachment(&self) -> Attachment<'_> {
        match self.settings.bridge() {
            Some(bridge) => Attachment::Bridge(bridge),
            None if self.settings.overlay == Some(true) => Attachment::Overlay,
            None => Attachment::Local,
        }
    }

    /// The MTU that guests are given. With None they keep [`ETHERNET_MTU`].
    pub fn mtu(&self) -> Option<u16> {
        self.settings.mtu.or(self.tunnel_mtu.filter(|_| self.settings.bridge().is_none()))
    }

    /// The VXLAN network identifier.
    pub fn vni(&self) -> u32 {
        (self.id & VNI_MASK) as u32
    }

    /// The DNS servers that `nameservers=` names.
    pub fn nameservers(&self) -> &[IpAddr] {
        self.settings.nameservers.as_deref().unwrap_or_default()
    }

    /// The address of each node, by node id. Empty unless the pool spans the cluster.
    pub fn node_addresses(&self) -> impl ExactSizeIterator<Item = (u64, IpAddr)> {
        self.nodes.iter().map(|(node, bits)| (*node, self.address(*bits)))
    }

    /// The address of the node with this id.
    pub fn address_of_node(&self, node: u64) -> Option<IpAddr> {
        self.nodes.get(&node).map(|bits| self.address(*bits))
    }

    /// Brings the node addresses and the default MTU up to date. Returns false if nothing changed. After an error the
    /// pool must be discarded.
    pub(crate) fn follow(&mut self, underlay: &Underlay, now: HybridTime, seq: u64) -> Result<bool, IpamError> {
        let before = (self.nodes.clone(), self.tunnel_mtu);
        let mut members: &[u64] = &[];
        if self.attachment() == Attachment::Overlay {
            members = &underlay.nodes;
            let mtu =
                ETHERNET_MTU - if underlay.has_ipv6 { VXLAN_OVERHEAD_IPV6_BYTES } else { VXLAN_OVERHEAD_IPV4_BYTES };
            self.tunnel_mtu = Some(self.tunnel_mtu.map_or(mtu, |current| current.min(mtu)));
        }
        for (node, bits) in before.0.iter().filter(|(node, _)| members.binary_search(node).is_err()) {
            self.nodes.remove(node);
            self.used.remove(*bits);
        }
        for node in members.iter().filter(|node| !before.0.contains_key(*node)) {
            self.allocate_to_node(*node, now)?;
        }
        let has_changed = (&self.nodes, self.tunnel_mtu) != (&before.0, before.1);
        if has_changed {
            self.touch(now, seq);
        }
        Ok(has_changed)
    }

    /// Takes the highest free address, because leases count up from the lowest.
    fn allocate_to_node(&mut self, node: u64, now: HybridTime) -> Result<(), IpamError> {
        self.expire_quarantines(now);
        let (first, last) = self.host_range();
        let bits = self.used.highest_free(first, last).ok_or_else(|| IpamError::NoNodeAddress(self.name.clone()))?;
        self.used.insert(bits, bits);
        self.nodes.insert(node, bits);
        Ok(())
    }
}
