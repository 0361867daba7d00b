//! Renders the tables that keep connections to a published TCP port open after their guest has migrated. Pure.
//!
//! The node at which a connection entered still translates the client's packets, and the overlay delivers them. The
//! guest's node does not know the connection, so it copies the guest's packets to the former nodes, and those that do
//! not know it either drop them. `dup` exists only in the `ip` and `ip6` families.

use super::names::Names;
use super::nft_syntax::{any_of, base_chain, family};
use super::topology::{MigratedGuest, Topology};

pub(super) fn tables(names: &Names, topology: &Topology) -> String {
    let table = |ip: &str| {
        let guests = topology.migrated_guests().filter(|(_, guest)| family(guest.address) == ip);
        let (to_guests, from_guests): (Vec<_>, Vec<_>) =
            guests.filter_map(|(vm, guest)| rules(names, topology, vm, guest)).unzip();
        if to_guests.is_empty() {
            return None;
        }
        // Connection tracking has the priority -200, and NAT -100.
        let chains = base_chain("to_migrated", "filter hook prerouting priority -300", to_guests)
            + &base_chain("from_migrated", "filter hook prerouting priority -150", from_guests.concat());
        Some(format!("table {ip} {} {{\n{chains}}}\n", names.table()))
    };
    ["ip", "ip6"].into_iter().filter_map(table).collect()
}

/// The rule for packets to the guest, and those for its replies.
fn rules(names: &Names, topology: &Topology, vm: u64, guest: &MigratedGuest) -> Option<(String, Vec<String>)> {
    let MigratedGuest { pool, address, ports, nodes } = guest;
    let (ip, bridge) = (family(*address), names.bridge(*pool));
    // A host does not see both directions of a connection that is routed between pools.
    let networks = topology.routed_pools().map(|(_, pool)| pool.network).filter(|network| family(network.ip()) == ip);
    let pools = any_of(networks.map(|network| network.to_string()))?;
    let ports = any_of(ports.iter().map(u16::to_string))?;
    // With br_netfilter, these would make the connection known here.
    let bridged = format!("iifname \"{bridge}\" {ip} daddr {address} {ip} saddr != {pools} tcp dport {ports} notrack");
    let reply = format!("iifname \"{bridge}\" {ip} saddr {address} {ip} daddr != {pools} tcp sport {ports}");
    let unknown = format!("{reply} tcp flags & syn == 0 ct state new,invalid");
    let node_addresses = &topology.overlay.segments.get(pool)?.node_addresses;
    // A copy has its node's MAC, so it is not copied again.
    let copy = |node: &u64| {
        Some(format!("{unknown} ether saddr {} dup to {}", topology.guests.get(&vm)?.mac, node_addresses.get(node)?))
    };
    Some((bridged, nodes.iter().filter_map(copy).chain([format!("{unknown} drop")]).collect()))
}
