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
        let rules: Vec<String> = guests.filter_map(|(vm, guest)| rules(names, topology, vm, guest)).flatten().collect();
        // After connection tracking, and before NAT.
        let chain =
            (!rules.is_empty()).then(|| base_chain("migrated", "filter hook prerouting priority -150", rules))?;
        Some(format!("table {ip} {} {{\n{chain}}}\n", names.table()))
    };
    ["ip", "ip6"].into_iter().filter_map(table).collect()
}

fn rules(names: &Names, topology: &Topology, vm: u64, guest: &MigratedGuest) -> Option<Vec<String>> {
    let MigratedGuest { pool, address, ports, nodes } = guest;
    let (ip, bridge, network) = (family(*address), names.bridge(*pool), topology.pools.get(pool)?.network);
    let unknown = format!(
        "iifname \"{bridge}\" {ip} saddr {address} {ip} daddr != {network} tcp sport {} tcp flags & syn == 0 \
         ct state new,invalid",
        any_of(ports.iter().map(u16::to_string))?
    );
    let node_addresses = &topology.overlay.segments.get(pool)?.node_addresses;
    // A copy has its node's MAC, so it is not copied again.
    let copy = |node: &u64| {
        Some(format!("{unknown} ether saddr {} dup to {}", topology.guests.get(&vm)?.mac, node_addresses.get(node)?))
    };
    Some(nodes.iter().filter_map(copy).chain([format!("{unknown} drop")]).collect())
}
