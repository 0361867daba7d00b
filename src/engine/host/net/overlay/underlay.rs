//! Resolves the nodes' advertised hosts to the addresses between which the tunnels run.

use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// DNS does not announce changes, so names are looked up at this interval.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// A starting VM may have to wait for a lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The network that carries the tunnels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Underlay {
    /// This node's end. It is unspecified if routing chooses the address, and gives the family in either case.
    pub(super) local: IpAddr,
    /// The other nodes' ends, by node id.
    pub(super) peers: BTreeMap<u64, IpAddr>,
    /// All addresses of the other nodes.
    pub(super) senders: BTreeSet<IpAddr>,
}

impl Default for Underlay {
    fn default() -> Underlay {
        Underlay { local: Ipv4Addr::UNSPECIFIED.into(), peers: BTreeMap::new(), senders: BTreeSet::new() }
    }
}

impl Underlay {
    /// A tunnel has one address family. Every node chooses the one that most nodes have, and IPv4 in a tie.
    fn choose(own: u64, nodes: &BTreeMap<u64, &[IpAddr]>, is_local: impl Fn(IpAddr) -> bool) -> Underlay {
        let count = |ipv4: bool| nodes.values().filter(|all| all.iter().any(|one| one.is_ipv4() == ipv4)).count();
        let ipv4 = count(true) >= count(false);
        let any: IpAddr = if ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let mut underlay = Underlay { local: any, ..Underlay::default() };
        for (node, addresses) in nodes {
            // Debian maps a host's own name to 127.0.1.1.
            let mut usable = addresses.iter().copied().filter(|one| one.is_ipv4() == ipv4 && !one.is_loopback());
            if *node == own {
                underlay.local = usable.find(|address| is_local(*address)).unwrap_or(any);
            } else {
                underlay.senders.extend(usable.clone());
                underlay.peers.extend(usable.min().map(|address| (*node, address)));
            }
        }
        underlay
    }
}

/// Caches the addresses of hosts.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    /// The last successful lookup of each host, sorted. Empty if there has been none.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    /// None if no host is a name.
    expires: Option<Instant>,
    underlay: Underlay,
}

impl Resolver {
    pub(super) fn underlay(&self) -> &Underlay {
        &self.underlay
    }

    /// Follows `hosts`, which are by node id. Returns a warning for each other node that has no usable address.
    pub(super) async fn update(&mut self, own: u64, hosts: &BTreeMap<u64, String>) -> Vec<String> {
        self.refresh(&hosts.values().collect()).await;
        let addresses = |host: &String| self.addresses.get(host).map(Vec::as_slice).unwrap_or_default();
        let nodes = hosts.iter().map(|(node, host)| (*node, addresses(host))).collect();
        // Behind NAT, the advertised address is not one of the host's.
        self.underlay = Underlay::choose(own, &nodes, |address| UdpSocket::bind((address, 0)).is_ok());
        let family = if self.underlay.local.is_ipv4() { "IPv4" } else { "IPv6" };
        let unreachable = hosts.iter().filter(|(node, _)| **node != own && !self.underlay.peers.contains_key(node));
        unreachable.map(|(_, host)| format!("overlay pools do not reach '{host}': found no {family} address")).collect()
    }

    /// Resolves when the names are due to be looked up again.
    pub(super) async fn expired(&self) {
        match self.expires {
            Some(expires) => sleep_until(expires).await,
            None => std::future::pending().await,
        }
    }

    async fn refresh(&mut self, hosts: &BTreeSet<&String>) {
        let is_expired = self.expires.is_none_or(|expires| expires <= Instant::now());
        self.addresses.retain(|host, _| hosts.contains(host));
        let due: Vec<&String> =
            hosts.iter().copied().filter(|host| is_expired || !self.addresses.contains_key(*host)).collect();
        let results = join_all(due.iter().map(|host| look_up(host))).await;
        for (host, found) in due.into_iter().zip(results) {
            let known = self.addresses.entry(host.clone()).or_default();
            // An outage of DNS must not take the tunnels down.
            if !found.is_empty() {
                *known = found;
            }
        }
        if hosts.iter().all(|host| host.parse::<IpAddr>().is_ok()) {
            self.expires = None;
        } else if is_expired {
            self.expires = Some(Instant::now() + LOOKUP_INTERVAL);
        }
    }
}

async fn look_up(host: &str) -> Vec<IpAddr> {
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await else { return Vec::new() };
    found.map(|address| address.ip().to_canonical()).collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1's choice. Each node's addresses are separated by spaces.
    fn choose(nodes: &[&str]) -> (String, Vec<String>) {
        let parse = |text: &&str| text.split_whitespace().map(|address| address.parse().unwrap()).collect();
        let nodes: Vec<Vec<IpAddr>> = nodes.iter().map(parse).collect();
        let is_local = |address: IpAddr| address != IpAddr::from([198, 51, 100, 1]);
        let underlay = Underlay::choose(1, &(1..).zip(nodes.iter().map(Vec::as_slice)).collect(), is_local);
        (underlay.local.to_string(), underlay.peers.values().map(ToString::to_string).collect())
    }

    #[test]
    fn the_family_is_the_one_that_most_nodes_have() {
        let (local, peers) = choose(&["192.0.2.1 2001:db8::1", "192.0.2.2 2001:db8::2", ""]);
        assert_eq!((local.as_str(), peers), ("192.0.2.1", vec!["192.0.2.2".to_owned()]));
        let (local, peers) = choose(&["192.0.2.1 2001:db8::1", "2001:db8::2"]);
        assert_eq!((local.as_str(), peers), ("2001:db8::1", vec!["2001:db8::2".to_owned()]));
    }

    #[test]
    fn routing_chooses_the_source_if_the_advertised_address_is_unusable() {
        for own in ["127.0.1.1", "198.51.100.1", ""] {
            assert_eq!(choose(&[own, "192.0.2.2"]).0, "0.0.0.0", "{own}");
        }
    }
}
