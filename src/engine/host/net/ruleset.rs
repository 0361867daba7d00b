//! Renders the node's nftables tables from the topology. Pure.
//!
//! The `bridge` table holds the anti-spoofing rules. The `inet` table holds NAT, published ports, the restriction of
//! forwarding and the isolation of pools. Both have chains for the tunnels. The port filter and the connections of
//! migrated guests have tables of their own. A table without a purpose is left out.

use super::diversion;
use super::entrance::Targets;
use super::names::{DEVICE_PREFIX, Names};
use super::nft_syntax::{any_of, base_chain, chain, family, set};
use super::sleepers;
use super::sysctl::EnabledForwarding;
use super::topology::{Guest, Topology};
use super::{egress, isolation, migrated, overlay, port_filter};
use std::net::{IpAddr, SocketAddr};

/// The inputs of the rules.
pub(super) struct Ruleset<'a> {
    pub(super) names: &'a Names,
    pub(super) topology: &'a Topology,
    pub(super) opened: &'a EnabledForwarding,
    /// The bridges that do not belong to a Blixard node.
    pub(super) host_bridges: &'a [String],
    /// The addresses from which other nodes may send to the tunnels.
    pub(super) nodes: &'a [IpAddr],
    pub(super) entrances: &'a Targets,
}

/// The checks of a frame from a guarded tap. `@th,288,48` is the client's MAC in a DHCP message, and `@th,64,128` the
/// target of a neighbour solicitation or advertisement. 0x8035 is RARP, by which QEMU announces a migrated guest.
const GUARD_CHAINS: &str = "\
  chain guard {
    iifname . ether saddr != @macs drop
    ether type vmap { ip : goto guard_ipv4, arp : goto guard_arp, ip6 : goto guard_ipv6, 0x8035 : accept }
    drop
  }
  chain guard_arp {
    iifname . arp saddr ether != @macs drop
    iifname . arp saddr ip @ipv4_addresses accept
    arp saddr ip 0.0.0.0 arp operation request accept
    drop
  }
  chain guard_ipv4 {
    udp sport 67 drop
    udp dport 68 drop
    udp dport 67 iifname . @th,288,48 != @dhcp_clients drop
    iifname . ip saddr @ipv4_addresses accept
    ip saddr 0.0.0.0 udp sport 68 udp dport 67 accept
    drop
  }
  chain guard_ipv6 {
    icmpv6 type { nd-router-advert, nd-redirect } drop
    udp sport 547 drop
    udp dport 546 drop
    ip6 saddr @routers drop
    icmpv6 type nd-neighbor-advert jump guard_target
    icmpv6 type nd-neighbor-solicit ip6 saddr :: jump guard_target
    iifname . ip6 saddr @ipv6_addresses accept
    ip6 saddr != { ::, fe80::/10 } drop
    icmpv6 type { nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert } accept
    icmpv6 type { mld-listener-report, mld-listener-done, mld2-listener-report } accept
    udp sport 546 udp dport 547 accept
    drop
  }
  chain guard_target {
    iifname . @th,64,128 @ipv6_targets return
    @th,64,128 @router_targets drop
    @th,64,16 0xfe80 return
    drop
  }
";

