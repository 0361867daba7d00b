//! What a node asks of its host's network.

use ipnetwork::IpNetwork;
use std::net::{IpAddr, SocketAddr};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    pub pools: Vec<PoolNeeds>,
    /// The cluster may have further pools, which a stopped node cannot be asked for.
    pub may_have_other_pools: bool,
    /// The addresses in `[ingress]`.
    pub ingress: Vec<SocketAddr>,
    /// The node's advertised `HOST!PORT`, if the cluster has other nodes.
    pub peer_address: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolNeeds {
    pub name: String,
    pub network: IpNetwork,
    pub gateway: Option<IpAddr>,
    /// The host's own bridge that the guests are on.
    pub bridge: Option<String>,
    pub dhcp: bool,
    pub dns: bool,
    pub nat: bool,
    pub has_leases: bool,
}

impl PoolNeeds {
    /// The address that this host has in the pool. None if it does not route for the pool.
    pub(super) fn router(&self) -> Option<IpAddr> {
        self.gateway.filter(|_| self.bridge.is_none())
    }
}
