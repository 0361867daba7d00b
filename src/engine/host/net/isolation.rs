//! Renders the chains that isolate a pool from the other pools and from its host. Pure.
//!
//! Both kinds of traffic are routed, so the chains are in the `inet` table, where connection tracking is available.

use super::entrance::IS_GATEWAY_MARK;
use super::names::{DEVICE_PREFIX, Names};
use super::nft_syntax::{any_of, base_chain, family};
use super::topology::{Pool, Topology};

/// The chains, or None if no isolated pool has a guest or a tunnel on this host.
pub(super) fn chains(names: &Names, topology: &Topology) -> Option<String> {
    let (mut input, mut forward, mut between) = (Vec::new(), Vec::new(), Vec::new());
    for (id, pool) in topology.connected_pools() {
        if pool.isolate_host {
            input.extend(host_rules(names, topology, id, pool));
            // A host port that leads to a container is a service of the host too, but is forwarded.
            let (bridge, guests) = (names.bridge(id), format!("{DEVICE_PREFIX}*"));
            forward.push(format!(
                "iifname \"{bridge}\" oifname != \"{guests}\" ct status dnat ct direction original drop"
            ));
        }
        if pool.isolate_pools {
            between.extend(pool_rules(names, topology, id));
        }
    }
    if !between.is_empty() {
        // A published port is open to every machine, and so to other pools.
        forward.push("ct status dnat accept".to_owned());
        forward.extend(between);
    }
    let hooks = [("input", input), ("forward", forward)].into_iter().filter(|(_, rules)| !rules.is_empty());
    let chains = hooks
        .map(|(hook, rules)| base_chain(&format!("isolate_{hook}"), &format!("filter hook {hook} priority 0"), rules));
    Some(chains.collect::<String>()).filter(|chains| !chains.is_empty())
}

/// Drops everything that a pool's guests send to the host, except replies, DHCP, DNS, neighbour discovery and what is
/// diverted to the gateway.
fn host_rules(names: &Names, topology: &Topology, id: u64, pool: &Pool) -> Vec<String> {
    let dns = pool
        .gateway
        .map(|gateway| format!("{} daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 accept", family(gateway)));
    let rules = [
        // Unlike `ct state established`, this also cuts the connections that a guest opened earlier.
        "ct direction reply accept",
        "meta nfproto ipv4 udp dport 67 accept",
        "meta nfproto ipv6 udp dport 547 accept",
        "icmpv6 type { nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert } accept",
    ];
    let diverted = topology.has_guest_with_names().then(|| format!("meta mark {IS_GATEWAY_MARK} accept"));
    let rules = rules.into_iter().chain(dns.as_deref()).chain(diverted.as_deref()).chain(["drop"]);
    let bridge = names.bridge(id);
    // A frame for a link-local group address (01:80:c2:00:00:0X) reaches the host on the tap, not on the bridge.
    let guests = topology.guests.iter().filter(|(_, guest)| guest.pool == id);
    let taps = any_of(guests.map(|(vm, _)| format!("\"{}\"", names.tap(*vm))));
    let on_taps = taps.map(|taps| format!("iifname {taps} drop"));
    rules.map(|rule| format!("iifname \"{bridge}\" {rule}")).chain(on_taps).collect()
}

/// Drops traffic between a pool and the others: by bridge on this host, which holds even without anti-spoofing, and by
/// address for guests on other nodes.
fn pool_rules(names: &Names, topology: &Topology, id: u64) -> Vec<String> {
    let (bridge, prefix) = (names.bridge(id), names.prefix());
    let mut rules = Vec::new();
    for (near, far, peer) in [("iifname", "oifname", "daddr"), ("oifname", "iifname", "saddr")] {
        rules.push(format!("{near} \"{bridge}\" {far} != \"{bridge}\" {far} \"{prefix}*\" drop"));
        for ip in ["ip", "ip6"] {
            let others =
                topology.routed_pools().filter(|(other, pool)| *other != id && family(pool.network.ip()) == ip);
            let networks = any_of(others.map(|(_, pool)| pool.network.to_string()));
            rules.extend(networks.map(|networks| format!("{near} \"{bridge}\" {ip} {peer} {networks} drop")));
        }
    }
    rules
}
