//! The traffic that a node needs its host's firewall to pass, and a typical packet of each kind. Pure.

use super::needs::{Needs, PoolNeeds};
use super::rules::{Address, End, Hook, Interface, Packet};
use crate::net::VXLAN_PORT;
use ipnetwork::IpNetwork;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A client's port.
const EPHEMERAL_PORT: u16 = 50_000;
const HTTPS_PORT: u16 = 443;
const NEW: &[&str] = &["new"];

/// The host's interfaces.
#[derive(Debug, Default)]
pub(super) struct Host {
    /// The interface of the default route. Empty if there is none.
    pub(super) uplink: String,
    /// The further interfaces on which other machines may arrive.
    pub(super) other_interfaces: Vec<String>,
    pub(super) bridges: Vec<String>,
    /// br_netfilter, which Docker loads, shows the frames within a bridge to the rules for forwarding.
    pub(super) filters_bridges: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    GuestServices,
    Outgoing,
    /// Within this bridge of the host.
    Bridged(String),
    Published,
    Port(Port),
}

/// A port of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) number: u16,
    pub(super) protocol: &'static str,
    pub(super) purpose: &'static str,
}

/// The traffic is dropped if all of the packets are.
pub(super) struct Probe<'a> {
    pub(super) traffic: Traffic,
    pub(super) packets: Vec<Packet<'a>>,
}

impl Traffic {
    /// Guests have no working network without it.
    pub(super) fn is_essential(&self) -> bool {
        matches!(self, Traffic::GuestServices | Traffic::Outgoing | Traffic::Bridged(_))
    }

    pub(super) fn hook(&self) -> Hook {
        if matches!(self, Traffic::GuestServices | Traffic::Port(_)) { Hook::Input } else { Hook::Forward }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Traffic::GuestServices => f.write_str("guests' DHCP or DNS requests"),
            Traffic::Outgoing => f.write_str("guests' connections to other hosts"),
            Traffic::Bridged(bridge) => write!(f, "guests' traffic on the bridge {bridge}"),
            Traffic::Published => f.write_str("other hosts' connections to published ports"),
            Traffic::Port(Port { number, protocol, purpose }) => write!(f, "port {number}/{protocol} for {purpose}"),
        }
    }
}

pub(super) fn probes<'a>(needs: &'a Needs, host: &'a Host) -> Vec<Probe<'a>> {
    let mut probes = Vec::new();
    for pool in &needs.pools {
        let packets = match (pool.router(), &pool.bridge) {
            (Some(router), _) => [services(pool, router), routed(pool, &host.uplink)].concat(),
            (None, Some(bridge)) if host.filters_bridges && host.bridges.contains(bridge) => bridged(pool, bridge),
            (None, _) => Vec::new(),
        };
        probes.extend(packets.into_iter().map(|(traffic, packet)| Probe { traffic, packets: vec![packet] }));
    }
    for address in needs.ingress.iter().filter(|address| !address.ip().is_loopback() && address.port() != 0) {
        let port = Port { number: address.port(), protocol: "tcp", purpose: "[ingress]" };
        // A socket on `::` takes IPv4 too, and the host may have no other clients.
        probes.push(port_probe(port, address.is_ipv4() || address.ip().is_unspecified(), NEW, host));
    }
    if let Some((is_ipv4, number)) = needs.peer_address.as_deref().and_then(peer_port) {
        let purpose = "the other nodes";
        probes.push(port_probe(Port { number, protocol: "tcp", purpose }, is_ipv4, NEW, host));
        // The node's own rules exempt the tunnels from connection tracking.
        probes.push(port_probe(Port { number: VXLAN_PORT, protocol: "udp", purpose }, is_ipv4, &["untracked"], host));
    }
    probes
}