impl Ruleset<'_> {
    /// The tables in nft's syntax; empty if no rule is needed.
    pub(super) fn render(&self) -> String {
        let table = |family: &str, name: &str, parts: &[Option<String>]| {
            let body = Some(parts.iter().flatten().cloned().collect::<String>()).filter(|body| !body.is_empty());
            body.map(|body| format!("table {family} {name} {{\n{body}}}\n")).unwrap_or_default()
        };
        let bridge = [self.guards(), self.hairpins(), overlay::rules::frame_chains(self.names, self.topology)];
        let tunnel_port = overlay::rules::port_chains(self.names, self.topology, self.nodes);
        let inet = [
            self.routing(),
            isolation::chains(self.names, self.topology),
            tunnel_port,
            sleepers::chains(self.names, self.topology),
            diversion::chains(self.names, self.topology, self.entrances),
        ];
        let filter = [
            port_filter::chains(self.names, self.topology),
            egress::filter(self.names, self.topology, self.entrances),
            egress::policers(self.names, self.topology),
        ];
        let name = self.names.table();
        [
            table("bridge", &name, &bridge),
            table("inet", &name, &inet),
            table("bridge", &self.names.port_filter_table(), &filter),
            migrated::tables(self.names, self.topology),
        ]
        .concat()
    }

    fn guards(&self) -> Option<String> {
        let Topology { pools, guests, .. } = self.topology;
        let is_guarded = |guest: &Guest| pools.get(&guest.pool).is_none_or(|pool| pool.anti_spoofing);
        let (guarded, exempt): (Vec<_>, Vec<_>) = guests.iter().partition(|(_, guest)| is_guarded(guest));
        if guarded.is_empty() {
            return None;
        }
        let tap = |vm: &u64| format!("\"{}\"", self.names.tap(*vm));
        let by_tap = |name: &str, key: &str, value: &dyn Fn(&Guest) -> Option<String>| {
            set(name, key, guarded.iter().filter_map(|(vm, guest)| Some(format!("{} . {}", tap(vm), value(guest)?))))
        };
        let ipv4 = |guest: &Guest| guest.address.is_ipv4().then(|| guest.address.to_string());
        let ipv6 = |guest: &Guest| guest.address.is_ipv6().then(|| guest.address.to_string());
        let raw_ipv6 = |guest: &Guest| match guest.address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(format!("{:#x}", address.to_bits())),
        };
        let raw_mac = |guest: &Guest| Some(format!("0x{}", guest.mac.replace(':', "")));
        let routers = || self.topology.active_pools().flat_map(|(id, _)| self.names.router_link_locals(id));
        // A frame from a tunnel was checked by the node that sent it.
        let tunnels = self.topology.tunnelled_pools().map(|(id, _)| format!("\"{}\"", self.names.tunnel(id)));
        // A tap that is not listed at all can send nothing.
        let entry = format!("iifname \"{}*\" iifname != @exempt jump guard", self.names.prefix());
        let parts = [
            set("exempt", "type ifname", exempt.iter().map(|(vm, _)| tap(vm)).chain(tunnels)),
            by_tap("macs", "type ifname . ether_addr", &|guest| Some(guest.mac.clone())),
            by_tap("dhcp_clients", "typeof iifname . @th,288,48", &raw_mac),
            by_tap("ipv4_addresses", "type ifname . ipv4_addr", &ipv4),
            by_tap("ipv6_addresses", "type ifname . ipv6_addr", &ipv6),
            by_tap("ipv6_targets", "typeof iifname . @th,64,128", &raw_ipv6),
            set("routers", "type ipv6_addr", routers().map(|address| address.to_string())),
            set("router_targets", "typeof @th,64,128", routers().map(|address| format!("{:#x}", address.to_bits()))),
            format!("  {GUARD_CHAINS}"),
            base_chain("prerouting", "filter hook prerouting priority -300", vec![entry]),
        ];
        Some(parts.concat())
    }

    /// The tap of a guest with published ports is in hairpin mode. The guest must not get its own broadcasts back, or
    /// it would take its address for a duplicate.
    fn hairpins(&self) -> Option<String> {
        let publishers = self.topology.guests.iter().filter(|(_, guest)| !guest.ports.is_empty());
        let pairs = any_of(publishers.map(|(vm, _)| format!("\"{0}\" . \"{0}\"", self.names.tap(*vm))))?;
        let rule = format!("meta pkttype {{ broadcast, multicast }} iifname . oifname {pairs} drop");
        Some(base_chain("hairpin", "filter hook forward priority -300", vec![rule]))
    }

    fn routing(&self) -> Option<String> {
        let published = self.published();
        let is_publishing = !published.is_empty() || self.topology.migrated_guests().next().is_some();
        if !is_publishing && self.topology.nat_pools().next().is_none() {
            return None;
        }
        let pools = |ipv4: bool| {
            let networks = self.topology.routed_pools().map(|(_, pool)| pool.network);
            networks.filter(move |network| network.is_ipv4() == ipv4).map(|network| network.to_string())
        };
        let mut parts = vec![
            set("ip_pools", "type ipv4_addr; flags interval", pools(true)),
            set("ip6_pools", "type ipv6_addr; flags interval", pools(false)),
            chain("restricted", self.restricted()),
            base_chain("forward", "filter hook forward priority 0", self.forward()),
            base_chain("postrouting", "nat hook postrouting priority 100", self.masquerade()),
        ];
        if is_publishing {
            parts.push(chain("published", published));
            parts.extend(self.publishing_hooks());
        }
        Some(parts.concat())
    }

    fn published(&self) -> Vec<String> {
        let ports =
            self.topology.guests.values().flat_map(|guest| guest.ports.iter().map(|port| (guest.address, port)));
        let rules = ports.map(|(address, port)| {
            let (family, target) = (family(address), SocketAddr::new(address, port.guest_port));
            format!("{} dnat {family} to {target}", port.nft_match())
        });
        rules.collect()
    }

    fn publishing_hooks(&self) -> [String; 3] {
        let local = |exception: &str| vec![format!("{exception} return"), "fib daddr type local jump published".into()];
        // route_localnet would otherwise let guests reach services that listen on loopback (CVE-2020-8558).
        let from_loopback = |field| format!("iifname \"{}*\" ip {field} 127.0.0.0/8 drop", self.names.prefix());
        [
            base_chain("prerouting", "nat hook prerouting priority -100", local("ip daddr 127.0.0.0/8")),
            base_chain("output", "nat hook output priority -100", local("ip6 daddr ::1")),
            base_chain(
                "loopback",
                "filter hook prerouting priority -300",
                ["saddr", "daddr"].map(from_loopback).into(),
            ),
        ]
    }

    fn masquerade(&self) -> Vec<String> {
        let outbound = self.topology.nat_pools().map(|(_, pool)| {
            let (ip, network) = (family(pool.network.ip()), pool.network);
            format!("{ip} saddr {network} {ip} daddr != @{ip}_pools oifname != \"{DEVICE_PREFIX}*\" masquerade")
        });
        // The reply to a client on the same bridge, or on loopback, must come back through the host.
        let hairpin = self.topology.publishing_pools().map(|(id, pool)| {
            let (ip, network) = (family(pool.network.ip()), pool.network);
            let clients = if network.is_ipv4() { format!("{{ {network}, 127.0.0.0/8 }}") } else { network.to_string() };
            format!("oifname \"{}\" ct status dnat {ip} saddr {clients} masquerade", self.names.bridge(id))
        });
        outbound.chain(hairpin).collect()
    }

    fn forward(&self) -> Vec<String> {
        let own = format!("\"{}*\"", self.names.prefix());
        // Link-local destinations are not routable (RFC 3927). On a cloud host one of them serves its credentials.
        let link_local = self.topology.nat_pools().filter(|(_, pool)| pool.network.is_ipv4()).map(|(id, _)| {
            let bridge = self.names.bridge(id);
            format!("iifname \"{bridge}\" oifname != \"{DEVICE_PREFIX}*\" ip daddr 169.254.0.0/16 drop")
        });
        let mut rules: Vec<String> = link_local.collect();
        if let Some(interfaces) = &self.opened.ipv4 {
            let inputs = interfaces.iter().map(|name| format!("\"{name}\"")).chain([own.clone()]);
            rules.extend(inputs.map(|input| format!("meta nfproto ipv4 iifname {input} goto restricted")));
        }
        if self.opened.ipv6 {
            let inputs = [own, format!("!= \"{DEVICE_PREFIX}*\"")];
            rules.extend(inputs.map(|input| format!("meta nfproto ipv6 iifname {input} goto restricted")));
        }
        rules
    }

    /// The traffic that may use the forwarding that this node turned on. It includes that of other nodes on this host.
    fn restricted(&self) -> Vec<String> {
        let any = format!("\"{DEVICE_PREFIX}*\"");
        // With br_netfilter loaded, frames that stay within one bridge pass the forward hook too.
        let own_bridges = self.topology.active_pools().map(|(id, _)| self.names.bridge(id));
        let bridges = own_bridges.chain(self.host_bridges.iter().cloned());
        let mut rules: Vec<_> = bridges.map(|name| format!("iifname \"{name}\" oifname \"{name}\" accept")).collect();
        rules.push(format!("oifname {any} ct state established,related accept"));
        rules.push(format!("oifname {any} ct status dnat accept"));
        rules.push(format!("iifname {any} ct status dnat accept"));
        rules.extend(self.topology.nat_pools().map(|(id, pool)| {
            let (bridge, ip) = (self.names.bridge(id), family(pool.network.ip()));
            format!("iifname \"{bridge}\" oifname != {any} {ip} saddr {} ct state != invalid accept", pool.network)
        }));
        rules.push("drop".to_owned());
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{AllowedPort, Endpoint, Endpoints, Pool, Port, Segment, Transport};

    fn topology(services: bool) -> Topology {
        let (network, gateway) = ("10.42.0.0/16".parse().unwrap(), "10.42.0.1".parse().ok());
        let pool = Pool {
            network,
            gateway,
            dhcp: services,
            dns: services,
            nat: services,
            anti_spoofing: services,
            isolate_pools: false,
            isolate_host: false,
            mtu: None,
            is_on_host_bridge: false,
        };
        let guest = Guest {
            pool: 1,
            mac: "52:54:00:00:00:07".into(),
            address: [10, 42, 0, 7].into(),
            ports: vec![],
            allowed: vec![],
            checked: vec![],
            egress: None,
            has_names: false,
            bandwidth: 0,
        };
        Topology { pools: [(1, pool)].into(), guests: [(7, guest)].into(), ..Topology::default() }
    }

    fn render(topology: &Topology, opened: &EnabledForwarding) -> String {
        Ruleset {
            entrances: &Targets::new(),
            names: &Names::new("abcde"),
            topology,
            opened,
            host_bridges: &["br0".to_owned()],
            nodes: &[[192, 0, 2, 2].into()],
        }
        .render()
    }

    #[test]
    fn no_rules_without_services_or_without_guests() {
        assert_eq!(render(&topology(false), &EnabledForwarding::default()), "");
        assert_eq!(render(&Topology { guests: [].into(), ..topology(true) }, &EnabledForwarding::default()), "");
    }

    #[test]
    fn a_published_port_needs_no_service() {
        let mut topology = topology(false);
        let port = Port { host: "192.0.2.1:53".parse().unwrap(), guest_port: 5353, transport: Transport::Udp };
        topology.guests.get_mut(&7).unwrap().ports.push(port);
        let rules = render(&topology, &EnabledForwarding::default());
        assert!(rules.contains("ip daddr 192.0.2.1 udp dport 53 dnat ip to 10.42.0.7:5353"), "{rules}");
        assert!(rules.contains("iifname \"bxabcde-*\" ip daddr 127.0.0.0/8 drop"), "{rules}");
        assert!(!rules.contains("guard") && !rules.contains("@ip_pools"), "{rules}");
    }

    #[test]
    fn only_forwarding_that_the_node_opened_is_restricted() {
        assert!(!render(&topology(true), &EnabledForwarding::default()).contains("goto restricted"));
        let rules = render(&topology(true), &EnabledForwarding { ipv4: Some(vec!["eth0".into()]), ipv6: false });
        assert!(rules.contains("meta nfproto ipv4 iifname \"eth0\" goto restricted"), "{rules}");
        assert!(rules.contains("iifname \"br0\" oifname \"br0\" accept"), "{rules}");
        assert!(!rules.contains("meta nfproto ipv6"), "{rules}");
    }

    #[test]
    fn allowed_ports_need_no_service_and_share_a_rule_per_source() {
        let mut topology = topology(false);
        let tcp = |port, source: &str| AllowedPort {
            ports: port..=port,
            transport: Transport::Tcp,
            source: source.parse().ok(),
        };
        let unfiltered = topology.guests[&7].clone();
        topology.guests.insert(8, Guest { allowed: vec![tcp(80, ""), tcp(22, "fd00::/8")], ..unfiltered.clone() });
        topology.guests.insert(9, Guest { allowed: vec![tcp(81, ""), tcp(81, "")], ..unfiltered });
        let rules = render(&topology, &EnabledForwarding::default()).replace('"', "");
        for rule in [
            "  oifname . meta l4proto . th dport { bxabcde-8 . tcp . 80, bxabcde-9 . tcp . 81 } accept",
            "ip6 saddr fd00::/8 oifname . meta l4proto . th dport { bxabcde-8 . tcp . 22 } accept",
            "oifname { bxabcde-8, bxabcde-9 } goto incoming",
        ] {
            assert!(rules.contains(rule), "{rule}: {rules}");
        }
        assert_eq!(rules.matches("table ").count(), 1, "{rules}");
    }

    #[test]
    fn isolation_needs_no_service_and_covers_pools_on_other_nodes() {
        let mut topology = topology(false);
        let pool = topology.pools[&1];
        topology.pools.insert(2, Pool { network: "fd00::/64".parse().unwrap(), isolate_host: true, ..pool });
        assert_eq!(render(&topology, &EnabledForwarding::default()), "", "the isolated pool has no guest here");
        topology.pools.insert(1, Pool { isolate_pools: true, ..pool });
        let rules = render(&topology, &EnabledForwarding::default());
        assert!(rules.contains("oifname \"bxabcde-p1\" ip6 saddr { fd00::/64 } drop"), "{rules}");
        assert!(!rules.contains("10.42.0.0") && !rules.contains("hook input"), "{rules}");
    }

    #[test]
    fn an_overlay_pool_has_rules_from_the_second_node_on_even_without_local_guests() {
        let mut topology = Topology { guests: [].into(), ..topology(true) };
        topology.pools.get_mut(&1).unwrap().isolate_host = true;
        let vm = Endpoint { node: 2, mac: [0x52, 0x54, 0, 0, 0, 7], address: [10, 42, 0, 7].into() };
        topology.overlay.segments.insert(1, Segment { vni: 1, node_addresses: [].into() });
        topology.overlay.endpoints.insert(1, Endpoints::unit(7, vm));
        assert_eq!(render(&topology, &EnabledForwarding::default()), "");
        topology.overlay.hosts.insert(2, "beta".to_owned());
        let rules = render(&topology, &EnabledForwarding::default());
        for rule in ["{ 192.0.2.2 }", "  udp dport 5640 drop", "arp daddr ip 10.42.0.1 drop", "\"bxabcde-p1\" drop"] {
            assert!(rules.contains(rule), "{rule}: {rules}");
        }
    }

    #[test]
    fn nat_does_not_reach_link_local_addresses() {
        let rule = "iifname \"bxabcde-p1\" oifname != \"bx*\" ip daddr 169.254.0.0/16 drop";
        assert!(render(&topology(true), &EnabledForwarding::default()).contains(rule));
    }
}
