//! Renders the table that closes guests' incoming ports. Pure.
//!
//! The filter sits where the bridge sends a frame to a tap, so it sees traffic from neighbours, from the host and from
//! other networks alike. It does not use connection tracking: for bridges that needs either nf_conntrack_bridge, which
//! some kernels lack, or br_netfilter, which subjects every bridge of the host to iptables. Instead, TCP is closed by
//! dropping the segment that opens a connection, and a guest's UDP flows are recorded in sets.
//!
//! The sets must outlive a reload, so this table is flushed and not deleted. Its sets and chains are therefore fixed:
//! one whose definition changes needs a new name.

use super::names::Names;
use super::nft_syntax::{any_of, base_chain, chain, family};
use super::topology::{AllowedPort, Topology};
use ipnetwork::IpNetwork;
use std::collections::{BTreeMap, BTreeSet};

/// The timeout and the size are conntrack's defaults for a UDP stream and for its table.
pub(super) const FLOW_SET_OPTIONS: &str = "flags dynamic, timeout; timeout 2m; size 262144";

const RECORD_FLOW: &[&str] = &[
    "update @ip_flows { iifname . ip daddr . udp dport . udp sport }",
    "update @ip6_flows { iifname . ip6 daddr . udp dport . udp sport }",
];

/// The traffic that every guest receives. Later fragments have no ports, and are useless without the first; one at
/// offset 1 could overwrite the TCP flags (RFC 1858).
const ALWAYS_ACCEPTED: &[&str] = &[
    "ether type arp accept",
    "ether type != { ip, ip6 } drop",
    "tcp flags & (ack | rst) != 0 accept",
    "oifname . ip saddr . udp sport . udp dport @ip_flows accept",
    "oifname . ip6 saddr . udp sport . udp dport @ip6_flows accept",
    "meta l4proto { icmp, igmp, ipv6-icmp } accept",
    "ether type ip udp sport 67 udp dport 68 accept",
    "ether type ip6 udp sport 547 udp dport 546 accept",
    "ip frag-off & 0x1fff > 1 accept",
    "ether type ip6 frag frag-off > 1 accept",
];

/// The chains, or None if no guest on this host has a filter.
pub(super) fn chains(names: &Names, topology: &Topology) -> Option<String> {
    let filtered = topology.guests.iter().filter(|(_, guest)| !guest.allowed.is_empty());
    let taps = any_of(filtered.map(|(vm, _)| format!("\"{}\"", names.tap(*vm))))?;
    let flows = |name: &str, address: &str| {
        format!("  set {name} {{ type ifname . {address} . inet_service . inet_service; {FLOW_SET_OPTIONS}; }}\n")
    };
    let owned = |rules: &[&str]| rules.iter().map(|rule| (*rule).to_owned()).collect::<Vec<_>>();
    let hook = |name: &str, rule: String| base_chain(name, &format!("filter hook {name} priority -200"), vec![rule]);
    let record = format!("meta l4proto udp iifname {taps} goto record");
    let parts = [
        flows("ip_flows", "ipv4_addr"),
        flows("ip6_flows", "ipv6_addr"),
        chain("record", owned(RECORD_FLOW)),
        chain("incoming", [owned(ALWAYS_ACCEPTED), open_ports(names, topology), owned(&["drop"])].concat()),
        hook("prerouting", record.clone()),
        // With br_netfilter loaded, the reply from a neighbour's published port still has the translated address here.
        hook("forward", record),
        hook("postrouting", format!("oifname {taps} goto incoming")),
    ];
    Some(parts.concat())
}

/// One rule per source network, for the single ports of all guests. Ranges may overlap, so each has its own rule.
fn open_ports(names: &Names, topology: &Topology) -> Vec<String> {
    let mut by_source: BTreeMap<Option<IpNetwork>, BTreeSet<String>> = BTreeMap::new();
    let from = |source: Option<IpNetwork>| {
        source.map(|network| format!("{} saddr {network} ", family(network.ip()))).unwrap_or_default()
    };
    let mut ranges = Vec::new();
    for (vm, guest) in &topology.guests {
        let tap = names.tap(*vm);
        for AllowedPort { ports, transport, source } in &guest.allowed {
            let (first, last) = ports.clone().into_inner();
            if first == last {
                by_source.entry(*source).or_default().insert(format!("\"{tap}\" . {transport} . {first}"));
            } else {
                ranges.push(format!("{}oifname \"{tap}\" {transport} dport {first}-{last} accept", from(*source)));
            }
        }
    }
    let rules = by_source.into_iter().filter_map(|(source, ports)| {
        Some(format!("{}oifname . meta l4proto . th dport {} accept", from(source), any_of(ports)?))
    });
    rules.chain(ranges).chain(checked_ports(names, topology)).collect()
}

/// Lets the daemon through. Only a packet from a socket on this host has a uid, and the daemon is root.
fn checked_ports(names: &Names, topology: &Topology) -> Option<String> {
    let ports = topology.guests.iter().flat_map(|(vm, guest)| guest.checked.iter().map(move |port| (*vm, port)));
    let ports: BTreeSet<String> = ports.map(|(vm, port)| format!("\"{}\" . {port}", names.tap(vm))).collect();
    Some(format!("meta skuid 0 oifname . tcp dport {} accept", any_of(ports)?))
}
