//! The desired network of one host.

use super::{Port, Transport};
use ipnetwork::IpNetwork;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The pools of the cluster and the guests of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// All pools, by id.
    pub pools: BTreeMap<u64, Pool>,
    /// The VMs that run or are starting on this host, by id.
    pub guests: BTreeMap<u64, Guest>,
}

/// A pool and its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool {
    pub network: IpNetwork,
    /// The bridge's address. DHCP and DNS need one.
    pub gateway: Option<IpAddr>,
    /// Serve DHCP, or router advertisements with DHCPv6.
    pub dhcp: bool,
    /// Serve DNS on the gateway address.
    pub dns: bool,
    /// Masquerade traffic that leaves the pools.
    pub nat: bool,
    /// Restrict guests to their own MAC and address.
    pub anti_spoofing: bool,
    /// Route nothing to or from other pools, except to published ports.
    pub isolate_pools: bool,
    /// Close the host's services to guests, except DHCP and DNS.
    pub isolate_host: bool,
    /// The MTU that DHCP and router advertisements announce.
    pub mtu: Option<u16>,
    /// Its guests are on an existing bridge. To the host's routing they are machines of that LAN like any other.
    pub is_on_host_bridge: bool,
}

/// A guest's network card.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// The id of its pool.
    pub pool: u64,
    /// The MAC address, with colons.
    pub mac: String,
    /// The leased address.
    pub address: IpAddr,
    /// The published ports.
    pub ports: Vec<Port>,
    /// The open incoming ports. If there is none, nothing is filtered.
    pub allowed: Vec<AllowedPort>,
    /// The TCP ports that the node's health checks connect to.
    pub checked: Vec<u16>,
}

/// An open incoming port of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AllowedPort {
    pub port: u16,
    pub transport: Transport,
    /// The clients that may use the port; None: all.
    pub source: Option<IpNetwork>,
}

/// The names of all VMs in the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames {
    /// Addresses by name, without the domain.
    pub addresses: BTreeMap<String, IpAddr>,
    /// Grows with each change, so that a change is detected without comparing all names.
    pub version: u64,
}

impl Topology {
    /// True if the guest's pool has either kind of isolation.
    pub fn is_isolated(&self, guest: &Guest) -> bool {
        self.pools.get(&guest.pool).is_some_and(|pool| pool.isolate_pools || pool.isolate_host)
    }

    /// True if the guest must have no network unless its rules are loaded.
    pub(super) fn is_restricted(&self, guest: &Guest) -> bool {
        !guest.allowed.is_empty() || self.is_isolated(guest)
    }

    /// The pools that hosts route for, on bridges of their own.
    pub(super) fn routed_pools(&self) -> impl Iterator<Item = (u64, &Pool)> {
        self.pools.iter().map(|(id, pool)| (*id, pool)).filter(|(_, pool)| !pool.is_on_host_bridge)
    }

    /// The routed pools that have a guest on this host.
    pub(super) fn active_pools(&self) -> impl Iterator<Item = (u64, &Pool)> {
        self.pools_of(|_| true)
    }

    /// The pools that have a guest with a published port on this host.
    pub(super) fn publishing_pools(&self) -> impl Iterator<Item = (u64, &Pool)> {
        self.pools_of(|guest| !guest.ports.is_empty())
    }

    /// The active pools with NAT.
    pub(super) fn nat_pools(&self) -> impl Iterator<Item = (u64, &Pool)> {
        self.active_pools().filter(|(_, pool)| pool.nat)
    }

    fn pools_of(&self, select: fn(&Guest) -> bool) -> impl Iterator<Item = (u64, &Pool)> {
        let ids: BTreeSet<u64> = self.guests.values().filter(|guest| select(guest)).map(|guest| guest.pool).collect();
        ids.into_iter().filter_map(|id| Some((id, self.pools.get(&id).filter(|pool| !pool.is_on_host_bridge)?)))
    }
}