/// Whether the address is for IPv4, and its port. None if the other nodes are on this host.
fn peer_port(address: &str) -> Option<(bool, u16)> {
    let (host, port) = address.rsplit_once('!')?;
    let ip = host.parse::<IpAddr>().ok();
    if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
        return None;
    }
    Some((ip.is_none_or(|ip| ip.is_ipv4()), port.parse().ok()?))
}

/// A port that is open on any interface, or to any client, is as its administrator wants it.
fn port_probe<'a>(port: Port, is_ipv4: bool, states: &'static [&'static str], host: &'a Host) -> Probe<'a> {
    let address = Address::AnyExcept(None);
    let destination = End { interface: Interface::None, address, port: Some(port.number) };
    let mut packets = Vec::new();
    for name in host.other_interfaces.iter().chain([&host.uplink]) {
        let source = End { interface: Interface::Named(name), address, port: Some(EPHEMERAL_PORT) };
        let protocol = port.protocol;
        packets.push(Packet { hook: Hook::Input, is_ipv4, protocol, source, destination, states, is_bridged: false });
    }
    Probe { traffic: Traffic::Port(port), packets }
}

/// The first packet of a guest's connection to a web server.
fn outgoing<'a>(pool: &PoolNeeds, from: Interface<'a>, to: Interface<'a>) -> Packet<'a> {
    Packet {
        hook: Hook::Forward,
        is_ipv4: pool.network.is_ipv4(),
        protocol: "tcp",
        source: End { interface: from, address: Address::Within(pool.network), port: Some(EPHEMERAL_PORT) },
        destination: End { interface: to, address: Address::Internet, port: Some(HTTPS_PORT) },
        states: NEW,
        is_bridged: false,
    }
}

fn routed<'a>(pool: &PoolNeeds, uplink: &'a str) -> Vec<(Traffic, Packet<'a>)> {
    let request = outgoing(pool, Interface::Guests, Interface::Named(uplink));
    let (guest, server) = (request.source, request.destination);
    let client = End { address: Address::AnyExcept(Some(pool.network)), port: Some(EPHEMERAL_PORT), ..server };
    let visit =
        Packet { source: client, destination: End { port: None, ..guest }, states: &["new", "dnat"], ..request };
    let mut packets = vec![(Traffic::Published, visit)];
    // Without NAT, where guests may connect to is a matter of the site's routes and rules.
    if pool.nat {
        let reply = Packet { source: server, destination: guest, states: &["established", "snat"], ..request };
        packets.extend([(Traffic::Outgoing, request), (Traffic::Outgoing, reply)]);
    }
    packets
}

fn bridged<'a>(pool: &PoolNeeds, bridge: &'a str) -> Vec<(Traffic, Packet<'a>)> {
    let packet = Packet { is_bridged: true, ..outgoing(pool, Interface::Named(bridge), Interface::Named(bridge)) };
    vec![(Traffic::Bridged(bridge.to_owned()), packet)]
}

fn services<'a>(pool: &PoolNeeds, router: IpAddr) -> Vec<(Traffic, Packet<'a>)> {
    let query = Packet {
        hook: Hook::Input,
        protocol: "udp",
        destination: end(Interface::None, router, 53),
        ..outgoing(pool, Interface::Guests, Interface::None)
    };
    let (source, destination) = if router.is_ipv4() {
        (end(Interface::Guests, Ipv4Addr::UNSPECIFIED.into(), 68), end(Interface::None, Ipv4Addr::BROADCAST.into(), 67))
    } else {
        let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2);
        let all_servers = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);
        (end(Interface::Guests, link_local.into(), 546), end(Interface::None, all_servers.into(), 547))
    };
    let mut packets = Vec::new();
    if pool.dns {
        packets.push((Traffic::GuestServices, query));
    }
    if pool.dhcp {
        packets.push((Traffic::GuestServices, Packet { source, destination, ..query }));
    }
    packets
}

fn end(interface: Interface<'_>, address: IpAddr, port: u16) -> End<'_> {
    End { interface, address: Address::Within(IpNetwork::from(address)), port: Some(port) }
}
