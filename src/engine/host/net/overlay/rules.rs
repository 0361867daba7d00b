//! Renders the chains that close the tunnels' port to strangers and keep the gateway out of the tunnels. Pure.

use super::{SOURCE_PORTS, VXLAN_PORT};
use crate::net::names::{DEVICE_PREFIX, GATEWAY_MAC, Names, node_mac};
use crate::net::nft_syntax::{any_of, base_chain, chain, family, set};
use crate::net::topology::Topology;
use std::net::IpAddr;

/// The sets and chains for the `inet` table. `senders` are the other nodes' addresses.
pub(in crate::net) fn port_chains(names: &Names, topology: &Topology, senders: &[IpAddr]) -> Option<String> {
    if !topology.guards_tunnel_port() {
        return None;
    }
    let (port, guests) = (format!("udp dport {VXLAN_PORT}"), format!("iifname \"{}*\"", names.prefix()));
    let of_nodes = |field: &str, action: &str| {
        let source_port = format!("udp sport {}-{}", SOURCE_PORTS.0, SOURCE_PORTS.1);
        ["ip", "ip6"].map(|ip| format!("{port} {source_port} {ip} {field} @{ip}_nodes {action}")).to_vec()
    };
    let nodes = |ipv4: bool| senders.iter().filter(move |address| address.is_ipv4() == ipv4).map(ToString::to_string);
    // A guest may forge a node's address.
    let input = [vec![format!("{port} {guests} drop")], of_nodes("saddr", "accept"), vec![format!("{port} drop")]];
    // NAT would give a guest's packet this node's address. Its target may be any address of another node.
    let forward = vec![format!("{port} {guests} oifname != \"{DEVICE_PREFIX}*\" drop")];
    let parts = [
        set("ip_nodes", "type ipv4_addr", nodes(true)),
        set("ip6_nodes", "type ipv6_addr", nodes(false)),
        base_chain("tunnel_prerouting", "filter hook prerouting priority -300", of_nodes("saddr", "notrack")),
        base_chain("tunnel_input", "filter hook input priority 0", input.concat()),
        base_chain("tunnel_forward", "filter hook forward priority 0", forward),
        base_chain("tunnel_output", "filter hook output priority -300", of_nodes("daddr", "notrack")),
    ];
    Some(parts.concat())
}

/// The chains for the `bridge` table. All but `stale_macs` see a frame before it enters a tunnel.
pub(in crate::net) fn frame_chains(names: &Names, topology: &Topology) -> Option<String> {
    let (mut chains, mut jumps) = (String::new(), Vec::new());
    for (id, pool) in topology.tunnelled_pools() {
        let routers = names.router_link_locals(id).map(IpAddr::from).into_iter().chain(pool.gateway);
        let rules = SERVICE_RULES.map(str::to_owned).into_iter().chain(routers.flat_map(router_rules));
        chains += &chain(&format!("tunnel_{id}"), rules.chain(rewrites(topology.overlay.node)).collect());
        jumps.push(format!("oifname \"{}\" goto tunnel_{id}", names.tunnel(id)));
    }
    if jumps.is_empty() {
        return None;
    }
    chains += &base_chain("stale_macs", "filter hook prerouting priority -250", stale_mac_rules(names, topology));
    Some(chains + &base_chain("postrouting", "filter hook postrouting priority 0", jumps))
}

/// Delivers the frames of a guest whose neighbour cache dates from before its migration. It has the gateway's MAC for
/// its former node, and the tunnel's MAC for this one.
fn stale_mac_rules(names: &Names, topology: &Topology) -> Vec<String> {
    let (own, gateway) = (topology.overlay.node, hex(GATEWAY_MAC, ":"));
    let frames_to = |mac: &str| format!("ether daddr {mac} iifname \"{}*\"", names.prefix());
    let to_other_nodes = topology.tunnelled_pools().filter_map(|(id, pool)| {
        let others = topology.overlay.segments.get(&id)?.node_addresses.iter().filter(|(node, _)| **node != own);
        let macs = any_of(others.map(|(node, address)| format!("{address} : {}", hex(node_mac(*node), ":"))))?;
        let (ip, network) = (family(pool.network.ip()), pool.network);
        Some(format!("{} {ip} saddr {network} ether daddr set {ip} daddr map {macs}", frames_to(&gateway)))
    });
    to_other_nodes.chain([format!("{} meta pkttype set host", frames_to(&hex(node_mac(own), ":")))]).collect()
}

fn hex(mac: [u8; 6], separator: &str) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(separator)
}

/// Each node serves its own guests.
const SERVICE_RULES: [&str; 2] =
    ["udp dport { 67, 68, 546, 547 } drop", "icmpv6 type { nd-router-solicit, nd-router-advert, nd-redirect } drop"];

/// Drops the packets from a router's address, and the queries for its MAC. `@th,64,128` is a solicitation's target.
fn router_rules(router: IpAddr) -> Vec<String> {
    let queries = match router {
        IpAddr::V4(_) => vec![format!("arp saddr ip {router} drop"), format!("arp daddr ip {router} drop")],
        IpAddr::V6(router) => vec![format!("icmpv6 type nd-neighbor-solicit @th,64,128 {:#x} drop", router.to_bits())],
    };
    [vec![format!("{} saddr {router} drop", family(router))], queries].concat()
}

/// Replaces the gateway's MAC with the node's in the host's own frames. `@th,208,48` is the link-layer address option
/// of neighbour discovery.
fn rewrites(node: u64) -> [String; 3] {
    let [gateway, own] = [GATEWAY_MAC, node_mac(node)].map(|mac| hex(mac, ":"));
    let [raw_gateway, raw_own] = [GATEWAY_MAC, node_mac(node)].map(|mac| hex(mac, ""));
    let discovery = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }";
    [
        format!("arp saddr ether {gateway} arp saddr ether set {own}"),
        format!("{discovery} @th,208,48 0x{raw_gateway} @th,208,48 set 0x{raw_own}"),
        format!("ether saddr {gateway} ether saddr set {own}"),
    ]
}
